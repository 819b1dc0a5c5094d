//! The process that keeps the cluster's servers on this host running, and connected to the machines, until the lab ends.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File};
use std::os::unix::net::UnixListener;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use super::folder_in;
use crate::Lab;
use crate::control_plane::nodes_socket;
use crate::kubernetes::kubelet_proxy;

const PLAN: &str = "plan.json";
/// While this file exists, the control plane is off.
pub(super) const OFF: &str = "off";
/// The name of the one server that is no part of the control plane.
pub(super) const REGISTRY: &str = "registry";

/// What the supervisor runs. Each machine reaches both ports on its own loopback.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Plan {
    pub(super) api_port: u16,
    pub(super) registry_port: u16,
    /// The command line of each server, by its name.
    pub(super) servers: BTreeMap<String, Vec<String>>,
}

impl Plan {
    pub(super) fn read(folder: &Path) -> Result<Self> {
        Ok(serde_json::from_slice(&fs::read(folder.join(PLAN))?)?)
    }

    /// Starts the supervisor, which outlives this program.
    pub(super) fn start(&self, lab: &Lab) -> Result<()> {
        let folder = folder_in(lab);
        fs::write(folder.join(PLAN), serde_json::to_string(self)?)?;
        let mut command = Command::new("/proc/self/exe");
        command.arg0("zvolt-lab").arg("supervise").process_group(0);
        command.env("ZVOLT_LAB_RUN", lab.run_dir());
        spawn(&mut command, &folder, "supervisor").map(drop)
    }
}

/// Runs the supervisor of the lab's cluster. The servers die with this thread.
pub fn supervise() -> Result<()> {
    let lab = Lab::attach()?;
    let folder = folder_in(&lab);
    let plan = Plan::read(&folder)?;
    kubelet_proxy::start(UnixListener::bind(nodes_socket(&folder))?, Lab::attach()?);
    let mut running = HashMap::new();
    let mut connections = HashMap::new();
    while Lab::attach().is_ok() {
        keep_servers(&plan, &folder, &mut running)?;
        for vm in lab.vms() {
            // A machine gets a new connection with each boot.
            if let Ok(connection) = vm.connection()
                && connections.get(vm.name()) != Some(&connection)
                && vm.reverse_forward(plan.api_port).is_ok()
                && vm.reverse_forward(plan.registry_port).is_ok()
            {
                connections.insert(vm.name(), connection);
            }
        }
        thread::sleep(Duration::from_secs(2));
    }
    Ok(())
}

/// Starts the servers that should run and do not, and kills those that should not.
fn keep_servers(plan: &Plan, folder: &Path, running: &mut HashMap<String, Child>) -> Result<()> {
    running.retain(|_, server| matches!(server.try_wait(), Ok(None)));
    let is_off = folder.join(OFF).exists();
    for (name, words) in &plan.servers {
        let should_run = !is_off || name == REGISTRY;
        match running.get_mut(name) {
            Some(server) if !should_run => server.kill()?,
            None if should_run => {
                let server = spawn(Command::new(&words[0]).args(&words[1..]), folder, name)?;
                running.insert(name.clone(), server);
            }
            _ => {}
        }
    }
    Ok(())
}

fn spawn(command: &mut Command, folder: &Path, name: &str) -> Result<Child> {
    let log = folder.join(format!("{name}.log"));
    let log = File::options().create(true).append(true).open(log)?;
    command
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
        .with_context(|| format!("start {name}"))
}
