//! Rule 17: the requests for a hung or slow pool wait on the nodes, and not in the target.

#![allow(clippy::disallowed_methods, reason = "the tests poll the machines")]

use std::io::Write as _;
use std::time::{Duration, Instant};

use zvolt_bench::job::RAW;
use zvolt_lab::orchestrator::Wanted;
use zvolt_lab::{Running, Vm};

use crate::fleet::{Fleet, TestVolume};
use crate::hung_pool::{Hung, shorten_timeouts};
use crate::metrics::{ADDRESS, scrape};
use crate::waiting::{PATIENCE, PATIENTLY, assert_goes_on, in_use};

/// A shell expression for the number of namespaces that are held back.
const HELD_BACK: &str =
    "$(cat /sys/kernel/config/nvmet/subsystems/*/namespaces/*/ana_grpid | grep -cx 125)";

fn on_hung_pool(name: &str) -> Wanted {
    Wanted::named(name)
        .size(128 << 20)
        .parameter("pool", "hung")
}

/// Keeps 120 writes in flight on node1, until [`end_load`].
fn start_load(volume: &TestVolume<'_>) -> Running<'static> {
    volume.attach_and_mount("node1");
    let command = format!(
        "fio --name=load --filename={} --ioengine=libaio --direct=1 --rw=randwrite --bs=16k --iodepth=120 --time_based --runtime=1h \
           --thread --minimal & echo $! > /run/load.pid; wait",
        volume.target()
    );
    volume.fleet.vm("node1").spawn(&command).unwrap()
}

fn end_load(volume: &TestVolume<'_>, mut load: Running<'_>) {
    assert!(!load.is_done().unwrap(), "a write has failed");
    volume
        .fleet
        .vm("node1")
        .ok("kill $(cat /run/load.pid)")
        .unwrap();
    load.wait().unwrap();
    volume.unmount_and_detach("node1");
    volume.delete();
}

/// A shell expression for a field of the counters of a volume's zvol: 5 for the finished writes, 9 for the requests in flight.
fn counter(volume: &TestVolume<'_>, field: u32) -> String {
    let zvol = format!(
        "$(basename $(readlink /dev/zvol/hung/csi/block/{}))",
        volume.id
    );
    format!("$(awk '{{print ${field}}}' /sys/block/{zvol}/stat)")
}

fn number(vm: &Vm, expression: &str) -> u64 {
    vm.ok(&format!("echo {expression}"))
        .unwrap()
        .trim()
        .parse()
        .unwrap()
}

#[test]
fn slow_a_pool_that_hangs_for_ten_minutes_costs_no_more_than_after_one() {
    let fleet = Fleet::fresh();
    let host = fleet.vm("storage0");
    let hung = Hung::make(host);
    let (steady, mut steady_writer) = in_use(&fleet, &Wanted::named("pvc-steady"));
    let (stuck, stuck_writer) = in_use(&fleet, &on_hung_pool("pvc-stuck"));
    let loaded = fleet.create(&on_hung_pool("pvc-loaded").fs(RAW));
    let load = start_load(&loaded);
    PATIENTLY.until_ok(host, &format!("[ {} -gt 500 ]", counter(&loaded, 5)));
    host.ok(&format!(
        "for _ in {{1..20}}; do [ {HELD_BACK} = 0 ] || exit 1; sleep 1; done"
    ))
    .expect("a pool that is only busy is not held back");

    shorten_timeouts(fleet.vm("node1"));
    hung.hang();
    let end = Instant::now() + Duration::from_secs(600);
    let mut most = 0;
    while Instant::now() < end {
        std::thread::sleep(Duration::from_secs(15));
        most = most.max(number(host, &counter(&loaded, 9)));
        assert!(most <= 240, "the target holds {most} writes");
        assert!(steady_writer.advance(PATIENCE).unwrap());
    }
    // `eprintln!` would show nothing if the test passes.
    let mut uncaptured = std::io::stderr();
    writeln!(uncaptured, "the target has held at most {most} writes").unwrap();
    assert!(most >= 100, "the load has not reached the target");
    assert_eq!(number(host, HELD_BACK), 2);

    let goal = number(host, &counter(&loaded, 5)) + 500;
    hung.resume();
    PATIENTLY.until_ok(host, &format!("[ {} -gt {goal} ]", counter(&loaded, 5)));
    end_load(&loaded, load);
    assert_goes_on(&stuck, stuck_writer);
    assert_goes_on(&steady, steady_writer);
    hung.undo();
    fleet.assert_clean();
}

#[test]
fn slow_held_back_volumes_can_be_fenced_and_outlast_their_agent() {
    let fleet = Fleet::fresh();
    let host = fleet.vm("storage0");
    let hung = Hung::make(host);
    let (stuck, writer) = in_use(&fleet, &on_hung_pool("pvc-stuck"));
    let fenced = fleet.create(&on_hung_pool("pvc-fenced"));
    fenced.attach_and_mount("node1");
    host.ok("zpool sync hung").unwrap();
    hung.hang();
    // The second volume is idle, and is held back with its pool.
    PATIENTLY.until_ok(host, &format!("[ {HELD_BACK} = 2 ]"));
    fenced.detach("node1").unwrap();
    assert_eq!(number(host, HELD_BACK), 1);

    // The agent cannot end while one of its threads waits for the pool.
    host.ok("systemctl kill --signal=KILL zvolt").unwrap();
    hung.resume();
    fleet.storage.wait_dead().unwrap();
    assert_eq!(number(host, HELD_BACK), 1);
    fleet
        .storage
        .start_with(&[("ZVOLT_METRICS", ADDRESS)])
        .unwrap();
    assert_goes_on(&stuck, writer);
    fenced.assert_takes_no_write("node1");
    fenced.unmount_and_detach("node1");
    fenced.delete();

    // A write-back volume takes its writes into memory. Only its flush hangs, which no counter shows. The NFS server hangs too.
    let cached = fleet.create(
        &on_hung_pool("pvc-cached")
            .fs(RAW)
            .parameter("sync", "standard"),
    );
    let share = fleet.create(&crate::shares::wanted("pvc-share").parameter("pool", "hung"));
    for volume in [&cached, &share] {
        volume.attach_and_mount("node0");
    }
    let write = format!(
        "for n in {{1..12}}; do dd if=/dev/urandom of={}/$n count=1 conv=fsync,notrunc & done; \
         dd if=/dev/urandom of={} bs=128k count=1 oflag=direct conv=fsync && wait",
        share.target(),
        cached.target()
    );
    fleet.vm("node0").ok(&write).unwrap();
    hung.hang();
    let writing = fleet.vm("node0").spawn(&write).unwrap();
    PATIENTLY.until_ok(host, &format!("[ {HELD_BACK} = 1 ]"));
    assert_eq!(number(host, &counter(&cached, 9)), 0);
    for _ in 0..2 {
        scrape(host);
        host.ok("sleep 6").unwrap();
    }
    let metrics = scrape(host);
    // The flush that has found the hang must not keep the agent alive.
    let ended = host.ok(
        "pid=$(systemctl show --value -p MainPID zvolt); kill -9 $pid; \
         for _ in {1..30}; do [ -e /proc/$pid ] || exit 0; sleep 1; done; tail /proc/$pid/task/*/{comm,stack}; false",
    );
    hung.resume();
    fleet.storage.wait_dead().unwrap();
    fleet.storage.start().unwrap();
    assert_eq!(writing.wait().unwrap().status, 0);
    for volume in [&cached, &share] {
        volume.unmount_and_detach("node0");
        volume.delete();
    }
    hung.undo();
    ended.unwrap();
    assert!(metrics.contains("zvolt_pool_held_back_volumes{pool=\"hung\"} 1"));
    assert!(metrics.contains("zvolt_nfs_threads_blocked 1") || !crate::has_linux(host, [6, 7]));
    fleet.assert_clean();
    fleet.storage.stop().unwrap();
}

/// Makes the pool `hung` write one block at a time, each in three seconds, until this is dropped.
struct Slow(&'static Vm);

impl Slow {
    const SETTINGS: &str =
        "zfs_vdev_max_active zfs_vdev_aggregation_limit zfs_vdev_aggregation_limit_non_rotating";

    fn begin(host: &'static Vm) -> Self {
        let slow = Self(host);
        let script = format!(
            "cd /sys/module/zfs/parameters && cp {0} /run && echo 1 | tee {0} && {1}",
            Self::SETTINGS,
            Self::replace_table("delay $disk 0 0 $disk 0 3000 $disk 0 0")
        );
        host.ok(&script).unwrap();
        slow
    }

    fn replace_table(target: &str) -> String {
        format!(
            "dmsetup table hung | {{ read -r _ size _ disk _; dmsetup load hung --table \"0 $size {target}\"; }} && \
             dmsetup resume --nolockfs hung"
        )
    }
}

impl Drop for Slow {
    fn drop(&mut self) {
        drop(self.0.run(&format!(
            "for name in {}; do cat /run/$name > /sys/module/zfs/parameters/$name; done; {}",
            Self::SETTINGS,
            Self::replace_table("linear $disk 0")
        )));
    }
}

/// The writes in flight need longer than the 30 s after which Linux would send them again.
#[test]
fn slow_a_pool_that_is_too_slow_for_its_queue_gets_no_write_twice_at_a_time() {
    let fleet = Fleet::fresh();
    let host = fleet.vm("storage0");
    let hung = Hung::make(host);
    let volume = fleet.create(&on_hung_pool("pvc-slow").fs(RAW));
    volume.attach_and_mount("node1");
    let fio = |options: &str| {
        let target = volume.target();
        format!(
            "fio --name=slow --filename={target} --ioengine=libaio --direct=1 --rw=write --bs=16k --iodepth=120 --size=3m --thread {options}"
        )
    };
    // The first write of a zvol waits for a whole transaction group.
    fleet.vm("node1").ok(&fio("")).unwrap();
    host.ok("zpool sync hung").unwrap();
    let node = fleet.vm("node1");
    // Lets the pool be slow until the load ends, or for so many seconds. Returns whether it has ended.
    let load_for = |seconds| {
        let slow = Slow::begin(host);
        node.ok("dmesg --clear").unwrap();
        let verified = fio("--verify=crc32c --verify_state_save=0 --randrepeat=0");
        let mut load = node.spawn(&verified).unwrap();
        let end = Instant::now() + Duration::from_secs(seconds);
        let mut was_held_back = false;
        while !load.is_done().unwrap() && Instant::now() < end {
            let in_flight = number(host, &counter(&volume, 9));
            assert!(in_flight <= 120, "the target holds {in_flight} writes");
            was_held_back |= number(host, HELD_BACK) == 1;
            std::thread::sleep(Duration::from_secs(3));
        }
        let has_ended = load.is_done().unwrap();
        drop(slow);
        assert_eq!(load.wait().unwrap().status, 0);
        assert!(was_held_back, "the pool was not slow enough");
        has_ended
    };
    let timeouts = || number(node, "$(dmesg | grep -c 'nvme.* timeout')");
    assert!(load_for(300), "the pool does not catch up");
    assert_eq!(timeouts(), 0);
    shorten_timeouts(node);
    load_for(100);
    assert!(timeouts() > 0, "no write was sent again");
    volume.unmount_and_detach("node1");
    volume.delete();
    hung.undo();
    fleet.assert_clean();
}
