//! Rule 17: nothing that can end by itself costs a node its disk. `hung.rs` has the pools that hang.

use std::time::Duration;

use zvolt_lab::durability::Writer;
use zvolt_lab::fleet::REMOVE_EXPORTS;
use zvolt_lab::orchestrator::Wanted;
use zvolt_lab::stall;
use zvolt_lab::wait::Wait;

use crate::fleet::{Fleet, TestVolume};
use crate::metrics::{ADDRESS, scrape};

pub(crate) const PATIENCE: Duration = Duration::from_secs(180);
pub(crate) const PATIENTLY: Wait = Wait::up_to(PATIENCE).every_ms(1000);

/// Mounts a new volume on node0, and starts a writer there.
pub(crate) fn in_use<'a>(fleet: &'a Fleet, wanted: &Wanted) -> (TestVolume<'a>, Writer<'static>) {
    let volume = fleet.create(wanted);
    volume.attach_and_mount("node0");
    let writer = Writer::start(fleet.vm("node0"), &volume.id, &volume.target()).unwrap();
    writer.write_slowly().unwrap();
    (volume, writer)
}

/// Checks that the writer goes on without an error, and that another node finds its data. Then deletes the volume.
pub(crate) fn assert_goes_on(volume: &TestVolume<'_>, mut writer: Writer<'_>) {
    writer.advance(PATIENCE).unwrap();
    let written = writer.stop().unwrap();
    assert_eq!(written.error, None);
    volume.unmount_and_detach("node0");
    volume.attach_and_mount("node1");
    written
        .check(volume.fleet.vm("node1"), &volume.target())
        .unwrap();
    volume.unmount_and_detach("node1");
    volume.delete();
}

/// Stops the agent, and leaves the target as a boot does.
fn stop_and_empty_the_target(fleet: &Fleet) {
    fleet.storage.stop().unwrap();
    fleet.vm("storage0").ok(REMOVE_EXPORTS).unwrap();
}

#[test]
fn rule_17_a_pool_that_comes_late_costs_no_mount() {
    let fleet = Fleet::fresh();
    let host = fleet.vm("storage0");
    let (volume, writer) = in_use(&fleet, &Wanted::named("pvc-late"));
    stop_and_empty_the_target(&fleet);
    host.ok("udevadm settle && zpool export tank").unwrap();
    let started = fleet
        .storage
        .start_with(&[("ZVOLT_AWAIT_POOLS", "1"), ("ZVOLT_METRICS", ADDRESS)]);
    // The node tries to connect several times after the end of that second.
    host.ok("sleep 10").unwrap();
    let metrics = started.map(|()| scrape(host));
    host.ok("zpool import tank").unwrap();
    assert!(metrics.unwrap().contains("zvolt_late_volumes 1"));
    assert_goes_on(&volume, writer);
    let metrics = scrape(host);
    assert!(metrics.contains("zvolt_late_volumes 0"));
    assert!(metrics.contains("\nzvolt_zvol_queue_threads "));
    fleet.assert_clean();
    fleet.storage.stop().unwrap();
}

#[test]
fn fault_keys_of_nodes_that_are_destroyed_or_rolled_back_are_written_again() {
    const DATASET: &str = "tank/csi/access";
    let fleet = Fleet::fresh();
    let host = fleet.vm("storage0");
    let (volume, writer) = in_use(&fleet, &Wanted::named("pvc-lost-keys"));
    let inside = |command: &str| {
        format!("unshare -m sh -c 'mount -t zfs {DATASET} /mnt && cd /mnt && {command}'")
    };
    let without_keys = inside(&format!(
        "mv record.json kept && zfs snapshot {DATASET}@old && mv kept record.json"
    ));
    for damage in [
        format!("{without_keys} && zfs rollback {DATASET}@old"),
        format!("zfs destroy -r {DATASET}"),
    ] {
        PATIENTLY.until_ok(host, &damage);
        PATIENTLY.until_ok(host, &inside("test -s record.json"));
    }
    stop_and_empty_the_target(&fleet);
    fleet.storage.start().unwrap();
    assert_goes_on(&volume, writer);
    fleet.assert_clean();
}

#[test]
fn slow_a_stall_during_a_reconnect_costs_no_disk_while_the_driver_runs() {
    let fleet = Fleet::fresh();
    let host = fleet.vm("storage0");
    let node = fleet.vm("node0");
    let (volume, mut writer) = in_use(&fleet, &Wanted::named("pvc-stall"));
    stall::during_reconnect(host, node).unwrap();
    PATIENTLY.until_ok(node, "! grep -q connecting /sys/class/nvme/*/state");
    assert!(writer.advance(PATIENCE).unwrap(), "{:?}", node.kernel_log());

    // Without the driver, the same stall ends the mount. A new stage then works with the same admission.
    fleet.node0.stop().unwrap();
    stall::during_reconnect(host, node).unwrap();
    PATIENTLY.until_ok(node, "! grep -q connecting /sys/class/nvme/*/state");
    let goes_on = writer.advance(PATIENCE).unwrap();
    assert!(
        !goes_on || !crate::has_linux(node, [6, 12]),
        "the stall has missed the reconnect"
    );
    let written = writer.stop().unwrap();
    fleet.node0.start().unwrap();
    volume.unpublish("node0").unwrap();
    volume.unstage("node0").unwrap();
    volume.attach_and_mount("node0");
    written.check(node, &volume.target()).unwrap();
    volume.write("node0");
    volume.unmount_and_detach("node0");
    volume.delete();
    fleet.assert_clean();
}
