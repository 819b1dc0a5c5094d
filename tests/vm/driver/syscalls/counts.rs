//! Guards against regressions: how many system calls and store writes each operation needs.
//!
//! Times vary too much on emulated machines for a tight limit. These counts do not depend on the machine's speed.

use std::io::{self, Write};

use zvolt_lab::Vm;
use zvolt_lab::fleet::{STORE, disconnect_pooled};
use zvolt_lab::orchestrator::Wanted;

use super::{TRACE, trace_driver};
use crate::fleet::{Fleet, TestVolume};
use crate::shares;

/// An operation may need this many times today's system calls, and no additional store write.
const GUARD: f64 = 1.25;

/// Today's counts: the operation, its system calls, and its store writes. The test prints this table as it has measured it.
const TODAY: [(&str, u32, u32); 10] = [
    ("create a volume with ext4", 442, 3),
    ("controller publish", 260, 2),
    ("stage and publish, over an existing connection", 265, 0),
    ("unpublish and unstage", 176, 0),
    ("controller unpublish", 310, 2),
    ("stage and publish, with a connect", 419, 0),
    ("stage and publish a local zvol", 122, 0),
    ("stage and publish over NFS", 90, 0),
    ("delete a volume", 187, 1),
    ("start the agent, and export eight volumes", 4874, 0),
];

/// Waits for events, and calls of the memory allocator. Their number depends on how the threads are scheduled. Reading the clock is a
/// system call only if the kernel has given up the TSC, as it can when it boots on a busy host.
const NOT_COUNTED: [&str; 12] = [
    "clock_gettime",
    "gettimeofday",
    "futex",
    "epoll_wait",
    "ppoll",
    "sched_yield",
    "restart_syscall",
    "mmap",
    "munmap",
    "mprotect",
    "madvise",
    "brk",
];

/// The arguments of calls that timers make. They would count how long a trace takes.
const BY_A_TIMER: [&str; 3] = [
    // The agent reads these files every four seconds, to notice a pool that hangs.
    "/proc/diskstats",
    "/proc/spl/kstat/zfs/tank/txgs",
    // The header of a TLS record of 34 bytes, which is the size of a keep-alive ping of HTTP/2 and of its answer.
    r#""\27\3\3\0\""#,
];

/// Removes the exports of the storage host, as a reboot does.
const REMOVE_EXPORTS: &str = "cd /sys/kernel/config/nvmet && rm -f ports/*/subsystems/* subsystems/*/allowed_hosts/* && \
     rmdir subsystems/*/namespaces/* subsystems/* hosts/*";

#[test]
fn no_operation_needs_a_quarter_more_system_calls_than_today() {
    let mut exceeded: Vec<_> = TODAY.iter().map(|(name, ..)| *name).collect();
    // The agent looks at its pools 30 s after the creation. Other pauses make that fall into another operation, while a regression shows
    // in every attempt.
    for pause_seconds in [2, 5, 8] {
        let traces = trace_all(pause_seconds, &exceeded);
        for (trace, (name, calls_today, writes_today)) in traces.iter().zip(TODAY) {
            let (calls, writes) = count(trace);
            // `eprintln!` would show nothing if the test passes.
            writeln!(io::stderr(), "({name:?}, {calls}, {writes}),").unwrap();
            assert!(calls > 0, "{name}: nothing was traced");
            if f64::from(calls) <= GUARD * f64::from(calls_today) && writes <= writes_today {
                exceeded.retain(|other| *other != name);
            }
        }
        if exceeded.is_empty() {
            return;
        }
    }
    panic!("these need more than `TODAY` allows: {exceeded:#?}");
}

/// Traces the operations of [`TODAY`], in its order. The last one takes longest, and is left out unless it is `needed`.
fn trace_all(pause_seconds: u32, needed: &[&str]) -> Vec<String> {
    let mut fleet = Fleet::fresh();
    // The first use of a library or a connection has costs of its own.
    let first = fleet.create(&pooled("pvc-first"));
    first.attach_and_mount("node0");
    let first_share = fleet.create(&shares::wanted("pvc-first-nfs"));
    first_share.attach_and_mount("node0");
    first_share.unmount_and_detach("node0");
    first_share.delete();
    let mut traces = trace_life(&fleet, pause_seconds);
    first.unmount_and_detach("node0");
    first.delete();
    let [of_life @ .., (start, ..)] = TODAY;
    assert_eq!(traces.len(), of_life.len());
    if needed.contains(&start) {
        traces.push(trace_start(&mut fleet));
    }
    fleet.assert_clean();
    traces
}

fn pooled(name: &str) -> Wanted {
    Wanted::named(name)
        .size(64 << 20)
        .parameter("attach", "pooled")
}

fn trace_life(fleet: &Fleet, pause_seconds: u32) -> Vec<String> {
    let mut traces = Vec::new();
    let mut trace = |machine: &str, work: &mut dyn FnMut()| {
        let vm = fleet.vm(machine);
        // The agent reports its pools 200 ms after the previous operation, and tells nodes about their volumes after a second.
        vm.ok(&format!("sleep {pause_seconds}")).unwrap();
        traces.push(trace_driver(vm, || {
            work();
            wait_until_idle(vm);
        }));
    };
    let mount = |volume: &TestVolume<'_>, node, context: &_| {
        volume.stage(node, context).unwrap();
        volume.publish(node, context, false).unwrap();
    };
    let wanted = pooled("pvc-cost");
    let (mut created, mut context) = (None, Default::default());
    trace("storage0", &mut || created = Some(fleet.create(&wanted)));
    let volume = created.unwrap();
    trace("storage0", &mut || {
        context = volume.attach("node0").unwrap()
    });
    trace("node0", &mut || mount(&volume, "node0", &context));
    trace("node0", &mut || {
        volume.unpublish("node0").unwrap();
        volume.unstage("node0").unwrap();
    });
    trace("storage0", &mut || volume.detach("node0").unwrap());
    let share = fleet.create(&shares::wanted("pvc-cost-nfs"));
    for (volume, node) in [(&volume, "node1"), (&volume, "storage0"), (&share, "node0")] {
        let context = volume.attach(node).unwrap();
        trace(node, &mut || mount(volume, node, &context));
        volume.unmount_and_detach(node);
    }
    share.delete();
    trace("storage0", &mut || volume.delete());
    traces
}

fn trace_start(fleet: &mut Fleet) -> String {
    let create = |number| {
        let wanted = Wanted::named(&format!("pvc-cost-{number}"));
        let volume = fleet.create(&wanted.size(16 << 20).per_volume());
        volume.attach("node0").unwrap();
        volume.id
    };
    let ids: Vec<_> = (0..8).map(create).collect();
    let vm = fleet.vm("storage0");
    fleet.storage.stop().unwrap();
    for node in ["node0", "node1"] {
        disconnect_pooled(fleet.vm(node)).unwrap();
    }
    vm.ok(REMOVE_EXPORTS).unwrap();
    // With -D, the driver stays the main process of its unit.
    let strace = format!("strace -D -f -y -o {TRACE}");
    fleet.storage.clone().run_by(&strace).start().unwrap();
    wait_until_idle(vm);
    let trace = vm.ok(&format!("cat {TRACE}")).unwrap();
    fleet.storage.stop().unwrap();
    fleet.start_storage();
    for id in ids {
        fleet.controller.controller_unpublish(&id, "node0").unwrap();
        fleet.controller.delete(&id).unwrap();
    }
    trace
}

/// Waits until the driver has made no system call for a second, so that its work in the background counts too.
fn wait_until_idle(vm: &Vm) {
    let size = format!("$(stat -c %s {TRACE})");
    let script = format!(
        "for _ in {{1..120}}; do before={size}; sleep 1; [ $before = {size} ] && exit 0; done; exit 1"
    );
    vm.ok(&script).expect("the driver becomes idle");
}

/// The system calls and the store writes in the output of strace. Each write of a Volume ends with a rename.
pub(super) fn count(trace: &str) -> (u32, u32) {
    let (mut calls, mut writes, volumes) = (0, 0, format!("{STORE}/volumes/"));
    // A line begins with the thread's ID. Signals, and the second halves of interrupted lines, have no name after it.
    let lines = trace.lines().filter_map(|line| line.split_once('('));
    for (start, arguments) in lines {
        let [_, name] = start.split_whitespace().collect::<Vec<_>>()[..] else {
            continue;
        };
        // The agent looks through all processes for another NFS daemon, and their number varies.
        let mut below_proc = arguments.split("/proc/").skip(1);
        let is_about_a_process = below_proc.any(|path| path.starts_with(char::is_numeric));
        let is_periodic = BY_A_TIMER.iter().any(|text| arguments.contains(text));
        calls += u32::from(!NOT_COUNTED.contains(&name) && !is_about_a_process && !is_periodic);
        writes += u32::from(name.starts_with("rename") && arguments.contains(&volumes));
    }
    (calls, writes)
}
