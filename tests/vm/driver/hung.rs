//! A pool whose disk hangs must not hold up a healthy pool.

mod backlog;

use std::time::{Duration, Instant};

use tonic::Code;
use zvolt_lab::Running;
use zvolt_lab::orchestrator::Wanted;

use crate::fleet::{Fleet, TestVolume, lab};
use crate::hung_pool::Hung;

const NODES: [&str; 2] = ["node0", "node1"];
/// How long a fence may take on a pool that hangs.
const FENCE_LIMIT: Duration = Duration::from_secs(10);

/// Writes in large pieces, to fill the queues of the node, until `/run/flood-*` is removed. The first error ends it.
fn flood(volume: &TestVolume<'_>, node: &str) -> Running<'static> {
    let (target, flag) = (volume.target(), format!("/run/flood-{}", volume.id));
    volume
        .fleet
        .vm(node)
        .spawn(&format!(
            "touch {flag}; while [ -e {flag} ]; do \
               dd if=/dev/zero of={target}/flood bs=1M count=16 conv=notrunc,fsync status=none || exit 1; \
             done"
        ))
        .unwrap()
}

/// How long the usual calls take on the healthy pool, as the median of three rounds.
fn time_usual_calls(fleet: &Fleet) -> Duration {
    let mut rounds: Vec<Duration> = (0..3)
        .map(|round| {
            let begin = Instant::now();
            let volume = fleet.create(&Wanted::named(&format!("pvc-day-{round}")));
            volume.attach_and_mount("node0");
            volume.write("node0");
            let snapshot = fleet.controller.create_snapshot("snap-day", &volume.id);
            volume.detach("node0").unwrap();
            volume.attach_and_mount("node1");
            volume.unmount_and_detach("node1");
            fleet
                .controller
                .delete_snapshot(&snapshot.unwrap().snapshot_id)
                .unwrap();
            volume.delete();
            let took = begin.elapsed();
            // Node0 still has the mount from before the fence.
            volume.unpublish("node0").unwrap();
            volume.unstage("node0").unwrap();
            took
        })
        .collect();
    rounds.sort();
    rounds[rounds.len() / 2]
}

#[test]
fn fault_a_pool_that_hangs_holds_up_no_other_and_catches_up() {
    let fleet = Fleet::fresh();
    let hung = Hung::make(fleet.vm("storage0"));
    let on = |name: &str, pool: &str, node: &str| -> TestVolume<'_> {
        let wanted = Wanted::named(name).size(256 << 20);
        let volume = fleet.create(&wanted.parameter("pool", pool));
        volume.attach_and_mount(node);
        volume
    };
    let steady = on("pvc-steady", "tank", "node0");
    let stuck: Vec<(TestVolume<'_>, &str)> = (0..4)
        .map(|n| {
            (
                on(&format!("pvc-stuck-{n}"), "hung", NODES[n % 2]),
                NODES[n % 2],
            )
        })
        .collect();
    let steady_writer = steady.start_writer("node0");
    let usual = time_usual_calls(&fleet);
    let writers = stuck.iter().map(|(v, node)| v.start_writer(node));
    let mut writers: Vec<_> = writers.collect();
    let floods: Vec<_> = stuck.iter().map(|(v, node)| flood(v, node)).collect();
    fleet.vm("storage0").ok("sleep 3").unwrap();

    hung.hang();
    fleet.vm("storage0").ok("sleep 3").unwrap();
    let acknowledged = || -> Vec<u64> {
        writers
            .iter()
            .map(|writer| writer.confirmed().unwrap())
            .collect()
    };
    let were = acknowledged();
    fleet.vm("storage0").ok("sleep 3").unwrap();
    assert_eq!(acknowledged(), were, "the disk must not complete writes");
    let (fenced, node) = &stuck[0];
    let begin = Instant::now();
    fenced.detach(node).unwrap();
    assert!(
        begin.elapsed() < FENCE_LIMIT,
        "a fence must not wait for the disk"
    );
    let meanwhile = time_usual_calls(&fleet);
    let ratio = meanwhile.as_secs_f64() / usual.as_secs_f64();
    eprintln!("with a hung pool {meanwhile:?}, without {usual:?}: {ratio:.2} times");
    assert!(ratio < 1.5, "{ratio:.2} times: {meanwhile:?} for {usual:?}");
    steady_writer.wait_for_progress().unwrap();
    // A call that needs the hung pool fails by its deadline, and succeeds once the pool answers.
    let hasty = fleet.controller.within(Duration::from_secs(5));
    let refused = hasty
        .controller_publish(&fenced.id, "node1", "ext4")
        .unwrap_err();
    assert!(
        matches!(
            refused.code(),
            Code::DeadlineExceeded | Code::Unavailable | Code::Aborted
        ),
        "{refused:?}"
    );

    hung.resume();
    for node in NODES {
        fleet.vm(node).ok("rm /run/flood-*").unwrap();
    }
    for (number, flood) in floods.into_iter().enumerate() {
        let status = flood.wait().unwrap().status;
        assert_eq!(
            status == 0,
            number > 0,
            "only the writes of the fenced volume may fail: {number}"
        );
    }
    drop(writers.remove(0));
    for writer in writers {
        writer.finish_and_check(lab()).unwrap();
    }
    fenced.attach("node1").unwrap();
    fenced.detach("node1").unwrap();
    steady_writer.finish_and_check(lab()).unwrap();
    for (volume, node) in &stuck {
        volume.unmount_and_detach(node);
        volume.delete();
    }
    steady.unmount_and_detach("node0");
    steady.delete();
    hung.undo();
    fleet.assert_clean();
}

/// The work that follows each fence waits for the pool, and only eight volumes of a pool are reconciled at a time.
#[test]
fn fault_idle_volumes_of_a_hung_pool_are_fenced_and_hold_up_no_other_pool() {
    let fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    let hung = Hung::make(storage);
    let volumes = Vec::from_iter((0..10).map(|n| {
        let wanted = Wanted::named(&format!("pvc-idle-{n}")).size(64 << 20);
        let volume = fleet.create(&wanted.parameter("pool", "hung"));
        volume.attach_and_mount("node0");
        volume
    }));
    fleet.vm("node0").ok("sync").unwrap();
    storage.ok("zpool sync").unwrap();

    hung.hang();
    let write = storage.spawn("zfs set test:written=yes hung").unwrap();
    storage.ok("sleep 3").unwrap();
    for volume in &volumes {
        let begin = Instant::now();
        volume.detach("node0").unwrap();
        assert!(begin.elapsed() < FENCE_LIMIT, "{}", volume.id);
    }
    // The deletion of any zvol waits for the last close of any other, and then no zvol can be created.
    for id in ["pvc-other", "pvc-next"] {
        let other = fleet.create(&Wanted::named(id));
        other.attach_and_mount("node1");
        other.unmount_and_detach("node1");
        other.delete();
    }

    hung.resume();
    write.wait().unwrap();
    for volume in &volumes {
        volume.unmount_and_detach("node0");
        volume.delete();
    }
    hung.undo();
    fleet.assert_clean();
}
