//! Runs histories, and sums up what they have found.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sim::{self, Outcome};

use super::cluster::Cluster;
use super::history::{self, Action, Fault, History};
use super::network::HOSTS;
use super::steps::Counts;
use super::{faults, operations, recovery, safety};
use crate::ops::Locked as _;
use crate::ops::fault::Planted;

/// What one history has reached and found.
#[derive(Default)]
pub(super) struct Report {
    pub steps: Counts,
    /// Only its data was checked at the end, because a restored store needs a person.
    pub is_only_safe: bool,
    pub outcome: Outcome,
}

impl Report {
    /// The lines that begin with a star are the history, and the others what came of it.
    pub(super) fn log(&self) -> impl Iterator<Item = String> {
        let lines = self.outcome.log.iter();
        lines.map(|(time, process, text)| {
            format!("{:8.3} {:8} {text}", time.as_secs_f64(), process.machine())
        })
    }
}

pub(super) fn run(seed: u64, planted: Option<Planted>) -> Report {
    run_history(seed, history::generate(seed), planted)
}

/// The seed decides only the order of steps.
pub(super) fn run_history(seed: u64, history: History, planted: Option<Planted>) -> Report {
    let report = Arc::<Mutex<Report>>::default();
    let outcome = sim::run(seed, async {
        planted
            .into_iter()
            .for_each(|fault| sim::set(Arc::new(fault)));
        sim::note(format_args!("* {:?}", history.modes));
        let cluster = Cluster::boot(history.modes, report.clone());
        cluster.api.on_volume_write(safety::check_write);
        tokio::spawn(safety::watch_writers(cluster.clone()));
        sim::delay(Duration::from_secs(3)).await;
        let mut running = Vec::new();
        for (pause, action) in history.actions {
            sim::delay(pause).await;
            sim::note(format_args!("* {action:?}"));
            match action {
                Action::Operation(claim, operation) => {
                    running.push(operations::begin(&cluster, claim, operation))
                }
                Action::Fault(fault, lasts) => faults::begin(&cluster, fault, lasts),
            }
        }
        cluster.faults.locked().backup_at = None;
        // A fault whose step has not come strikes now.
        let traps = std::mem::take(&mut cluster.faults.locked().traps);
        for ((_, lasts), host) in traps.into_iter().zip(HOSTS) {
            faults::begin(&cluster, Fault::Kill(host), lasts);
        }
        while cluster.faults.locked().end + Duration::from_secs(1) > sim::elapsed() {
            sim::delay(Duration::from_secs(2)).await;
        }
        sim::note("* all faults have ended");
        recovery::check(&cluster, running).await;
    });
    Report {
        outcome,
        ..std::mem::take(&mut *report.locked())
    }
}

#[derive(Default)]
pub(super) struct Summary {
    histories: usize,
    only_safe: usize,
    pub steps: Counts,
    /// By seed: the violation and the history.
    pub failures: BTreeMap<u64, String>,
}

impl Summary {
    /// Runs the histories on all cores.
    pub(super) fn of(seeds: impl Iterator<Item = u64> + Send) -> Self {
        let seeds = Mutex::new(seeds);
        let summary = Mutex::new(Self::default());
        std::thread::scope(|scope| {
            for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
                scope.spawn(|| {
                    for seed in std::iter::from_fn(|| seeds.locked().next()) {
                        let report = run(seed, None);
                        if let Some(found) = &report.outcome.violation {
                            super::print(format_args!("seed {seed} fails: {}", found.message));
                        }
                        summary.locked().add(seed, report);
                    }
                });
            }
        });
        summary.into_inner().unwrap()
    }

    pub(super) fn add(&mut self, seed: u64, report: Report) {
        self.histories += 1;
        self.only_safe += usize::from(report.is_only_safe);
        if let Some(violation) = &report.outcome.violation {
            let history = Vec::from_iter(report.log().filter(|line| line.contains(" * ")));
            self.failures.insert(
                seed,
                format!(
                    "{}: {}\n{}",
                    violation.rule,
                    violation.message,
                    history.join("\n")
                ),
            );
        }
        for (step, count) in report.steps {
            let sum = self.steps.entry(step).or_default();
            sum.reached += count.reached;
            sum.interrupted += count.interrupted;
        }
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "\n{:28} {:>8} {:>12}", "step", "reached", "interrupted")?;
        for (step, count) in &self.steps {
            writeln!(f, "{step:28} {:8} {:12}", count.reached, count.interrupted)?;
        }
        for (seed, failure) in &self.failures {
            writeln!(f, "\nZVOLT_SEED={seed} violates {failure}")?;
        }
        writeln!(
            f,
            "{} histories, {} failures. In {}, a restored store needed a person, so only safety and data were checked.",
            self.histories,
            self.failures.len(),
            self.only_safe
        )
    }
}
