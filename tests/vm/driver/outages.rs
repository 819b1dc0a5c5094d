//! Outages under I/O. No acknowledged write may be lost. `docs/guarantees.md` says what a user sees.

use std::time::{Duration, Instant};

use tonic::{Code, Status};
use zvolt_bench::job::RAW;
use zvolt_lab::durability::Case;
use zvolt_lab::fleet::REMOVE_EXPORTS;
use zvolt_lab::orchestrator::Wanted;

use crate::durability::{Outage, check_and_delete, write_without_syncing};
use crate::fleet::{Fleet, TestVolume, assert_refused, lab, retry_while_busy};

fn create_and_mount<'a>(fleet: &'a Fleet, name: &str) -> TestVolume<'a> {
    let volume = fleet.create(&Wanted::named(name));
    volume.attach_and_mount("node0");
    volume
}

/// Ends the life of a volume on node0, and checks that nothing is left.
fn unmount_and_delete(volume: &TestVolume<'_>) {
    volume.unmount_and_detach("node0");
    volume.delete();
    volume.fleet.assert_clean();
}

/// The power of the storage host is cut between writes and their fsync. Programs wait, and continue after the boot, although the
/// agent starts before the pool is imported; those with a write-back volume get an error. A target that listens before all its
/// subsystems are exported refuses the hosts of the missing ones, which then give up for good: with many volumes, some would lose
/// their mounts.
#[test]
fn outage_storage_power_cut_under_io_and_outage_of_many_volumes_loses_no_controller() {
    const MORE: usize = 7;
    let mut fleet = Fleet::fresh();
    let mount = |n: usize| {
        let wanted = Wanted::named(&format!("pvc-many-{n}")).size(64 << 20);
        let volume = fleet.create(&wanted.parameter("attach", ["per-volume", "pooled"][n % 2]));
        volume.attach_and_mount("node0");
        volume.id
    };
    let ids: Vec<String> = (0..MORE).map(mount).collect();
    let cases = [
        Case::new("ext4", "", "pooled"),
        Case::new("ext4", "standard", "pooled"),
        Case::new(RAW, "standard", "per-volume"),
    ];
    let used = write_without_syncing(&fleet, &cases);
    let (storage, node) = (fleet.vm("storage0"), fleet.vm("node0"));
    let controllers = || node.ok("ls /sys/class/nvme").unwrap();
    let before = controllers();
    Outage::PowerCut.happen(storage);
    // The machine imports its pool at boot, and here the agent must be there first.
    storage
        .ok("systemctl start zvolt-lab-pool && udevadm settle && zpool export tank")
        .unwrap();
    fleet.start_storage();
    let rules = || storage.ok("ip rule; ip -6 rule").unwrap();
    let held = rules();
    assert!(held.contains("blackhole"), "no portal answers yet: {held}");
    storage.ok("zpool import -f tank").unwrap();
    let volume = |id| TestVolume {
        fleet: &fleet,
        id,
        fs_type: "ext4".into(),
    };
    let volumes: Vec<TestVolume<'_>> = ids.into_iter().map(volume).collect();
    for volume in &volumes {
        node.ok(&format!(
            "timeout 180 sh -c 'echo on > {0}/after && sync {0}/after'",
            volume.target()
        ))
        .unwrap_or_else(|e| panic!("{} does not go on: {e:#}", volume.id));
    }
    assert_eq!(controllers(), before, "the same controllers");
    let rules = rules();
    assert!(!rules.contains("blackhole"), "{rules}");
    check_and_delete(&fleet, used, Outage::PowerCut);
    for volume in &volumes {
        volume.unmount_and_detach("node0");
        volume.delete();
    }
    fleet.assert_clean();
}

/// The network of the storage host is cut for five minutes, which is longer than every default timeout of the NVMe host. Writes
/// wait, and continue afterwards. Every call ends by its deadline, and one that failed succeeds when it is repeated later.
#[test]
#[allow(clippy::disallowed_methods, reason = "an outage takes its time")]
fn rule_10_a_dead_target_hangs_no_call_in_an_outage_network_cut_for_five_minutes() {
    const OUTAGE: Duration = Duration::from_secs(300);
    let fleet = Fleet::fresh();
    let used = create_and_mount(&fleet, "pvc-used");
    let writer = used.start_writer("node0");
    let leaving = create_and_mount(&fleet, "pvc-leaving");
    let sum = leaving.write("node0");
    let coming = fleet.create(&Wanted::named("pvc-coming").per_volume());
    let context = coming.attach("node0").unwrap();
    let (storage, node) = (fleet.vm("storage0"), fleet.vm("node0"));
    node.ok(&format!(
        "echo unwritten > {}/dirty; mkdir -p {}",
        leaving.target(),
        coming.staging()
    ))
    .unwrap();

    storage.cut_network().unwrap();
    let cut_at = Instant::now();
    let bound = Duration::from_secs(8);
    let socket = fleet.nodes["node0"].within(bound);
    let in_time = |call: &str, act: &dyn Fn() -> Result<(), Status>| {
        let begin = Instant::now();
        let outcome = act();
        let took = begin.elapsed();
        assert!(took < bound + Duration::from_secs(3), "{call}: {took:?}");
        outcome
    };
    in_time("unpublish", &|| {
        socket.unpublish(&leaving.id, &leaving.target())
    })
    .expect("a bind mount is unmounted without the target");
    let unstaged = in_time("unstage", &|| {
        socket.unstage(&leaving.id, &leaving.staging())
    });
    assert_refused(unstaged, Code::DeadlineExceeded, &["still waits"]);
    let staged = in_time("stage", &|| {
        socket.stage(&coming.id, &context, &coming.staging(), "ext4")
    });
    let status = staged.expect_err("nobody answers");
    assert!(
        matches!(status.code(), Code::DeadlineExceeded | Code::Unavailable),
        "{status:?}"
    );
    std::thread::sleep(OUTAGE.saturating_sub(cut_at.elapsed()));
    storage.restore_network().unwrap();

    writer.finish_and_check(lab()).unwrap();
    retry_while_busy(|| leaving.unstage("node0"));
    retry_while_busy(|| coming.stage("node0", &context));
    leaving.detach("node0").unwrap();
    leaving.attach_and_mount("node1");
    assert_eq!(leaving.read("node1"), sum);
    let dirty = format!("cat {}/dirty", leaving.target());
    assert_eq!(
        fleet.vm("node1").ok(&dirty).unwrap(),
        "unwritten\n",
        "the remaining data must have been written"
    );
    leaving.unmount_and_detach("node1");
    leaving.delete();
    coming.unstage("node0").unwrap();
    coming.detach("node0").unwrap();
    coming.delete();
    unmount_and_delete(&used);
}

/// The agent is killed, and then the driver of the node. I/O continues, other volumes can be published after the agent's restart,
/// and the volume can be unmounted after the node's.
#[test]
fn outage_agent_killed_under_io_and_outage_node_killed_under_io() {
    let fleet = Fleet::fresh();
    let volume = create_and_mount(&fleet, "pvc-killed");
    let writer = volume.start_writer("node0");
    fleet.storage.kill().unwrap();
    writer.wait_for_progress().unwrap();
    fleet.storage.start().unwrap();
    let other = fleet.create(&Wanted::named("pvc-other"));
    other.attach_and_mount("node1");
    writer.wait_for_progress().unwrap();
    other.unmount_and_detach("node1");
    other.delete();

    fleet.node0.kill().unwrap();
    writer.wait_for_progress().unwrap();
    fleet.node0.start().unwrap();
    writer.finish_and_check(lab()).unwrap();
    unmount_and_delete(&volume);
}

/// udev may leave out some links when many zvols appear at once, as when a pool is imported.
#[test]
fn an_agent_that_starts_exports_a_zvol_that_udev_has_not_linked() {
    let fleet = Fleet::fresh();
    let volumes = ["pvc-linked", "pvc-unlinked"].map(|name| fleet.create(&Wanted::named(name)));
    fleet.storage.stop().unwrap();
    let forget =
        format!("({REMOVE_EXPORTS}); udevadm settle; rm /dev/zvol/tank/csi/block/pvc-unlinked");
    fleet.storage.vm().ok(&forget).unwrap();
    fleet.storage.start().unwrap();
    for volume in &volumes {
        // The node compares the UUID of the filesystem with that of the volume.
        volume.attach_and_mount("node0");
        let explain = format!("zvolt explain {}", volume.id);
        let explained = fleet.storage.vm().ok(&explain).unwrap();
        assert!(explained.contains("of pool tank"), "{explained}");
        volume.unmount_and_detach("node0");
        volume.delete();
    }
    fleet.assert_clean();
}

/// A thin volume outgrows its pool. Writes fail, acknowledged data stays, and the volume works again once the pool has space.
#[test]
fn outage_a_pool_that_runs_full() {
    let fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    storage
        .ok("truncate -s 4G /var/tmp/small.img && zpool create -f small /var/tmp/small.img")
        .unwrap();
    let volume = fleet.create(&Wanted::named("pvc-outgrown").parameter("pool", "small"));
    volume.attach_and_mount("node0");
    let sum = volume.write("node0");
    // Another dataset reserves the space that the thin volume was promised.
    storage
        .ok("zfs create -o mountpoint=none small/taken && zfs set \
             reservation=$(($(zfs get -Hpo value available small) - (48 << 20))) small/taken")
        .unwrap();
    let fill = fleet.vm("node0").run(&format!(
        "dd if=/dev/urandom of={}/fill bs=1M count=160 conv=fsync status=none",
        volume.target()
    ));
    assert_ne!(fill.unwrap().status, 0, "the pool has no room for it");
    let thick = Wanted::named("pvc-refused").parameter("pool", "small");
    assert_refused(
        fleet
            .controller
            .create(&thick.parameter("provisioning", "thick")),
        Code::ResourceExhausted,
        &["small"],
    );
    storage
        .ok("zfs destroy small/taken && zpool sync small")
        .unwrap();
    volume.unmount_and_detach("node0");
    volume.attach_and_mount("node1");
    assert_eq!(volume.read("node1"), sum, "what was acknowledged is there");
    volume.write("node1");
    volume.unmount_and_detach("node1");
    volume.delete();
    storage
        .ok("zpool destroy small; rm /var/tmp/small.img")
        .unwrap();
    fleet.assert_clean();
}

/// Somebody destroys the zvol of a volume that is in use. The volume can still be unmounted and deleted.
#[test]
fn rule_02_outage_a_backend_that_was_destroyed_is_never_created_again() {
    let fleet = Fleet::fresh();
    let volume = fleet.create(&Wanted::named("pvc-destroyed").per_volume());
    volume.attach_and_mount("node0");
    fleet.storage.stop().unwrap();
    let storage = fleet.vm("storage0");
    storage
        .ok("for e in /sys/kernel/config/nvmet/subsystems/*:pvc-destroyed:*/namespaces/*/enable; do echo 0 > $e; done; \
             zfs destroy tank/csi/block/pvc-destroyed")
        .unwrap();
    fleet.storage.start().unwrap();
    volume.assert_takes_no_write("node0");
    volume.unpublish("node0").unwrap();
    volume.unstage("node0").unwrap();
    volume.detach("node0").unwrap();
    assert_refused(
        volume.attach("node1"),
        Code::FailedPrecondition,
        &[
            "tank/csi/block/pvc-destroyed",
            "missing",
            "not created again",
        ],
    );
    let left = storage.ok("zfs list -H -o name -r tank | grep -c pvc-destroyed || true");
    assert_eq!(
        left.unwrap().trim(),
        "0",
        "no empty volume may replace the lost one"
    );
    volume.delete();
    fleet.assert_clean();
}
