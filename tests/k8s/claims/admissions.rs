//! Which nodes have a volume, by its Volume object and by the kernel of the storage host.

use serde_json::Value;
use zvolt::model::names::host_nqn;

use crate::fixture::kubernetes::driver_objects;
use crate::fixture::machines::lab;
use crate::fixture::objects::Objects;

/// The ANA group of a namespace that is fenced. The agent removes it a moment later.
const INACCESSIBLE: u32 = 127;

/// The path of a Volume.
pub(super) fn volume_of(handle: &str) -> String {
    driver_objects(&format!("volumes/{handle}"))
}

fn list<'a>(volume: &'a Value, field: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
    volume["status"][field].as_array().into_iter().flatten()
}

/// The node's entry of `mappedInitiators`: what the controller wants.
pub(super) fn mapping<'a>(volume: &'a Value, node: &str) -> Option<&'a Value> {
    list(volume, "mappedInitiators").find(|mapped| mapped["nodeName"] == node)
}

/// Whether the agent has admitted the node, and not fenced it yet.
pub(super) fn is_published(volume: &Value, node: &str) -> bool {
    list(volume, "publishedInitiators").any(|host| *host == host_nqn(node))
}

/// Waits until the node has no admission any more.
pub(super) fn wait_until_fenced(objects: &Objects, handle: &str, node: &str) {
    let state = format!("taken from {node}");
    objects.wait_for(&volume_of(handle), &state, |volume| {
        (mapping(volume, node).is_none() && !is_published(volume, node)).then_some(())
    });
}

/// A host to which the kernel's NVMe target exports a zvol.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Export {
    /// The NQN of the node, without the generation of its key.
    pub(super) host: String,
    /// The UUID of the namespace, which no later admission has.
    pub(super) uuid: String,
}

/// The exports of the zvol of a volume that zvolt has created.
pub(super) fn exports(handle: &str) -> Vec<Export> {
    let script = format!(
        "shopt -s nullglob; for n in /sys/kernel/config/nvmet/subsystems/*/namespaces/*; do \
           read -r device < $n/device_path && read -r is_enabled < $n/enable && read -r uuid < $n/device_uuid || continue; \
           read -r group < $n/ana_grpid || continue; \
           [[ $is_enabled == 1 && $group != {INACCESSIBLE} && $device -ef /dev/zvol/tank/csi/block/{handle} ]] || continue; \
           for host in $n/../../allowed_hosts/*; do echo ${{host##*/}} $uuid; done; \
         done; true"
    );
    let listed = lab().vm("storage0").ok(&script).unwrap();
    let export = |line: &str| {
        let (host, uuid) = line.split_once(' ').unwrap();
        let host = host.split_once(":key-").map_or(host, |(node, _)| node);
        let [host, uuid] = [host, uuid].map(str::to_owned);
        Export { host, uuid }
    };
    let mut all: Vec<Export> = listed.lines().map(export).collect();
    // A node has two logins while it changes its key.
    all.dedup();
    all
}

/// Fails unless the target exports the zvol to this node and no other host. Returns the UUID of its namespace.
#[track_caller]
pub(super) fn assert_exported_only_to(handle: &str, node: &str) -> String {
    let mut all = exports(handle);
    let hosts: Vec<&str> = all.iter().map(|export| export.host.as_str()).collect();
    assert_eq!(hosts, [host_nqn(node)]);
    all.remove(0).uuid
}
