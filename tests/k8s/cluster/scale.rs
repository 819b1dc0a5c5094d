//! Many volumes in the API: how long controller and agent take to start, what they use while idle, and what one more publish
//! costs. The figures go to standard error.

use std::collections::HashMap;
use std::fs;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use zvolt_lab::Vm;
use zvolt_lab::fleet::scrub;
use zvolt_lab::orchestrator::{Csi, Wanted};
use zvolt_lab::snapshots::ContentSource;
use zvolt_lab::wait::{Wait, accept};
use zvolt_proto::csi;

use super::fixture::{Cluster, Controller, agent_on, install_kubeconfig};
use super::life::{
    api_requests, is_write, requests_around_a_publish, wait_until_writes_are_reported,
};
use crate::plane::plane;
use crate::print_uncaptured;

const MANY: usize = 1000;
/// Calls that run at the same time.
const PARALLEL_CALLS: usize = 8;
const MIB: u64 = 1 << 20;
/// The limit of resident memory for a process with [`MANY`] volumes.
const MEMORY_LIMIT: u64 = 64 * MIB;
const MINUTE: Duration = Duration::from_secs(60);
/// For how many minutes idle processes are observed. The quietest one counts, because others have a check of the pool or a busy host.
const IDLE_MINUTES: usize = 6;
/// The limit of CPU time for the controller's idle minute.
const CONTROLLER_CPU_LIMIT: Duration = Duration::from_millis(100);
/// The limit for the agent, as a multiple of what one without volumes needs. An emulated CPU has no steady speed.
const AGENT_CPU_FACTOR: f64 = 1.3;
/// The limit for what both agents have in common: their Lease, and the pings of their watches and nodes.
const AGENT_WAKE_UPS: u64 = 100;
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

/// The number in this field of a file `status` in /proc.
fn field(status: &str, name: &str) -> u64 {
    let value = status.lines().find_map(|line| line.strip_prefix(name));
    let number = value.unwrap().trim().trim_end_matches(" kB");
    number.parse().unwrap()
}

/// What a process has used so far.
struct Usage {
    /// Bytes of resident memory.
    resident: u64,
    cpu: Duration,
    /// By the ID of the thread.
    wake_ups: HashMap<u64, u64>,
}

impl Usage {
    /// `threads` is the file `status` of each thread, one after the other.
    fn new(threads: &str, cpu: Duration) -> Self {
        let of_thread = |status| {
            (
                field(status, "Pid:"),
                field(status, "voluntary_ctxt_switches:"),
            )
        };
        Self {
            resident: field(threads, "VmRSS:") * 1024,
            cpu,
            wake_ups: threads.split("Name:").skip(1).map(of_thread).collect(),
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

    /// Reads the process's CPU clock with clock_gettime(2), because the ticks in /proc are too coarse for a ratio.
    fn of_driver_on(vm: &Vm) -> Self {
        let clock = r#"syscall(228, -8 * $ARGV[0] - 6, $t = "\0" x 16) and die $!; printf "%d.%09d\n", unpack "q2", $t"#;
        // A thread can end before it is read.
        let script = format!(
            "pid=$(pgrep -x zvolt) && perl -e '{clock}' $pid && {{ cat /proc/$pid/task/*/status; true; }}"
        );
        let said = vm.ok(&script).unwrap();
        let (seconds, threads) = said.split_once('\n').unwrap();
        Self::new(threads, Duration::from_secs_f64(seconds.parse().unwrap()))
    }

    fn wake_ups_since(&self, earlier: &Self) -> u64 {
        let of_thread = |(id, count): (&u64, &u64)| count - earlier.wake_ups.get(id).unwrap_or(&0);
        self.wake_ups.iter().map(of_thread).sum()
    }
}

/// What a process uses in its quietest minute, and the most memory that it had.
#[derive(Debug)]
struct Idle {
    resident: u64,
    cpu: Duration,
    wake_ups: u64,
}

impl Idle {
    fn of(name: &str, each_minute: &[&Usage]) -> Self {
        let minutes = || each_minute.windows(2);
        let idle = Self {
            resident: minutes().map(|m| m[1].resident).max().unwrap(),
            cpu: minutes().map(|m| m[1].cpu - m[0].cpu).min().unwrap(),
            wake_ups: minutes().map(|m| m[1].wake_ups_since(m[0])).min().unwrap(),
        };
        print_uncaptured(&format!(
            "{name}: {} MiB resident, {:.0?} of CPU in an idle minute",
            idle.resident / MIB,
            idle.cpu
        ));
        idle
    }
}

/// Counts of the driver's requests so far.
struct Requests {
    begun_watches: usize,
    ended_watches: usize,
    /// Without the one that asks, before a watch, whether the server can select its objects.
    others: usize,
}

impl Requests {
    fn of(cluster: &Cluster) -> Self {
        let all = api_requests(cluster).into_iter();
        let (watches, others): (Vec<_>, Vec<_>) = all.partition(|r| r["verb"] == "watch");
        let at = |stage: &str| watches.iter().filter(|r| r["stage"] == stage).count();
        let uris = others.iter().filter_map(|r| r["requestURI"].as_str());
        Self {
            begun_watches: at("ResponseStarted"),
            ended_watches: at("ResponseComplete"),
            others: uris.filter(|uri| !uri.contains("name%3Dnone")).count(),
        }
    }
}

/// Observes the controller and the agent beside an agent on `empty_host` that has no volumes.
fn assert_idle(cluster: &Cluster, controller: &Controller, empty_host: &Vm) {
    // After its start, the agent reads each dataset once to find the trash, and checks the pools that were just written to.
    wait_until_writes_are_reported(cluster);
    let cpu = || Usage::of_driver_on(cluster.agent.vm()).cpu;
    Wait::seconds(300).until("the agent has searched its pool", || {
        let before = cpu();
        thread::sleep(Duration::from_secs(5));
        accept(cpu() - before, |spent| *spent < Duration::from_millis(100))
    });

    let measure = || {
        [
            Usage::of_local(controller.pid()),
            Usage::of_driver_on(cluster.agent.vm()),
            Usage::of_driver_on(empty_host),
        ]
    };
    let before = Requests::of(cluster);
    let mut readings = vec![measure()];
    for _ in 0..IDLE_MINUTES {
        thread::sleep(MINUTE);
        readings.push(measure());
    }
    let idle =
        |at: usize, name| Idle::of(name, &Vec::from_iter(readings.iter().map(|all| &all[at])));
    let (controller, agent, empty) = (
        idle(0, "controller"),
        idle(1, "agent"),
        idle(2, "agent without volumes"),
    );
    print_uncaptured(&format!(
        "the agents wake up {} and {} times a minute",
        agent.wake_ups, empty.wake_ups
    ));
    let after = Requests::of(cluster);
    assert_eq!(
        after.others, before.others,
        "idle processes must send no requests"
    );
    // A watch ends after half an hour, so each one may be renewed once.
    let open = before.begun_watches - before.ended_watches;
    let renewed = after.begun_watches - before.begun_watches;
    assert!(open > 0 && renewed <= open, "{renewed} of {open} watches");
    assert!(controller.resident < MEMORY_LIMIT, "{controller:?}");
    assert!(controller.cpu < CONTROLLER_CPU_LIMIT, "{controller:?}");
    assert!(agent.resident < MEMORY_LIMIT, "{agent:?}");
    assert!(
        agent.cpu < empty.cpu.mul_f64(AGENT_CPU_FACTOR),
        "{agent:?} against {empty:?}"
    );
    assert!(agent.wake_ups < AGENT_WAKE_UPS, "{agent:?}");
}

#[test]
fn a_thousand_volumes_cost_no_requests_and_little_memory() {
    let cluster = Cluster::fresh();
    let csi = &cluster.controller.csi;
    let source = cluster.create("pvc-source");
    let snapshot = csi.create_snapshot("many", &source.id).unwrap().snapshot_id;
    // It gets no volume, because the others are made where their snapshot is.
    let empty_host = cluster.vm("storage1");
    empty_host.reverse_forward(plane().port()).unwrap();
    install_kubeconfig(empty_host, &cluster.release);
    agent_on("storage1").start().unwrap();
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

    assert_idle(&cluster, &controller, empty_host);
    scrub(empty_host).unwrap();

    let volume = cluster.volume(&volume_name(7));
    let requests = requests_around_a_publish(&cluster, || {
        let begin = Instant::now();
        volume.attach("node0").unwrap();
        print_uncaptured(&format!("one more is published in {:.1?}", begin.elapsed()));
    });
    let [before, after] = requests.map(|all| all.iter().filter(|e| is_write(e)).count());
    assert_eq!(
        after - before,
        2,
        "one write of the controller, and one of the agent"
    );
    volume.detach("node0");

    for_all(|n| controller.csi.delete(&volume_name(n)).unwrap());
    controller.csi.delete_snapshot(&snapshot).unwrap();
    source.delete();
    cluster.assert_clean();
}
