//! Many volumes in the API: how long controller and agent take to start, what they use while idle, and what one more publish
//! costs. The figures go to standard error.

use std::fs;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use zvolt_lab::Vm;
use zvolt_lab::orchestrator::{Csi, Wanted};
use zvolt_lab::snapshots::ContentSource;
use zvolt_lab::wait::{Wait, accept};
use zvolt_proto::csi;

use super::fixture::{Cluster, Controller};
use super::life::{api_requests, is_write};
use crate::print_uncaptured;

const MANY: usize = 1000;
/// Calls that run at the same time.
const PARALLEL_CALLS: usize = 8;
const MIB: u64 = 1 << 20;
/// The limit of resident memory for a process with [`MANY`] volumes.
const MEMORY_LIMIT: u64 = 64 * MIB;
/// How long idle processes are observed.
const IDLE: Duration = Duration::from_secs(60);
/// The limit of CPU time in that minute.
const CPU_LIMIT: Duration = Duration::from_millis(100);
/// The unit of times in /proc, see proc_pid_stat(5).
const TICK: Duration = Duration::from_millis(10);

/// Calls `act` with each number below [`MANY`], [`PARALLEL_CALLS`] at a time.
fn for_all(act: impl Fn(usize) + Sync) {
    let next = AtomicUsize::new(0);
    thread::scope(|scope| {
        for _ in 0..PARALLEL_CALLS {
            scope.spawn(|| {
                loop {
                    match next.fetch_add(1, Ordering::Relaxed) {
                        n if n < MANY => act(n),
                        _ => return,
                    }
                }
            });
        }
    });
}

fn volume_name(n: usize) -> String {
    format!("pvc-many-{n}")
}

/// Counts the volumes that ListVolumes returns, in pages of 300.
fn count_listed(csi: &Csi) -> usize {
    let (mut count, mut token) = (0, String::new());
    loop {
        let request = csi::ListVolumesRequest {
            max_entries: 300,
            starting_token: token,
        };
        let mut client = csi.controller();
        let page = csi.call(client.list_volumes(csi.request(request))).unwrap();
        count += page.entries.len();
        token = page.next_token;
        if token.is_empty() {
            return count;
        }
    }
}

/// What a process uses.
#[derive(Debug)]
struct Usage {
    /// Bytes of resident memory.
    resident: u64,
    cpu: Duration,
}

impl Usage {
    fn new(status: &str, cpu: Duration) -> Self {
        let kib = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let kib: u64 = kib.unwrap().trim().trim_end_matches(" kB").parse().unwrap();
        Self {
            resident: kib * 1024,
            cpu,
        }
    }

    fn of_local(pid: u32) -> Self {
        let read = |file: &str| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap();
        let stat = read("stat");
        // The process name, which may contain anything, ends with the last parenthesis. The third field follows it.
        let (_, fields) = stat.rsplit_once(") ").unwrap();
        let fields: Vec<&str> = fields.split(' ').collect();
        let ticks = |at: usize| fields[at - 3].parse::<u32>().unwrap();
        Self::new(&read("status"), TICK * (ticks(14) + ticks(15)))
    }

    /// Reads the process's CPU clock with clock_gettime(2). The two rounded numbers in /proc could be off by a fifth of [`CPU_LIMIT`].
    fn of_driver_on(vm: &Vm) -> Self {
        let clock = r#"syscall(228, -8 * $ARGV[0] - 6, $t = "\0" x 16) and die $!; printf "%d.%09d", unpack "q2", $t"#;
        let seconds = vm
            .ok(&format!("perl -e '{clock}' $(pgrep -x zvolt)"))
            .unwrap();
        let status = vm.ok("cat /proc/$(pgrep -x zvolt)/status").unwrap();
        Self::new(
            &status,
            Duration::from_secs_f64(seconds.trim().parse().unwrap()),
        )
    }
}

#[test]
fn a_thousand_volumes_cost_no_requests_and_little_memory() {
    let cluster = Cluster::fresh();
    let csi = &cluster.controller.csi;
    let source = cluster.create("pvc-source");
    let snapshot = csi.create_snapshot("many", &source.id).unwrap().snapshot_id;
    let begin = Instant::now();
    for_all(|n| {
        csi.create_from(
            &Wanted::named(&volume_name(n)),
            ContentSource::Snapshot(&snapshot),
        )
        .unwrap();
    });
    print_uncaptured(&format!(
        "{MANY} volumes created in {:.1?}",
        begin.elapsed()
    ));

    let begin = Instant::now();
    let controller = Controller::start(&cluster.release);
    assert_eq!(count_listed(&controller.csi), MANY + 1);
    print_uncaptured(&format!(
        "a controller starts and lists them in {:.1?}",
        begin.elapsed()
    ));
    cluster.agent.stop().unwrap();
    let begin = Instant::now();
    cluster.agent.start().unwrap();
    print_uncaptured(&format!(
        "an agent starts and is ready in {:.1?}",
        begin.elapsed()
    ));

    // After its start, the agent reads each dataset once to find the trash, and checks the pools that were just written to.
    thread::sleep(IDLE);
    let cpu = || Usage::of_driver_on(cluster.agent.vm()).cpu;
    Wait::seconds(300).until("the agent has searched its pool", || {
        let before = cpu();
        thread::sleep(Duration::from_secs(5));
        accept(cpu() - before, |spent| *spent < CPU_LIMIT)
    });
    // An idle pool is reported more and more rarely, in the end every eight minutes. The minute begins just after a report.
    let zfs_time = || {
        let command =
            "cat $(grep -lx libzfs /proc/$(pgrep -x zvolt)/task/*/comm | sed s/comm$/schedstat/)";
        cluster.agent.vm().ok(command).unwrap()
    };
    let earlier = zfs_time();
    Wait::seconds(500).until("the agent has reported its pool", || zfs_time() != earlier);
    thread::sleep(Duration::from_secs(5));
    let measure = || {
        (
            Usage::of_local(controller.pid()),
            Usage::of_driver_on(cluster.agent.vm()),
        )
    };
    let (requests, before) = (api_requests(&cluster).len(), measure());
    thread::sleep(IDLE);
    let after = measure();
    assert_eq!(
        api_requests(&cluster).len(),
        requests,
        "idle processes must send no requests"
    );
    let usage = [
        ("controller", &before.0, &after.0),
        ("agent", &before.1, &after.1),
    ];
    for (name, before, after) in usage {
        let cpu = after.cpu - before.cpu;
        print_uncaptured(&format!(
            "{name}: {} MiB resident, {cpu:.0?} of CPU in an idle minute",
            after.resident / MIB
        ));
        assert!(after.resident < MEMORY_LIMIT, "{name}: {after:?}");
        assert!(cpu < CPU_LIMIT, "{name}: {cpu:?}");
    }

    let volume = cluster.volume(&volume_name(7));
    let before: usize = api_requests(&cluster)
        .iter()
        .filter(|e| is_write(e))
        .count();
    let begin = Instant::now();
    volume.attach("node0").unwrap();
    print_uncaptured(&format!("one more is published in {:.1?}", begin.elapsed()));
    thread::sleep(Duration::from_secs(3));
    let writes = api_requests(&cluster)
        .iter()
        .filter(|e| is_write(e))
        .count()
        - before;
    assert_eq!(
        writes, 2,
        "one write of the controller, and one of the agent"
    );
    volume.detach("node0");

    for_all(|n| controller.csi.delete(&volume_name(n)).unwrap());
    controller.csi.delete_snapshot(&snapshot).unwrap();
    source.delete();
    cluster.assert_clean();
}
