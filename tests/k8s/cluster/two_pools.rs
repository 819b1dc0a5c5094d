//! A cluster in which storage0 and storage1 each have a pool of their own, and copy volumes to each other.

use std::process::Command;

use zvolt::model::volume::Volume;
use zvolt_lab::chart::NAMESPACE;
use zvolt_lab::fleet::Member;
use zvolt_lab::kubernetes::test_groups::DRIVER_HERE;
use zvolt_lab::orchestrator::Csi;
use zvolt_lab::{Output, Vm};

use super::fixture::{Cluster, agent_on, driver_objects, install_kubeconfig, lab};
use crate::claims::drivers::CHANNEL_DIR;
use crate::claims::objects::Objects;
use crate::claims::processes::{path_from_env, unprivileged};
use crate::copies::{Control, Hosts, PATIENCE, machines};
use crate::plane::plane;

struct InCluster {
    cluster: Cluster,
    objects: Objects,
}

impl Control for InCluster {
    fn controller(&self, _: &Member<'_>) -> Csi {
        self.cluster.controller.csi.clone()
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

/// A command of the cluster's administrator, on this machine.
pub(crate) fn zvolt_command(namespace: &str, arguments: &str) -> Command {
    let mut command = unprivileged(&path_from_env(DRIVER_HERE));
    command
        .args(arguments.split_whitespace())
        .args(["--namespace", namespace, "--kubeconfig"])
        .arg(plane().kubeconfig("tests"));
    command
}

pub(super) fn start() -> Hosts {
    let second = lab()
        .find("storage1")
        .expect("these tests need two storage hosts: cargo lab up --storage 2");
    machines::reset(lab(), second.name()).unwrap();
    let (cluster, objects) = (Cluster::fresh(), Objects::new());
    install_kubeconfig(second, &cluster.release);
    let names = ["storage0", "storage1"];
    let agents = names.map(|name| agent_on(name).with_options("--copy-port 4418"));
    let node = Member::node(lab(), "node0").with_tickets_from(CHANNEL_DIR);
    let hosts = Hosts::start(
        lab(),
        agents,
        node,
        InCluster {
            cluster,
            objects: objects.clone(),
        },
    );
    for name in names {
        objects.wait_for(
            &driver_objects(&format!("storagenodes/{name}")),
            "ready for copies",
            |host| host["status"].get("copies").map(drop),
        );
    }
    hosts
}
