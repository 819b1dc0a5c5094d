//! `cargo lab up --kubernetes`: the cluster of the tests with real kubelets, left running for people.
//!
//! The test program knows how to run that cluster, so it stays behind as a process of its own, and ends with the lab.

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use zvolt_support::command::last_lines;
use zvolt_support::{cleanup, host, progress};

use super::programs::ADMINISTRATION;
use super::test_groups::{Kubernetes, Needs, copy_driver, prepare};
use crate::chart::Helm;
use crate::{Lab, quote, test_programs};

/// The entry of the test program that runs the cluster. It is no test.
pub(crate) const ENTRY: &str = "pods::standing::run_until_the_lab_ends";

/// The administrator's kubeconfig file. It appears when the cluster is ready.
pub fn kubeconfig(run_dir: &Path) -> PathBuf {
    run_dir.join("kubeconfig")
}

/// Starts the cluster on a new lab. Returns a file that sets `KUBECONFIG`, and adds kubectl, Helm and zvolt to the `PATH` of a shell.
pub fn start(lab: &Lab) -> Result<PathBuf> {
    let run_dir = lab.run_dir();
    let data = run_dir.join("k8s");
    fs::create_dir(&data)?;
    let mut command = Command::new(test_programs::build("k8s")?);
    command.args(["--ignored", "--nocapture", "--exact", ENTRY]);
    let driver = prepare(&mut command, Kubernetes::Pinned, Needs::of(ENTRY), &data)?;
    let driver = driver.context("the cluster has no driver")?;
    copy_driver(lab, &driver)?;
    let variables = write_variables(run_dir, &driver)?;

    let log = data.join("cluster.log");
    let output = File::create(&log)?;
    command
        .env("ZVOLT_LAB_RUN", run_dir)
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output)
        .process_group(0);
    progress::part("starting Kubernetes and zvolt (5 to 15 minutes)", || {
        let mut process = command.spawn().context("start the cluster")?;
        while !kubeconfig(run_dir).exists() {
            if process.try_wait()?.is_some() {
                cleanup::wait_if_interrupted();
                let log = fs::read_to_string(&log)?;
                bail!("the cluster did not start:\n{}", last_lines(&log, 300));
            }
            thread::sleep(Duration::from_millis(500));
        }
        Ok(variables)
    })
}

fn write_variables(run_dir: &Path, driver: &Path) -> Result<PathBuf> {
    let kubectl = match host::find("kubectl") {
        Some(own) => own,
        None => ADMINISTRATION.ensure()?.join("kubectl"),
    };
    let helm = Helm::ensure()?.folder().join("helm");
    let bin = run_dir.join("bin");
    fs::create_dir(&bin)?;
    for (name, program) in [
        ("kubectl", kubectl.as_path()),
        ("helm", &helm),
        ("zvolt", driver),
        ("kubectl-zvolt", driver),
    ] {
        std::os::unix::fs::symlink(program, bin.join(name))?;
    }
    let file = run_dir.join("env");
    let text = format!(
        "export KUBECONFIG={} PATH={}:\"$PATH\"\n",
        quote(&kubeconfig(run_dir).to_string_lossy()),
        quote(&bin.to_string_lossy())
    );
    fs::write(&file, text)?;
    Ok(file)
}
