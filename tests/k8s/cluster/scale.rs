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

/// What a process uses, by /proc.
#[derive(Debug)]
struct Usage {
    /// Bytes of resident memory.
    resident: u64,
    /// Clock ticks of CPU time, see proc_pid_stat(5).
    ticks: u64,
}

impl Usage {
    fn parse(status: &str, stat: &str) -> Self {
        let kib = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let kib: u64 = kib.unwrap().trim().trim_end_matches(" kB").parse().unwrap();
        // The process name, which may contain anything, ends with the last parenthesis. The third field follows it.
        let (_, fields) = stat.rsplit_once(") ").unwrap();
        let fields: Vec<&str> = fields.split(' ').collect();
        let number = |at: usize| fields[at - 3].parse::<u64>().unwrap();
        Self {
            resident: kib * 1024,
            ticks: number(14) + number(15),
        }
    }

    fn of_local(pid: u32) -> Self {
        let read = |file: &str| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap();
        Self::parse(&read("status"), &read("stat"))
    }

    fn of_driver_on(vm: &Vm) -> Self {
        let read = |file: &str| {
            vm.ok(&format!("cat /proc/$(pgrep -x zvolt)/{file}"))
                .unwrap()
        };
        Self::parse(&read("status"), &read("stat"))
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
    let ticks = || Usage::of_driver_on(cluster.agent.vm()).ticks;
    Wait::seconds(300).until("the agent has searched its pool", || {
        let before = ticks();
        thread::sleep(Duration::from_secs(5));
        accept(ticks() - before, |spent| *spent < 10)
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
        let ticks = after.ticks - before.ticks;
        print_uncaptured(&format!(
            "{name}: {} MiB resident, {ticks} ticks of CPU in an idle minute",
            after.resident / MIB
        ));
        assert!(after.resident < MEMORY_LIMIT, "{name}: {after:?}");
        assert!(
            ticks < 10,
            "{ticks} ticks in a minute; 60 are a hundredth of a CPU at 100 Hz"
        );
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
