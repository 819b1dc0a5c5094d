//! `kubectl zvolt attach-mode`, which changes the attach mode while pods run. Each step follows from the cluster, so a second run
//! finishes an interrupted one.

mod helm;
pub(super) mod verdict;

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, ValueEnum};
use serde_json::Value;

use self::helm::Release;
use self::verdict::Verdict;
use super::Common;
use super::client::{in_parallel, parse_timeout};
use super::cluster::Cluster;
use super::lists::{DRIVER_PODS, NODES, Scope, Session, VOLUMES};
use super::machines::{self, Task};
use super::objects::{DriverPod, Role, items, text};
use super::patience::Patience;
use crate::cli::Exit;
use crate::model::DRIVER_NAME;

const DRIVER_IS_BACK: &str =
    "another tool has put the old CSIDriver back: pause it, and run this command again";

/// Options of `kubectl zvolt attach-mode`.
#[derive(Debug, Args)]
pub(super) struct Options {
    /// The new mode
    #[arg(value_enum, ignore_case = true)]
    mode: Mode,
    /// The chart from which zvolt is installed, as you name it to Helm
    #[arg(long, value_name = "CHART")]
    chart: String,
    /// Shell command that restarts kubelet on $NODE. A change to attacher needs it if volumes are in use
    #[arg(long, value_name = "COMMAND")]
    restart_kubelet: Option<String>,
    /// How long to wait for the cluster in all, such as 10m
    #[arg(long, value_name = "TIME", default_value = "30m", value_parser = parse_timeout)]
    timeout: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Mode {
    Direct,
    #[value(skip)]
    Switching,
    Attacher,
}

impl Mode {
    fn name(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Switching => "switching",
            Self::Attacher => "attacher",
        }
    }
}

struct Change<'a> {
    options: &'a Options,
    session: Session<'a>,
    release: Release<'a>,
    had_only_attacher: bool,
    has_deleted_driver: bool,
    patience: Patience,
    /// The nodes whose kubelets still have to be restarted.
    kubelets: BTreeSet<String>,
}

pub(super) fn run(common: &Common, options: &Options) -> Result<Exit> {
    let session = common.connect()?;
    let release = Release::find(&session, &options.chart)?;
    // After a rollback, only the CSIDriver shows that direct attach was on.
    let had_only_attacher = !release.has_direct_attach && attach_required(&session)? == Some(true);
    let mut change = Change {
        options,
        release,
        had_only_attacher,
        has_deleted_driver: false,
        session,
        patience: Patience::new(options.timeout),
        kubelets: BTreeSet::new(),
    };
    change.find_kubelets()?;
    if options.mode == Mode::Direct && had_only_attacher {
        // Even without volumes: only in this mode can the nodes show that they reach the controller.
        change.reach(Mode::Switching)?;
    }
    change.reach(options.mode)?;
    if options.mode == Mode::Direct {
        change.wait_for_controllers()?;
        change.delete_attachments()?;
    }
    eprintln!(
        "Done. If you have a values file, make it agree: {}",
        change.release.assignments(options.mode).join(", ")
    );
    Ok(Exit::Success)
}

impl Change<'_> {
    fn reach(&mut self, mode: Mode) -> Result<()> {
        loop {
            match self.release.check(mode)? {
                // The chart cannot see every kubelet that would let Kubernetes detach a volume before its unmount.
                Verdict::Ready | Verdict::RestartKubelets(_)
                    if mode == Mode::Attacher && !self.kubelets.is_empty() =>
                {
                    self.restart_kubelets()?
                }
                Verdict::Ready => {
                    if self.release.set(mode)? == Verdict::Ready {
                        eprintln!("The attach mode is {}.", mode.name());
                        return Ok(());
                    }
                }
                Verdict::Switch => {
                    self.reach(Mode::Switching)?;
                    self.find_kubelets()?;
                }
                Verdict::DeleteDriver => self.delete_driver(mode)?,
                Verdict::RestartKubelets(reason) | Verdict::Wait(reason) => {
                    self.patience.wait(&reason)?
                }
            }
        }
    }

    /// Finds the nodes that may have mounted a volume without Kubernetes' attach step.
    fn find_kubelets(&mut self) -> Result<()> {
        if self.options.mode != Mode::Attacher || self.had_only_attacher {
            return Ok(());
        }
        let cluster = self.session.read(&[VOLUMES], &Scope::All);
        let users = cluster
            .all_volumes()?
            .flat_map(|volume| &volume.status.mapped_initiators);
        self.kubelets = users
            .filter(|user| user.direct.is_some())
            .map(|user| user.node_name.clone())
            .collect();
        ensure!(
            self.kubelets.is_empty() || self.options.restart_kubelet.is_some(),
            "volumes are in use, so the kubelets of their nodes must be restarted on the way. Their pods keep running. Say how, as in \
             --restart-kubelet 'ssh root@$NODE systemctl restart kubelet'"
        );
        Ok(())
    }

    fn restart_kubelets(&mut self) -> Result<()> {
        while let Some(node) = self.kubelets.pop_first() {
            eprintln!("Restarting kubelet on {node}.");
            #[expect(clippy::disallowed_methods, reason = "the user has given this command")]
            let mut shell = Command::new("sh");
            shell
                .arg("-c")
                .args(&self.options.restart_kubelet)
                .env("NODE", &node);
            let status = shell.status().context("run sh")?;
            ensure!(
                status.success(),
                "--restart-kubelet has failed for {node} ({status}). Pods keep running. Correct it, and run this command again"
            );
        }
        Ok(())
    }

    /// Deletes the CSIDriver, whose `attachRequired` is immutable.
    fn delete_driver(&mut self, mode: Mode) -> Result<()> {
        if mode == Mode::Direct
            && let Some(reason) = self.node_without_controller()?
        {
            return self.patience.wait(&reason);
        }
        ensure!(!self.has_deleted_driver, DRIVER_IS_BACK);
        self.has_deleted_driver = true;
        eprintln!("Replacing the CSIDriver.");
        self.session.kubectl.output(&[
            "delete",
            "csidrivers.storage.k8s.io",
            DRIVER_NAME,
            "--ignore-not-found",
        ])?;
        Ok(())
    }

    /// Names a node that could start no pod with direct attach. The chart sees that only for nodes that have volumes.
    fn node_without_controller(&self) -> Result<Option<String>> {
        let session = &self.session;
        let cluster = self.read_drivers()?;
        let pods = cluster
            .driver_pods
            .iter()
            .filter(|pod| pod.role == Role::Node && machines::check_node(&cluster, pod).is_ok());
        let answers = in_parallel(&Vec::from_iter(pods), |pod| {
            let ask = || {
                let mut command = Task::Doctor.command(&cluster, pod);
                command.push("--output=json".to_owned());
                let report: Value =
                    serde_json::from_str(&machines::exec(session, pod, &command)?.stdout)?;
                match items(&report, "/findings")
                    .iter()
                    .find(|finding| finding["check"] == "channel.down")
                {
                    Some(finding) => bail!("{}", text(finding, "/problem")),
                    None => anyhow::Ok(()),
                }
            };
            ask()
                .err()
                .map(|why| format!("Node {} must reach the controller: {why}.", pod.node))
        });
        Ok(answers.into_iter().flatten().next())
    }

    /// A controller without direct attach would fence the nodes of the VolumeAttachments that are deleted.
    fn wait_for_controllers(&mut self) -> Result<()> {
        let is_old = |pod: &DriverPod| {
            pod.role == Role::Controller && pod.option("--direct-attach").is_none()
        };
        while let Some(old) = self.read_drivers()?.driver_pods.into_iter().find(is_old) {
            self.patience.wait(&format!(
                "Pod {} still runs without direct attach.",
                old.name
            ))?;
        }
        Ok(())
    }

    fn read_drivers(&self) -> Result<Cluster> {
        let cluster = self.session.read(&[DRIVER_PODS, NODES], &Scope::All);
        match cluster.gaps.first_key_value() {
            Some((kind, why)) => bail!("cannot list the {}: {why}", kind.name),
            None => Ok(cluster),
        }
    }

    /// Kubernetes may leave these for ever, and csi-attacher would admit their nodes again.
    fn delete_attachments(&self) -> Result<()> {
        const KIND: &str = "volumeattachments.storage.k8s.io";
        let kubectl = self.session.kubectl;
        ensure!(
            attach_required(&self.session)? == Some(false),
            DRIVER_IS_BACK
        );
        let ours = format!(
            "--output=jsonpath={{.items[?(@.spec.attacher==\"{DRIVER_NAME}\")].metadata.name}}"
        );
        let names = kubectl.output(&["get", KIND, &ours])?;
        for some in Vec::from_iter(names.split_whitespace()).chunks(100) {
            kubectl
                .output(
                    &[
                        &["delete", KIND, "--ignore-not-found", "--wait=false"],
                        some,
                    ]
                    .concat(),
                )
                .context("VolumeAttachments are left, so run this command again")?;
        }
        Ok(())
    }
}

/// The field `attachRequired` of the CSIDriver; `None` if there is no such object.
fn attach_required(session: &Session<'_>) -> Result<Option<bool>> {
    let field = "--output=jsonpath={.spec.attachRequired}";
    let found = session.kubectl.output(&[
        "get",
        "csidrivers.storage.k8s.io",
        DRIVER_NAME,
        "--ignore-not-found",
        field,
    ])?;
    Ok(found.parse().ok())
}
