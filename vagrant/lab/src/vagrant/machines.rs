//! The machines that Vagrant has started, as a lab: the demo and the benchmark run on them as on the lab's own.
//!
//! They have no keeper: this program itself holds the SSH connections, and cannot cut their power or network.

use std::env;
use std::fs::{self, OpenOptions};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use zvolt_support::command::{killed_with_parent, run};
use zvolt_support::folders::{TemporaryFolder, workspace};
use zvolt_support::progress;

use crate::accelerator::Accelerator;
use crate::control::{MachineState, State};
use crate::folders::private_run_dir;
use crate::machine::Spec;
use crate::{Lab, Vm, ssh, started};

/// How long a connection may take on a busy host.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Works with the lab that runs, or else with the machines that Vagrant has started, or else with a new lab that ends when the
/// work is done.
pub fn with_lab<T>(machines: &[Spec], work: impl FnOnce(&Lab) -> Result<T>) -> Result<T> {
    if Lab::attach().is_err() && have_started(machines) {
        match Connected::new(machines) {
            Ok(connected) => {
                progress::note("using the machines that Vagrant has started");
                return work(&connected.lab);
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

/// Vagrant's machines, with an SSH connection to each, which ends when this is dropped.
#[derive(Debug)]
struct Connected {
    lab: Lab,
    connections: Vec<Child>,
    _run_dir: TemporaryFolder,
}

impl Connected {
    fn new(machines: &[Spec]) -> Result<Self> {
        let mut vagrant = Command::new("vagrant");
        vagrant.current_dir(folder()).arg("ssh-config");
        let config = run(vagrant.args(machines.iter().map(|spec| &spec.name)))?;
        let run_dir = TemporaryFolder::at(private_run_dir("-v"))?;
        let file = run_dir.path().join("ssh-config");
        fs::write(&file, config)?;
        let states = machines.iter().map(|spec| MachineState {
            ipv4: spec.ipv4(),
            ipv6: spec.ipv6(),
            spec: spec.clone(),
            ssh_port: 22,
            pid: None,
        });
        let states: Vec<MachineState> = states.collect();
        let mut connected = Self {
            lab: Lab {
                vms: states.iter().map(|m| Vm::new(run_dir.path(), m)).collect(),
                state: State {
                    run_dir: run_dir.path().to_owned(),
                    image: PathBuf::new(),
                    accelerator: Accelerator::Tcg,
                    machines: states,
                },
            },
            connections: Vec::new(),
            _run_dir: run_dir,
        };
        for spec in machines {
            connected.connect(&file, &spec.name)?;
        }
        if let Some(vm) = connected.lab.vms.first() {
            connected.lab.state.accelerator = accelerator(vm)?;
        }
        Ok(connected)
    }

    /// Connects to a machine as root, with the address and the key that Vagrant uses.
    fn connect(&mut self, config: &Path, name: &str) -> Result<()> {
        let socket = ssh::master_socket(&self.lab.state.run_dir, name);
        let log = socket.with_extension("log");
        let mut ssh = killed_with_parent("ssh");
        ssh.arg("-F").arg(config).args(["-N", "-M", "-S"]);
        ssh.arg(&socket);
        for option in [
            "BatchMode=yes",
            "ControlPersist=no",
            "StreamLocalBindUnlink=yes",
            "ServerAliveInterval=15",
        ] {
            ssh.args(["-o", option]);
        }
        let stderr = OpenOptions::new()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(&log)?;
        ssh.args(["-l", "root", name]).stdin(Stdio::null());
        let mut connection = ssh.stderr(stderr).spawn().context("start ssh")?;
        let begin = Instant::now();
        let mut has_ended = false;
        while !socket.exists() && !has_ended && begin.elapsed() < TIMEOUT {
            thread::sleep(Duration::from_millis(30));
            has_ended = connection.try_wait()?.is_some();
        }
        self.connections.push(connection);
        ensure!(
            socket.exists(),
            "root cannot log in to {name} by SSH: {}",
            fs::read_to_string(&log).unwrap_or_default().trim()
        );
        Ok(())
    }
}

impl Drop for Connected {
    fn drop(&mut self) {
        for connection in &mut self.connections {
            let _ = connection.kill();
            let _ = connection.wait();
        }
    }
}

/// What runs a machine, as it sees that itself.
fn accelerator(vm: &Vm) -> Result<Accelerator> {
    match vm.ok("systemd-detect-virt")?.trim() {
        "kvm" => Ok(Accelerator::Kvm("host".into())),
        "qemu" => Ok(Accelerator::Tcg),
        other => bail!("{} runs on {other:?}, not on QEMU", vm.name()),
    }
}
