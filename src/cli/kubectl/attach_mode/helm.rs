//! Runs Helm on zvolt's release.

use std::env;
use std::ffi::OsString;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use super::Mode;
use super::verdict::Verdict;
use crate::cli::kubectl::lists::Session;
use crate::cli::kubectl::objects::{items, text};
use crate::model::DRIVER_NAME;

const BY_HAND: &str = "change the mode in your values, by the steps in docs/direct-attach.md";

pub(super) struct Release<'a> {
    /// Whether its mode was `direct` or `switching` when it was found.
    pub(super) has_direct_attach: bool,
    name: String,
    chart: &'a str,
    /// The chart's version that is installed.
    version: String,
    /// The options with which Helm finds the release.
    options: Vec<OsString>,
    /// The assignments that turn off what needs direct attach.
    for_attacher: Vec<&'static str>,
}

impl<'a> Release<'a> {
    /// Finds the release, and checks that an upgrade with this chart would keep its version.
    pub(super) fn find(session: &Session<'_>, chart: &'a str) -> Result<Self> {
        let namespace = format!("--namespace={}", session.namespace);
        let controller = session.kubectl.output(&[
            "get",
            "deployments.apps",
            "zvolt-controller",
            &namespace,
            "--output=json",
        ])?;
        let metadata = &serde_json::from_str::<Value>(&controller)?["metadata"];
        let Some(name) = metadata["annotations"]["meta.helm.sh/release-name"].as_str() else {
            bail!("Helm has not installed zvolt: {BY_HAND}");
        };
        ensure!(
            metadata["labels"]["helm.toolkit.fluxcd.io/name"].is_null(),
            "Flux would undo the change: {BY_HAND}"
        );
        let mut options = session
            .kubectl
            .helm_options()
            .context("Helm has neither --cluster nor --user: use --context")?;
        options.push(namespace.into());
        let get = |arguments: &[&str]| -> Result<Value> {
            let output = helm(&options, &[arguments, &[name, "--output=json"]].concat())?;
            Ok(serde_json::from_str(&output)?)
        };
        // An upgrade goes by the last revision that has succeeded. 0 stands for the newest.
        let history = get(&["history"])?;
        let deployed = items(&history, "")
            .iter()
            .rfind(|found| found["status"] == "deployed");
        let revision = deployed.and_then(|found| found["revision"].as_u64());
        let revision = format!("--revision={}", revision.unwrap_or(0));
        let version = text(&get(&["get", "metadata", &revision])?, "/version");
        let for_attacher = for_attacher(&get(&["get", "values", &revision])?);
        // Helm ignores --version for a folder or a file.
        let shown = helm(
            &options,
            &["show", "chart", "--version", &version, "--", chart],
        )?;
        let has = |line: &str| shown.lines().any(|found| found == line);
        ensure!(
            has("name: zvolt") && has(&format!("version: {version}")),
            "{chart} is not the installed chart, zvolt {version}: name that one, or upgrade first"
        );
        let has_direct_attach =
            metadata["annotations"][format!("{DRIVER_NAME}/attach-mode")].is_string();
        Ok(Self {
            has_direct_attach,
            name: name.to_owned(),
            chart,
            version,
            options,
            for_attacher,
        })
    }

    /// Asks the chart, and changes nothing.
    pub(super) fn check(&self, mode: Mode) -> Result<Verdict> {
        self.upgrade(mode, "--dry-run=server")
    }

    /// Sets the mode. Any verdict but [`Verdict::Ready`] means that the chart has refused.
    pub(super) fn set(&self, mode: Mode) -> Result<Verdict> {
        self.upgrade(
            mode,
            &format!("--description=Set attach.mode={}", mode.name()),
        )
    }

    /// The values that a change to this mode sets.
    pub(super) fn assignments(&self, mode: Mode) -> Vec<String> {
        let others = self.for_attacher.iter().filter(|_| mode == Mode::Attacher);
        let mut all = vec![format!("attach.mode={}", mode.name())];
        all.extend(others.map(ToString::to_string));
        all
    }

    fn upgrade(&self, mode: Mode, option: &str) -> Result<Verdict> {
        let values = self.assignments(mode).join(",");
        let arguments = [
            "upgrade",
            "--reuse-values",
            "--version",
            &self.version,
            "--set",
            &values,
            option,
            "--",
            &self.name,
            self.chart,
        ];
        match helm(&self.options, &arguments) {
            Ok(_) => Ok(Verdict::Ready),
            Err(error) => Verdict::of_refusal(&error.to_string()).ok_or(error),
        }
    }
}

fn for_attacher(values: &Value) -> Vec<&'static str> {
    let is_unattended = values["unattended"] == true || values["unattended"] == "true";
    let fails_over = values["attach"]["failoverAfterSeconds"].as_f64() > Some(0.0);
    [
        is_unattended.then_some("unattended=auto"),
        fails_over.then_some("attach.failoverAfterSeconds=0"),
    ]
    .into_iter()
    .flatten()
    .collect()
}

/// Runs Helm without a time limit, because a killed upgrade blocks all later ones.
fn helm(options: &[OsString], arguments: &[&str]) -> Result<String> {
    #[expect(
        clippy::disallowed_methods,
        reason = "only Helm can change its release"
    )]
    let mut command = Command::new("helm");
    // These could send Helm to another cluster than kubectl.
    for (key, _) in
        env::vars_os().filter(|(key, _)| key.as_encoded_bytes().starts_with(b"HELM_KUBE"))
    {
        command.env_remove(key);
    }
    let output = command
        .args(options)
        .args(arguments)
        .output()
        .context("cannot run helm, which has to be in PATH")?;
    ensure!(
        output.status.success(),
        "helm: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
