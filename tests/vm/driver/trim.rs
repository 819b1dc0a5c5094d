//! The space of deleted files goes back to the pool.

use std::time::{Duration, Instant};

use zvolt_lab::install::DRIVER;
use zvolt_lab::orchestrator::Wanted;

use crate::fleet::{Fleet, SOON, TestVolume};
use crate::full_pool::Pool;

const NODE: &str = "node0";
const STORAGE: &str = "storage0";
const HELPER_RUNS: &str = "pgrep -f 'exe trim-helpe[r]'";

fn used_mib(volume: &TestVolume<'_>) -> u64 {
    let script = format!(
        "zpool sync tank; zfs get -Hpo value used tank/csi/block/{}",
        volume.id
    );
    let bytes = volume.fleet.vm(STORAGE).ok(&script).unwrap();
    bytes.trim().parse::<u64>().unwrap() >> 20
}

/// Writes a file and deletes it, without a commit. The lab's pool does not compress, so zeros take space.
fn fill_and_empty(volume: &TestVolume<'_>, node: &str, mib: u64) {
    let vm = volume.fleet.vm(node);
    let file = format!("{}/filler", volume.target());
    vm.ok(&format!(
        "dd if=/dev/zero of={file} bs=1M count={mib} oflag=direct conv=fsync status=none"
    ))
    .unwrap();
    assert!(used_mib(volume) >= mib);
    vm.ok(&format!("rm {file}")).unwrap();
}

/// Runs `zvolt trim`, which has to end with this status and to say this.
#[track_caller]
fn assert_trim(fleet: &Fleet, node: &str, arguments: &str, status: i32, words: &str) {
    let said = fleet
        .vm(node)
        .run(&format!("{DRIVER} trim {arguments}"))
        .unwrap();
    assert!(
        said.status == status && said.stdout.contains(words),
        "{said:?}"
    );
}

fn shrinks_to_a_tenth(filesystem: &str) {
    let fleet = Fleet::fresh();
    let wanted = Wanted::named("pvc-emptied").size(1 << 30).fs(filesystem);
    let volume = fleet.create(
        &wanted
            .parameter("sync", "standard")
            .parameter("volBlockSize", "64k"),
    );
    // Emulated machines need minutes to send a whole volume over the network.
    volume.attach_and_mount(STORAGE);
    fill_and_empty(&volume, STORAGE, 880);
    volume.unmount_and_detach(STORAGE);
    volume.attach_and_mount(NODE);
    let sum = volume.write(NODE);
    assert!(used_mib(&volume) >= 880);
    assert_trim(&fleet, NODE, "pvc-emptied", 0, "trimmed");
    let used = used_mib(&volume);
    assert!(used < 102, "{used} MiB");
    volume.unmount_and_detach(NODE);
    assert_trim(&fleet, NODE, "pvc-emptied", 1, "not mounted");

    volume.attach_and_mount(STORAGE);
    fill_and_empty(&volume, STORAGE, 16);
    assert_trim(&fleet, STORAGE, "", 0, "trimmed");
    assert!(used_mib(&volume) < used + 8, "a file that was just deleted");
    assert_eq!(volume.read(STORAGE), sum);
    volume.unmount_and_detach(STORAGE);
    volume.delete();
    fleet.assert_clean();
}

#[test]
fn an_emptied_ext4_is_under_a_tenth_after_one_trim() {
    shrinks_to_a_tenth("ext4");
}

#[test]
fn an_emptied_xfs_is_under_a_tenth_after_one_trim() {
    shrinks_to_a_tenth("xfs");
}

#[test]
fn a_restarted_driver_trims_in_the_background_as_the_classes_say() {
    let mut fleet = Fleet::fresh();
    let ids = ["pvc-on", "pvc-off"];
    for id in ids {
        let volume = fleet.create(
            &Wanted::named(id)
                .size(256 << 20)
                .parameter("trimInterval", "off"),
        );
        volume.attach_and_mount(NODE);
        fill_and_empty(&volume, NODE, 16);
    }
    fleet.node0.stop().unwrap();
    fleet.node0.start().unwrap();
    fleet.nodes.insert(NODE, fleet.node0.csi().unwrap());
    let [on, off] = ids.map(|id| TestVolume {
        fleet: &fleet,
        id: id.into(),
        fs_type: "ext4".into(),
    });
    let before = [&on, &off].map(used_mib);
    on.modify("trimInterval", "30s").unwrap();
    SOON.until("the space is back", || used_mib(&on) + 14 <= before[0]);
    assert!(used_mib(&off) >= before[1]);
    for volume in [on, off] {
        volume.unmount_and_detach(NODE);
        volume.delete();
    }
    fleet.assert_clean();
}

#[test]
fn a_trim_holds_up_no_unstage_no_other_volume_and_no_restart() {
    let mut fleet = Fleet::fresh();
    let node = fleet.vm(NODE);
    let _pool = Pool::create(80);
    let large = fleet.create(
        &Wanted::named("pvc-large")
            .size(64 << 30)
            .parameter("pool", "brim"),
    );
    large.attach_and_mount(NODE);
    assert_trim(&fleet, NODE, "pvc-large --wait 8s", 1, "running");
    node.ok(HELPER_RUNS).unwrap();
    let began = Instant::now();
    large.unpublish(NODE).unwrap();
    large.unstage(NODE).unwrap();
    // Its 512 ranges take about a minute.
    assert!(began.elapsed() < Duration::from_secs(10));
    SOON.until_ok(node, &format!("! {HELPER_RUNS}"));
    large.detach(NODE).unwrap();
    large.delete();

    let ids = ["pvc-frozen", "pvc-other"];
    let [frozen, _] = ids.map(|id| {
        let volume = fleet.create(&Wanted::named(id).size(256 << 20));
        volume.attach_and_mount(NODE);
        volume.target()
    });
    // Nothing is asserted before the thaw, so that a failure leaves no frozen filesystem.
    let said = node
        .run(&format!("fsfreeze -f {frozen}; {DRIVER} trim --wait 1m"))
        .unwrap();
    let began = Instant::now();
    let stopped = fleet.node0.stop().map(|()| began.elapsed());
    node.ok(&format!("fsfreeze -u {frozen}")).unwrap();
    assert!(
        said.stdout.contains("it is frozen") && said.stdout.contains("trimmed"),
        "{said:?}"
    );
    assert!(stopped.unwrap() < Duration::from_secs(20));
    fleet.node0.start().unwrap();
    fleet.nodes.insert(NODE, fleet.node0.csi().unwrap());
    assert_trim(&fleet, NODE, "pvc-frozen", 0, "trimmed");
    node.ok(&format!(
        "echo x > /sys/fs/ext4/$(basename $(findmnt -no SOURCE {frozen}))/trigger_fs_error; sleep 1"
    ))
    .unwrap();
    assert_trim(&fleet, NODE, "pvc-frozen", 1, "has errors");
    for id in ids {
        let volume = TestVolume {
            fleet: &fleet,
            id: id.into(),
            fs_type: "ext4".into(),
        };
        volume.unmount_and_detach(NODE);
        volume.delete();
    }
    fleet.assert_clean();
}
