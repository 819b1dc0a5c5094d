//! Runs a tier on several labs beside each other. A test mostly waits for one machine, so two labs do nearly twice as much as
//! one.

use std::collections::VecDeque;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use anyhow::{Context, Result, ensure};
use zvolt_lab::folders::private_run_dir;
use zvolt_lab::machine::Spec;
use zvolt_lab::started::running_lab;
use zvolt_lab::{Lab, Started, logs};
use zvolt_support::cleanup;
use zvolt_support::threads::{in_parallel, lock};

use super::{Counts, failures};

/// The most labs with several machines each. With more, two cores would always switch between machines.
const MOST_LABS: usize = 2;
/// The most labs with one machine each.
const MOST_SINGLE: usize = 3;

/// What a tier does with each lab.
pub(super) struct Plan<'a, J> {
    /// The machines of a lab.
    pub(super) machines: &'a [Spec],
    /// Prepares a lab for its jobs.
    pub(super) prepare: &'a (dyn Fn(&Lab) -> Result<()> + Sync),
    /// Does one job. Jobs run in any order, and on any lab.
    pub(super) work: &'a (dyn Fn(&Lab, &J, &mut Counts) -> Result<()> + Sync),
}

/// Does all jobs on the running lab, or on as many new ones as this host has memory for. The longest jobs should come first.
pub(super) fn run<J: Send>(plan: &Plan<'_, J>, jobs: Vec<J>, counts: &mut Counts) -> Result<()> {
    match jobs.is_empty() {
        true => Ok(()),
        false => run_on(running_lab(), plan, jobs, counts),
    }
}

/// The same with this lab for the running one.
pub(super) fn run_on<J: Send>(
    running: Option<Lab>,
    plan: &Plan<'_, J>,
    jobs: Vec<J>,
    counts: &mut Counts,
) -> Result<()> {
    let labs = number_of_labs(plan.machines)?.min(jobs.len());
    let queue = Queue {
        jobs: Mutex::new(jobs.into()),
        counts: Mutex::default(),
        starting: Mutex::default(),
    };
    let outcome = match running {
        Some(lab) => queue.work(plan, &lab, AfterFailure::GoOn),
        None => {
            let run_dirs = ["", "b", "c"].map(private_run_dir);
            let work = |run_dir: &PathBuf| queue.work_on_new_labs(plan, run_dir);
            in_parallel(&run_dirs[..labs], work).map(drop)
        }
    };
    counts.add(*lock(&queue.counts));
    outcome?;
    let left = lock(&queue.jobs).len();
    ensure!(left == 0, "{left} parts of the tier found no lab to run on");
    Ok(())
}

/// What happens to a lab on which a job has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AfterFailure {
    /// It does the next job.
    GoOn,
    /// It does no other job, since the failure may have left something behind.
    Stop,
}

/// The jobs that are left, and what all labs have in common.
struct Queue<J> {
    jobs: Mutex<VecDeque<J>>,
    counts: Mutex<Counts>,
    /// Labs start one after the other, so that the first is at work while the second boots.
    starting: Mutex<()>,
}

impl<J: Send> Queue<J> {
    /// Does jobs on a new lab, and after each failure on another one.
    fn work_on_new_labs(&self, plan: &Plan<'_, J>, run_dir: &Path) -> Result<()> {
        while !lock(&self.jobs).is_empty() {
            let started = {
                let _turn = lock(&self.starting);
                Started::new(run_dir, plan.machines)?
            };
            self.work(plan, started.lab(), AfterFailure::Stop)?;
        }
        Ok(())
    }

    /// Does jobs on a lab. An error means that the lab is of no use; jobs that fail are counted.
    fn work(&self, plan: &Plan<'_, J>, lab: &Lab, after_failure: AfterFailure) -> Result<()> {
        (plan.prepare)(lab)?;
        while let Some(job) = self.next() {
            let mut counts = Counts::default();
            if let Err(error) = (plan.work)(lab, &job, &mut counts) {
                failures::show(&format!("FAILED  {error:#}"));
                counts.failed += 1;
            }
            lock(&self.counts).add(counts);
            if counts.bad() > 0 {
                logs::collect(lab);
                if after_failure == AfterFailure::Stop {
                    break;
                }
            }
        }
        Ok(())
    }

    fn next(&self) -> Option<J> {
        cleanup::wait_if_interrupted();
        lock(&self.jobs).pop_front()
    }
}

/// How many labs there is memory for, by `MemAvailable` (proc_meminfo(5)).
fn number_of_labs(machines: &[Spec]) -> Result<usize> {
    let text = fs::read_to_string("/proc/meminfo").context("read /proc/meminfo")?;
    let available = text
        .lines()
        .find_map(|line| {
            line.strip_prefix("MemAvailable:")?
                .trim()
                .strip_suffix(" kB")
        })
        .and_then(|kib| kib.trim().parse::<u64>().ok())
        .context("/proc/meminfo does not say MemAvailable")?;
    let lab: u64 = machines.iter().map(|m| u64::from(m.memory)).sum();
    let most = match machines.len() {
        1 => MOST_SINGLE,
        _ => MOST_LABS,
    };
    Ok(labs_that_fit(available / 1024, lab, most))
}

/// How many labs whose machines have `lab` MiB fit into `available` MiB. Emulators need half as much again, and 2 GiB are
/// for builds.
fn labs_that_fit(available: u64, lab: u64, most: usize) -> usize {
    let labs = available.saturating_sub(2048) / (lab + lab / 2).max(1);
    usize::try_from(labs).unwrap_or(most).clamp(1, most)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn as_many_labs_run_as_fit_and_at_least_one() {
        assert_eq!(labs_that_fit(24_000, 4096, 2), 2);
        assert_eq!(labs_that_fit(14_336, 4096, 2), 2);
        assert_eq!(labs_that_fit(14_335, 4096, 2), 1);
        assert_eq!(labs_that_fit(1_000, 4096, 2), 1);
        assert_eq!(labs_that_fit(500_000, 4096, 3), 3);
    }
}
