//! Volumes that nodes reach by both portals of their storage host.

use zvolt_lab::Vm;
use zvolt_lab::fleet::Member;
use zvolt_lab::orchestrator::Wanted;

use crate::fleet::{Fleet, TestVolume, lab};

/// Waits until the subsystem of a volume on node0 has so many live paths.
fn await_paths(node: &Vm, volume: &TestVolume<'_>, count: usize) {
    let script = format!(
        "device=$(findmnt -no SOURCE {0} || readlink -f {0}); device=${{device#/dev/}}; \
         subsystem=/sys/block/$device/device; \
         for i in $(seq 600); do [ $(cat $subsystem/nvme*/state | grep -c live) = {count} ] && exec cat $subsystem/iopolicy; sleep 0.1; done; \
         grep . $subsystem/nvme*/{{state,address}}; exit 1",
        volume.target()
    );
    let policy = node.ok(&script).unwrap();
    assert!(count < 2 || policy.trim() == "round-robin", "{policy}");
}

/// The number of requests that each path of node0 has carried, sorted.
fn requests(node: &Vm) -> Vec<u64> {
    let read =
        node.ok("cat /sys/class/nvme/nvme*/nvme*c*n*/stat | awk '{print $1 + $5}' | sort -n");
    let read = read.unwrap();
    read.lines().map(|line| line.parse().unwrap()).collect()
}

#[test]
fn outage_one_portal_of_two_is_cut_under_io_and_both_are_used() {
    let fleet = Fleet::fresh().with_storage(Member::storage(lab()).with_multipath());
    let node = fleet.vm("node0");
    let (cut, restore) = (
        "ip route add blackhole 10.77.0.10",
        "ip route del blackhole 10.77.0.10",
    );
    let pooled = fleet.create(&Wanted::named("pvc-paths").size(64 << 20));
    let alone = fleet.create(&Wanted::named("pvc-alone").size(64 << 20).per_volume());
    for volume in [&pooled, &alone] {
        volume.attach_and_mount("node0");
        await_paths(node, volume, 2);
    }
    let writers = [&pooled, &alone].map(|volume| volume.start_writer("node0"));
    assert!(
        requests(node).iter().all(|n| *n > 0),
        "both paths are used: {:?}",
        requests(node)
    );

    node.ok(cut).unwrap();
    for writer in &writers {
        writer.wait_for_progress().unwrap();
    }
    // The first portal does not answer, but the second one does.
    let late = fleet.create(&Wanted::named("pvc-late").size(64 << 20).per_volume());
    late.attach_and_mount("node0");
    let late_writer = late.start_writer("node0");
    node.ok(restore).unwrap();
    for volume in [&pooled, &alone, &late] {
        await_paths(node, volume, 2);
    }
    let before = requests(node);
    for writer in writers.into_iter().chain([late_writer]) {
        writer.finish_and_check(lab()).unwrap();
    }
    let after = requests(node);
    assert!(
        before.iter().zip(&after).all(|(old, new)| old < new),
        "{before:?} {after:?}"
    );
    for volume in [&pooled, &alone, &late] {
        volume.unmount_and_detach("node0");
        volume.delete();
    }
    fleet.assert_clean();
}
