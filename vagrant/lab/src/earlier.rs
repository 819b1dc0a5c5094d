//! The driver of an earlier commit, for tests of upgrades.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use zvolt_support::command::run;
use zvolt_support::folders::{TemporaryFolder, workspace};
use zvolt_support::{cache, cargo, progress};

use crate::install::{DRIVER, install_everywhere};
use crate::{Lab, Vm};

/// The earlier driver's place on every machine.
const EARLIER: &str = "/usr/local/bin/zvolt-earlier";

/// While this exists, the lab's machines start the earlier driver instead of this one.
#[derive(Debug)]
pub struct EarlierDriver<'a>(&'a Lab);

impl<'a> EarlierDriver<'a> {
    /// Puts the driver of this commit on all machines.
    pub fn install(lab: &'a Lab, commit: &str) -> Result<Self> {
        install_everywhere(lab, &program(commit)?, EARLIER)?;
        let installed = Self(lab);
        for vm in lab.vms() {
            vm.ok(&format!("mount --bind {EARLIER} {DRIVER}"))?;
        }
        Ok(installed)
    }
}

impl Drop for EarlierDriver<'_> {
    fn drop(&mut self) {
        for vm in self.0.vms() {
            // Lazily, because the earlier driver may still run. A machine that is off has lost the mount.
            let _ = vm.run(&format!("umount --lazy {DRIVER}"));
        }
    }
}

/// Whether the driver that runs on a machine is the earlier one. Fails if none runs.
pub fn runs_on(vm: &Vm) -> Result<bool> {
    let pid = vm.ok("pgrep -xo zvolt")?;
    let is_same = format!("[ /proc/{}/exe -ef {EARLIER} ]", pid.trim());
    Ok(vm.run(&is_same)?.status == 0)
}

/// Builds the driver of this commit, which Git must have, and gives its file.
pub fn program(commit: &str) -> Result<PathBuf> {
    let folder = cache::folder("driver-", commit, |_, folder| {
        let part = format!("building the driver of {commit} (once; some 8 minutes)");
        progress::part(&part, || build(commit, folder))
    })?;
    Ok(folder.join("zvolt"))
}

fn build(commit: &str, folder: &Path) -> Result<()> {
    let scratch = TemporaryFolder::new("earlier-driver")?;
    let archive = scratch.path().join("source.tar");
    let mut git = Command::new("git");
    git.current_dir(workspace()).args(["archive", commit, "-o"]);
    run(git.arg(&archive)).context("a shallow clone needs `git fetch --unshallow` first")?;
    let mut tar = Command::new("tar");
    run(tar.current_dir(scratch.path()).arg("-xf").arg(&archive))?;
    let mut build = cargo::command();
    build
        .current_dir(scratch.path())
        .env_remove("CARGO_TARGET_DIR");
    run(build.args(["build", "--locked", "--bin", "zvolt"]))?;
    let built = scratch.path().join("target/debug/zvolt");
    fs::copy(&built, folder.join("zvolt")).with_context(|| format!("copy {}", built.display()))?;
    Ok(())
}
