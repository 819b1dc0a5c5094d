//! A machine that Vagrant runs. The keeper holds only its SSH connection, so it cannot cut its power or network.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use crate::control::MachineState;
use crate::machine::Spec;
use crate::ssh;

/// The shortest time between two attempts to connect.
const PAUSE: Duration = Duration::from_secs(5);

pub(super) struct ForeignMachine {
    spec: Spec,
    config: PathBuf,
    socket: PathBuf,
    connection: Child,
    connected_at: Instant,
}

impl ForeignMachine {
    /// Begins to connect, as the SSH configuration in this file says.
    pub(super) fn new(spec: Spec, config: &Path, run_dir: &Path) -> Result<Self> {
        let socket = ssh::master_socket(run_dir, &spec.name);
        Ok(Self {
            connection: connect(config, &socket, &spec.name)?,
            connected_at: Instant::now(),
            config: config.to_owned(),
            socket,
            spec,
        })
    }

    pub(super) fn state(&self) -> MachineState {
        MachineState {
            ipv4: self.spec.ipv4(),
            ipv6: self.spec.ipv6(),
            spec: self.spec.clone(),
            ssh_port: 22,
            pid: Some(self.connection.id()),
        }
    }

    /// Connects again if the connection has ended, as at a reboot.
    pub(super) fn check(&mut self) -> Result<()> {
        if self.connected_at.elapsed() > PAUSE && self.connection.try_wait()?.is_some() {
            self.connection = connect(&self.config, &self.socket, &self.spec.name)?;
            self.connected_at = Instant::now();
        }
        Ok(())
    }
}

/// The connection ends with the keeper.
fn connect(config: &Path, socket: &Path, name: &str) -> Result<Child> {
    // ssh would not replace it.
    let _ = fs::remove_file(socket);
    let mut ssh = ssh::as_configured(config);
    ssh.args(["-N", "-M", "-S"]).arg(socket).arg(name);
    ssh.spawn().context("start ssh")
}
