//! How many volumes a node takes, by the method of Longhorn's scale report: 30 pods a minute, each with a new volume, until ten of
//! them take longer than four minutes to start.

use std::env;
use std::sync::Mutex;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use zvolt_lab::Vm;
use zvolt_lab::orchestrator::Csi;

use crate::print_uncaptured;

/// The time from one pod to the next.
const INTERVAL: Duration = Duration::from_secs(2);
pub(crate) const SLOW_START: Duration = Duration::from_secs(240);
const SLOW_STARTS: usize = 10;
/// The variable with the number of minutes after which no more pods are created.
const MINUTES: &str = "ZVOLT_DENSITY_MINUTES";
const DEFAULT_MINUTES: u64 = 45;
/// The time between two lines about the machines.
const REPORT: Duration = Duration::from_secs(120);
/// How many starts a printed line summarizes.
const GROUP: usize = 30;
/// The calls of the driver between a claim and its running pod.
const CALLS: [&str; 4] = [
    "CreateVolume",
    "ControllerPublishVolume",
    "NodeStageVolume",
    "NodePublishVolume",
];

/// A pod that was created.
#[derive(Debug)]
struct Start {
    begin: Instant,
    /// The time until it ran, and the part of each of [`CALLS`].
    done: Option<(Duration, [Duration; 4])>,
}

/// The pods of a run, in the order of their creation.
#[derive(Debug, Default)]
pub(crate) struct Starts(Mutex<Vec<Start>>);

impl Starts {
    fn begin(&self) -> usize {
        let mut starts = self.0.lock().unwrap();
        starts.push(Start {
            begin: Instant::now(),
            done: None,
        });
        starts.len() - 1
    }

    /// Records that a pod runs, with what its volume has cost. `drivers` are the controller and the driver on its node.
    pub(crate) fn finish(&self, number: usize, drivers: [&Csi; 2], handle: &str) {
        let took = self.0.lock().unwrap()[number].begin.elapsed();
        let operations = drivers.map(|csi| csi.operations(handle).unwrap());
        let calls = CALLS.map(|name| {
            // With direct attach, the controller does the work of that call by itself.
            let direct = name.replace("ControllerPublishVolume", "controller.admit");
            let all = operations.iter().flatten();
            let of_name = all.filter(|call| call.name == name || call.name == direct);
            of_name
                .map(|call| Duration::from_nanos(call.total_nanos))
                .sum()
        });
        self.0.lock().unwrap()[number].done = Some((took, calls));
    }

    /// The numbers of the pods that do not run yet.
    pub(crate) fn pending(&self) -> Vec<usize> {
        let starts = self.0.lock().unwrap();
        let numbered = starts.iter().enumerate();
        let pending = numbered.filter(|(_, start)| start.done.is_none());
        pending.map(|(number, _)| number).collect()
    }

    fn running(&self) -> usize {
        let starts = self.0.lock().unwrap();
        starts.iter().filter(|start| start.done.is_some()).count()
    }

    fn summary(&self) -> String {
        let (running, pending, slow) = (self.running(), self.pending().len(), self.slow());
        format!("{running} pods run, {pending} wait, {slow} are late")
    }

    fn slow(&self) -> usize {
        let time = |start: &Start| match start.done {
            Some((took, _)) => took,
            None => start.begin.elapsed(),
        };
        let starts = self.0.lock().unwrap();
        starts
            .iter()
            .filter(|start| time(start) > SLOW_START)
            .count()
    }

    /// Prints how long the pods took, and how much of that the driver took, in medians of groups.
    fn print(&self) {
        let starts = self.0.lock().unwrap();
        let done: Vec<_> = starts.iter().filter_map(|start| start.done).collect();
        for (number, group) in done.chunks(GROUP).enumerate() {
            let took = median(group.iter().map(|(took, _)| *took));
            let calls: Vec<String> = CALLS
                .iter()
                .enumerate()
                .map(|(at, name)| {
                    format!(
                        "{name} {:.2?}",
                        median(group.iter().map(|(_, calls)| calls[at]))
                    )
                })
                .collect();
            let driver = median(group.iter().map(|(_, calls)| calls.iter().sum()));
            print_uncaptured(&format!(
                "  {} to {}: {took:.1?}, of which the driver {driver:.2?} ({})",
                number * GROUP + 1,
                number * GROUP + group.len(),
                calls.join(", ")
            ));
        }
    }
}

fn median(durations: impl Iterator<Item = Duration>) -> Duration {
    let mut sorted: Vec<Duration> = durations.collect();
    sorted.sort();
    sorted[sorted.len() / 2]
}

/// Creates pods by `create`, and calls `check` in between, until the method or the time ends the run. Prints where it ended, and
/// what the machines had left. Returns how many pods ran.
pub(crate) fn fill(
    node: &Vm,
    storage: &Vm,
    starts: &Starts,
    create: impl Fn(usize),
    check: impl Fn(&Starts),
) -> usize {
    let minutes = env::var(MINUTES).map_or(DEFAULT_MINUTES, |text| text.parse().unwrap());
    let end = Instant::now() + Duration::from_secs(60 * minutes);
    let mut next = Instant::now();
    thread::scope(|scope| {
        let (_reporting, stop) = mpsc::channel();
        // A busy machine answers late, which must not hold up the next pod.
        scope.spawn(|| report([node, storage], starts, stop));
        while Instant::now() < end && starts.slow() < SLOW_STARTS {
            create(starts.begin());
            next += INTERVAL;
            loop {
                check(starts);
                let left = next.saturating_duration_since(Instant::now());
                if left.is_zero() {
                    break;
                }
                thread::sleep(left.min(Duration::from_millis(250)));
            }
        }
        print_uncaptured(&format!(
            "at the end, on {}: {}",
            node.name(),
            starts.summary()
        ));
    });
    starts.print();
    starts.running()
}

/// Prints a line about the pods and the machines every [`REPORT`], until the sender is dropped. The last lines show what was
/// exhausted at the end.
fn report(machines: [&Vm; 2], starts: &Starts, stop: Receiver<()>) {
    let mut before = machines.map(Processor::of);
    while stop.recv_timeout(REPORT) == Err(RecvTimeoutError::Timeout) {
        let mut line = format!("  {}", starts.summary());
        for (vm, before) in machines.iter().zip(&mut before) {
            let now = Processor::of(vm);
            let available = vm.ok("awk '/MemAvailable/ { print int($2 / 1024) }' /proc/meminfo");
            line.push_str(&format!(
                "; {} {:.0} % busy, {} MiB available",
                vm.name(),
                100.0 * now.busy_since(before),
                available.unwrap().trim()
            ));
            *before = now;
        }
        print_uncaptured(&line);
    }
}

/// The time that a machine's processors have spent, in ticks (proc_stat(5)).
struct Processor {
    all: u64,
    idle: u64,
}

impl Processor {
    fn of(vm: &Vm) -> Self {
        let line = vm.ok("head -n 1 /proc/stat").unwrap();
        let ticks: Vec<u64> = line
            .split_whitespace()
            .skip(1)
            .map(|number| number.parse().unwrap())
            .collect();
        Self {
            all: ticks[..8].iter().sum(),
            // Idle, and waiting for a disk.
            idle: ticks[3] + ticks[4],
        }
    }

    fn busy_since(&self, before: &Self) -> f64 {
        1.0 - (self.idle - before.idle) as f64 / (self.all - before.all).max(1) as f64
    }
}
