//! The keys of a node end with its Node object.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use zvolt::store::conformance::unreadable_status;
use zvolt_lab::Vm;
use zvolt_lab::wait::Wait;

use super::fixture::{Cluster, driver_objects};
use crate::fixture::machines::lab;

/// How a node is connected to storage0, as its root user can read it in sysfs.
pub(crate) struct Login {
    subsystem: String,
    /// The options of `nvme connect` that name the node.
    names: String,
    /// The options with its keys; empty if it has none.
    pub(crate) keys: String,
}

impl Login {
    /// That of the live connection by which the node has its only volume.
    pub(crate) fn of(node: &Vm) -> Self {
        let script = "for c in /sys/class/nvme/nvme*; do \
               if [ $(cat $c/state) = live ] && compgen -G \"$c/nvme*n*\" > /dev/null; then \
                 cd $c; chmod u+r dhchap*; cat subsysnqn hostnqn hostid dhchap_secret dhchap_ctrl_secret; exit; \
               fi; \
             done; exit 1";
        let text = node.ok(script).unwrap();
        let words: Vec<&str> = text.split_whitespace().collect();
        let [subsystem, nqn, id, key, target_key] = words[..] else {
            panic!("{} attributes instead of five", words.len());
        };
        Self {
            subsystem: subsystem.into(),
            names: format!("--hostnqn={nqn} --hostid={id}"),
            keys: match key {
                "none" => String::new(),
                _ => format!("--dhchap-secret={key} --dhchap-ctrl-secret={target_key}"),
            },
        }
    }

    /// Whether `nvme connect` succeeds with it on a machine without a node's driver. No connection is left.
    pub(crate) fn connects_from(&self, vm: &Vm) -> bool {
        let Self {
            subsystem,
            names,
            keys,
        } = self;
        let address = lab().vm("storage0").ipv4();
        let connect = format!(
            "modprobe nvme-tcp; nvme connect -t tcp -a {address} -s 4420 -n {subsystem} {names} {keys}"
        );
        let outcome = vm.run(&connect).unwrap();
        eprintln!("nvme connect: {} {}", outcome.status, outcome.stderr);
        vm.run(&format!("nvme disconnect -n {subsystem}")).unwrap();
        outcome.status == 0
    }
}

#[test]
fn closed_the_key_of_a_deleted_node_is_refused_also_when_its_name_is_used_again() {
    let cluster = Cluster::fresh();
    let [node, other] = ["node0", "node1"].map(|name| cluster.vm(name));
    other.ok("systemctl stop zvolt").unwrap();
    let volume = cluster.create("pvc-closed");
    volume.attach_and_mount("node0");
    let sum = volume.write("node0");
    let old = Login::of(node);
    assert!(!old.keys.is_empty());
    volume.unmount_and_detach("node0");
    assert!(
        old.connects_from(other),
        "the key is good while the Node exists"
    );

    cluster.objects.delete_and_wait("/api/v1/nodes/node0");
    Wait::seconds(60)
        .every_ms(1000)
        .until("the old key is refused", || !old.connects_from(other));

    // The driver runs on, and finds a new token.
    cluster.register("node0");
    volume.attach_and_mount("node0");
    assert_eq!(volume.read("node0"), sum);
    assert!(!old.connects_from(other));
    let renamed = Login {
        keys: old.keys,
        ..Login::of(node)
    };
    assert!(!renamed.connects_from(other), "under the new node's names");
    volume.unmount_and_detach("node0");
    volume.delete();
    cluster.assert_clean();
}

#[test]
fn slow_closed_a_deleted_node_keeps_its_key_for_a_volume_that_cannot_be_read() {
    let cluster = Cluster::fresh();
    let [node, other] = ["node0", "node1"].map(|name| cluster.vm(name));
    other.ok("systemctl stop zvolt").unwrap();
    let volume = cluster.create("pvc-odd");
    volume.attach_and_mount("node0");
    let (login, writer) = (Login::of(node), volume.writer("node0"));
    let target = driver_objects(&format!("volumes/{}/status", volume.id));
    let set_status = |status| cluster.objects.patch(&target, &json!({ "status": status }));
    set_status(unreadable_status());
    // Then only its spec says where it is.
    set_status(json!({"poolGUID": null}));

    cluster.objects.delete_and_wait("/api/v1/nodes/node0");
    let end = Instant::now() + Duration::from_secs(20);
    while Instant::now() < end {
        writer.wait_for_progress().unwrap();
    }
    set_status(json!({"filesystemUUID": null}));
    let guid = |volume: &Value| volume["status"]["poolGUID"].as_str().map(drop);
    cluster.objects.wait_for(&target, "in its pool again", guid);
    writer.finish_and_check(lab()).unwrap();
    assert!(login.connects_from(other));

    volume.unmount_and_detach("node0");
    Wait::seconds(90)
        .every_ms(1000)
        .until("the key is refused", || !login.connects_from(other));
    volume.delete();
    cluster.assert_clean();
}
