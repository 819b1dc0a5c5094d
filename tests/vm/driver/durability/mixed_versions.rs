//! An upgrade under I/O from the last build that skipped flushes by default, and the way back, with that build's own program.

use zvolt_bench::job::RAW;
use zvolt_lab::durability::{Case, Writer, Written};
use zvolt_lab::earlier::EarlierDriver;
use zvolt_lab::orchestrator::SHARED;

use super::{Used, start_writers, volume_of};
use crate::fleet::{Fleet, SOON, lab};
use crate::has_linux;

const BUILD: &str = "ab42570";
const CASES: [Case; 3] = [
    Case::new("ext4", "", "pooled"),
    Case::new(RAW, "", "pooled"),
    Case::new(SHARED, "", ""),
];
const SKIPS_FLUSHES: &str = "grep through /sys/block/nvme?n*/queue/write_cache";

/// The driver is killed, so that it cannot tidy up for the next one.
fn restart_node(fleet: &mut Fleet) {
    fleet.node0.kill().unwrap();
    fleet.node0.start().unwrap();
    fleet.nodes.insert("node0", fleet.node0.csi().unwrap());
}

fn restart_storage(fleet: &mut Fleet) {
    fleet.storage.stop().unwrap();
    fleet.start_storage();
}

/// Repeats the calls, as a restarted orchestrator does, and waits until each writer has gone on.
fn check_in_use(fleet: &Fleet, all: &[Used]) {
    for used in all {
        let volume = volume_of(fleet, used.case, &used.id);
        volume.attach("node0").unwrap();
        volume.stage("node0", &used.context).unwrap();
        volume.publish("node0", &used.context, false).unwrap();
        used.writer.write_slowly().unwrap();
        used.writer.wait_for_progress().unwrap();
    }
}

fn stop_pod(fleet: &Fleet, used: &Used) -> Written {
    let written = used.writer.clone().finish().unwrap();
    volume_of(fleet, used.case, &used.id).unmount_and_detach("node0");
    written
}

/// Gives the volume a new admission and a new mount, and checks its records there.
fn start_pod(fleet: &Fleet, used: &mut Used, written: &Written) {
    let node = fleet.vm("node0");
    let volume = volume_of(fleet, used.case, &used.id);
    used.context = volume.attach_and_mount("node0");
    written.check(node, &volume.target()).unwrap();
    used.writer = Writer::resume(node, &used.id, &volume.target()).unwrap();
    used.writer.write_slowly().unwrap();
}

fn replace_pods(fleet: &Fleet, all: &mut [Used]) {
    for used in all {
        let written = stop_pod(fleet, used);
        start_pod(fleet, used, &written);
    }
}

#[test]
fn slow_upgrade_with_volumes_in_use_and_back() {
    let mut fleet = Fleet::fresh();
    let node = fleet.vm("node0");
    let earlier = EarlierDriver::install(lab(), BUILD).unwrap();
    restart_node(&mut fleet);
    restart_storage(&mut fleet);
    let mut all = start_writers(&fleet, &CASES);
    check_in_use(&fleet, &all);
    if has_linux(node, [6, 12]) {
        SOON.until_ok(node, SKIPS_FLUSHES);
    }

    eprintln!("a new node with an old storage host");
    drop(earlier);
    restart_node(&mut fleet);
    check_in_use(&fleet, &all);
    node.ok(&format!("! {SKIPS_FLUSHES}")).unwrap();
    replace_pods(&fleet, &mut all);

    eprintln!("both new");
    restart_storage(&mut fleet);
    check_in_use(&fleet, &all);
    node.ok(&format!("! {SKIPS_FLUSHES}")).unwrap();

    eprintln!("an old node with a new storage host");
    // The manual asks for this, because the older build cannot unpublish the layer of a raw volume.
    let raw = all
        .iter_mut()
        .find(|used| used.case.fs_type == RAW)
        .unwrap();
    let written = stop_pod(&fleet, raw);
    let earlier = EarlierDriver::install(lab(), BUILD).unwrap();
    restart_node(&mut fleet);
    start_pod(&fleet, raw, &written);
    check_in_use(&fleet, &all);
    replace_pods(&fleet, &mut all);

    eprintln!("both old");
    restart_storage(&mut fleet);
    check_in_use(&fleet, &all);
    for used in all {
        let volume = volume_of(&fleet, used.case, &used.id);
        let written = used.writer.finish().unwrap();
        volume.unmount_and_detach("node0");
        volume.attach_and_mount("node1");
        written.check(fleet.vm("node1"), &volume.target()).unwrap();
        volume.unmount_and_detach("node1");
        volume.delete();
    }
    drop(earlier);
    restart_node(&mut fleet);
    restart_storage(&mut fleet);
    fleet.assert_clean();
}
