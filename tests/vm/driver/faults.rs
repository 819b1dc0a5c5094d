//! Faults that an operator meets: each call returns an error that says what to do, and leaves nothing behind.

use std::thread;

use tonic::Code;
use zvolt_lab::orchestrator::Wanted;

use crate::fleet::{Fleet, assert_refused};

#[test]
fn fault_a_quota_that_is_reached() {
    let fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    // A pool of its own: of tank, the agent would report the quota to later tests too.
    storage
        .ok("truncate -s 4G /var/tmp/capped.img && zpool create -f capped /var/tmp/capped.img && \
             zfs create -p -o mountpoint=none capped/csi/block && zfs set quota=64K capped/csi/block")
        .unwrap();
    let wanted = Wanted::named("pvc-quota").parameter("pool", "capped");
    assert_refused(
        fleet.controller.create(&wanted),
        Code::ResourceExhausted,
        &["capped"],
    );
    let left = storage.ok("zfs list -H -o name -r capped").unwrap();
    assert!(!left.contains("block/pvc-quota"), "{left}");
    // The agent may still be writing the keys of nodes to the new pool.
    storage
        .ok("udevadm settle; for _ in $(seq 20); do zpool destroy capped && break; sleep 0.5; done; ! zpool list capped && rm /var/tmp/capped.img")
        .unwrap();
    fleet.assert_clean();
}

#[test]
fn fault_a_stage_that_is_refused_leaves_no_connection() {
    let fleet = Fleet::fresh();
    let volume = fleet.create(&Wanted::named("pvc-refused").per_volume());
    let context = volume.attach("node0").unwrap();
    let connections = |node| fleet.vm(node).ok("ls /sys/class/nvme").unwrap();
    assert_refused(
        volume.stage("node1", &context),
        Code::Unavailable,
        &["refused this host", "ControllerPublishVolume"],
    );
    assert_eq!(connections("node1"), "", "node1 was not admitted");

    let staging = volume.staging();
    fleet
        .vm("node0")
        .ok(&format!("mkdir -p {staging}"))
        .unwrap();
    let option = "no_such_option";
    let outcome =
        fleet.nodes["node0"].stage_with_flags(&volume.id, &context, &staging, "ext4", &[option]);
    assert_refused(outcome, Code::InvalidArgument, &[option]);
    assert_eq!(connections("node0"), "", "ext4 does not take {option}");
    volume.detach("node0").unwrap();
    volume.delete();
    fleet.assert_clean();
}

/// Without its namespace a stage keeps waiting. Further calls for the volume are refused meanwhile, and SIGTERM lets the stage
/// finish.
#[test]
fn fault_other_calls_and_a_stop_in_the_middle_of_a_call() {
    let fleet = Fleet::fresh();
    let volume = fleet.create(&Wanted::named("pvc-race").per_volume());
    let context = volume.attach("node0").unwrap();
    let (storage, node) = (fleet.vm("storage0"), fleet.vm("node0"));
    let enable = format!(
        "/sys/kernel/config/nvmet/subsystems/{}/namespaces/*/enable",
        context["nqn"]
    );
    storage.ok(&format!("echo 0 > {enable}")).unwrap();
    thread::scope(|scope| {
        let first = scope.spawn(|| volume.stage("node0", &context));
        node.ok("until grep -qs live /sys/class/nvme/nvme*/state; do :; done")
            .unwrap();
        assert_refused(
            volume.stage("node0", &context),
            Code::Aborted,
            &["pvc-race"],
        );
        assert_refused(volume.unstage("node0"), Code::Aborted, &["pvc-race"]);
        node.ok("pkill -TERM -x zvolt").unwrap();
        storage.ok(&format!("echo 1 > {enable}")).unwrap();
        first
            .join()
            .unwrap()
            .expect("the running call must finish, and be answered");
    });
    fleet.node0.wait_dead().unwrap();
    fleet.node0.start().unwrap();
    volume.stage("node0", &context).unwrap();
    volume.unstage("node0").unwrap();
    volume.detach("node0").unwrap();
    volume.delete();
    fleet.assert_clean();
}
