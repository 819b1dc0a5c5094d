//! A cluster in which storage0 and storage1 each have a pool of their own, and copy volumes to each other.

use std::os::unix::process::ExitStatusExt;
use std::process::Command;

use zvolt::model::volume::Volume;
use zvolt_lab::chart::NAMESPACE;
use zvolt_lab::fleet::Member;
use zvolt_lab::orchestrator::Csi;
use zvolt_lab::{Output, Vm};

use super::fixture::{Cluster, agent_on, driver_objects, install_kubeconfig};
use crate::copies::{Control, Hosts, PATIENCE, machines};
use crate::fixture::machines::lab;
use crate::fixture::processes::zvolt_command;
use crate::plane::plane;

impl Control for Cluster {
    fn controller(&self, _: &Member<'_>) -> Csi {
        self.controller.csi.clone()
    }

    fn volume(&self, _: &Vm, id: &str) -> Option<Volume> {
        let found = self
            .objects
            .find(&driver_objects(&format!("volumes/{id}")))?;
        serde_json::from_value(found).ok()
    }

    fn run(&self, _: &Vm, arguments: &str) -> Output {
        let command = zvolt_command(NAMESPACE, arguments);
        let mut limited = Command::new("timeout");
        limited
            // A drain waits for several moves.
            .arg((3 * PATIENCE.as_secs()).to_string())
            .arg(command.get_program())
            .args(command.get_args());
        let output = limited.output().unwrap();
        let [stdout, stderr] = [&output.stdout, &output.stderr]
            .map(|bytes| String::from_utf8_lossy(bytes).into_owned());
        Output {
            status: output.status.code().unwrap_or(-1),
            stdout,
            stderr,
        }
    }

    fn port(&self) -> Option<u16> {
        Some(plane().port())
    }
}

/// Runs a command that is killed as soon as it has recorded its intent.
#[track_caller]
pub(super) fn kill_after_intent(arguments: &str) {
    let output = zvolt_command(NAMESPACE, arguments)
        .env("ZVOLT_KILL_AT", "intent.record:after")
        .output()
        .unwrap();
    assert_eq!(output.status.signal(), Some(9), "{output:?}");
}

pub(super) fn start() -> Hosts {
    let second = lab()
        .find("storage1")
        .expect("these tests need two storage hosts: cargo lab up --storage 2");
    machines::reset(lab(), second.name()).unwrap();
    let cluster = Cluster::fresh();
    let objects = cluster.objects.clone();
    install_kubeconfig(second, &cluster.release);
    let names = ["storage0", "storage1"];
    let agents = names.map(|name| agent_on(name).with_options("--copy-port 4418"));
    let node = cluster.drivers["node0"].clone();
    let hosts = Hosts::start(lab(), agents, node, cluster);
    for name in names {
        objects.wait_for(
            &driver_objects(&format!("storagenodes/{name}")),
            "ready for copies",
            |host| host["status"].get("copies").map(drop),
        );
    }
    hosts
}
