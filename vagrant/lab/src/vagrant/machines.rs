//! The machines that Vagrant has started, as a lab: the demo and the benchmark run on them as on the lab's own.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context, Result, bail};
use zvolt_support::command::run;
use zvolt_support::folders::{TemporaryFolder, workspace};
use zvolt_support::progress;

use crate::accelerator::Accelerator;
use crate::folders::private_run_dir;
use crate::keeper::Plan;
use crate::machine::Spec;
use crate::{Lab, Started, ssh, started};

/// Works with the lab that runs, or else with the machines that Vagrant has started, or else with a new lab that ends when the
/// work is done.
pub fn with_lab<T>(machines: &[Spec], work: impl FnOnce(&Lab) -> Result<T>) -> Result<T> {
    if Lab::attach().is_err() && have_started(machines) {
        let scratch = TemporaryFolder::new("ssh-config")?;
        let config = scratch.path().join("config");
        let written = write_ssh_config(machines, &config);
        match written.and_then(|()| connect(&private_run_dir("-v"), machines, &config)) {
            Ok(connected) => {
                progress::note("using the machines that Vagrant has started");
                return work(connected.lab());
            }
            Err(error) => progress::note(format!("Vagrant's machines are not used: {error:#}")),
        }
    }
    started::with_lab(machines, work)
}

/// Whether Vagrant has created all these machines. They may be off by now.
pub(crate) fn have_started(machines: &[Spec]) -> bool {
    let state = env::var_os("VAGRANT_DOTFILE_PATH");
    let state = state.map_or_else(|| folder().join(".vagrant"), PathBuf::from);
    let id = |spec: &Spec| state.join("machines").join(&spec.name).join("libvirt/id");
    machines.iter().all(|spec| id(spec).exists())
}

/// The folder with the Vagrantfile.
pub fn folder() -> PathBuf {
    workspace().join("vagrant")
}

fn write_ssh_config(machines: &[Spec], file: &Path) -> Result<()> {
    let mut vagrant = Command::new("vagrant");
    vagrant.current_dir(folder()).arg("ssh-config");
    let config = run(vagrant.args(machines.iter().map(|spec| &spec.name)))?;
    Ok(fs::write(file, config)?)
}

/// Makes a lab of Vagrant's machines, which the SSH configuration in `config` names.
pub(super) fn connect(run_dir: &Path, machines: &[Spec], config: &Path) -> Result<Started> {
    let disk_dir = Started::prepare(run_dir)?;
    let mut accelerator = Accelerator::Tcg;
    for Spec { name, .. } in machines {
        let found = run(ssh::as_configured(config).args([name, "systemd-detect-virt"]))
            .with_context(|| format!("root cannot log in to {name} by SSH"))?;
        accelerator = match found.trim() {
            "kvm" => Accelerator::Kvm("host".into()),
            "qemu" => Accelerator::Tcg,
            other => bail!("{name} runs on {other:?}, not on QEMU"),
        };
    }
    let plan = Plan {
        run_dir: run_dir.to_owned(),
        disk_dir,
        image: PathBuf::new(),
        accelerator,
        machines: machines.to_vec(),
        ssh_config: Some(config.to_owned()),
    };
    Started::with_plan(&plan, "connecting to")
}
