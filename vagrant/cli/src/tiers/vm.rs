//! Tier `vm`: the tests that need the lab's machines.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::slice;

use anyhow::{Context, Result};
use zvolt_lab::fleet::Member;
use zvolt_lab::image::System;
use zvolt_lab::install::{DRIVER, install, install_everywhere};
use zvolt_lab::started::running_lab;
use zvolt_lab::{Lab, machines, quote, test_programs};
use zvolt_support::command::killed_with_parent;
use zvolt_support::folders::workspace;
use zvolt_support::progress;

use super::{Counts, Selection, beside, failures, libtest};

/// The tests of the kernel crate, on storage0.
const KERNEL_TESTS: &str = "/usr/local/bin/zvolt-kernel-tests";

/// The tier's test programs.
pub(super) const PROGRAMS: [&str; 3] = ["lab", "kernel", "vm"];

/// Tests that take minutes. They start early, because a lab would wait for one that started last. The second compares times, so
/// it runs beside the first, which mostly waits.
const LONG: [&str; 10] = [
    "outage_network_cut",
    "fault_a_pool_that_hangs",
    "model_two_thousand_random_calls",
    "rule_04_old_writes",
    "a_storm_of_stages",
    "crash_at_every_step_of_snapshots",
    "rule_06_each_order",
    "outage_storage_power_cut_under_io",
    "syscalls::counts",
    "rule_16_replica",
];

/// What runs on one lab at a time, with the names of its tests.
enum Job {
    /// The tests of the lab itself, by this program.
    Lab(PathBuf, Vec<String>),
    /// The tests of the kernel crate, on storage0.
    Kernel(Vec<String>),
    /// One test of the driver, by this program.
    Driver(PathBuf, String),
}

/// Runs some of the tests. The main system has all that they need, so one that is skipped there has failed.
pub(super) fn run(selection: &Selection<'_>, counts: &mut Counts) -> Result<()> {
    run_selected(selection, running_lab, counts)?;
    if counts.skipped > 0 && System::requested()? == System::Debian13 {
        failures::show("FAILED  the tests that were skipped must run on this system");
        counts.failed += std::mem::take(&mut counts.skipped);
    }
    Ok(())
}

/// Runs some of the tests, on the lab that `running` gives or on new ones.
pub(super) fn run_selected(
    selection: &Selection<'_>,
    running: impl FnOnce() -> Option<Lab>,
    counts: &mut Counts,
) -> Result<()> {
    // A program that does not build has failed, and the tests of the others run.
    let mut built = |program: Result<PathBuf>| match program {
        Ok(program) => Some(program),
        Err(error) => {
            failures::show(&format!("FAILED  {error:#}"));
            counts.failed += 1;
            None
        }
    };
    let [lab, kernel, tests] = PROGRAMS.map(|name| built(test_programs::build(name)));
    let driver = match &tests {
        Some(_) => built(test_programs::driver()),
        None => None,
    };
    let tests = tests.filter(|_| driver.is_some());
    let jobs = jobs(lab, kernel.as_deref(), tests, selection)?;
    if jobs.is_empty() {
        return Ok(());
    }
    let run = |command, counts: &mut Counts| libtest::run_selected(command, selection, counts);
    let plan = beside::Plan {
        machines: &machines(1, 2),
        prepare: &|lab| {
            progress::part("copying the tests and the driver to the machines", || {
                if let Some(kernel) = &kernel {
                    install(&[lab.vm("storage0")], kernel, KERNEL_TESTS)?;
                }
                match &driver {
                    Some(driver) => install_everywhere(lab, driver, DRIVER),
                    None => Ok(()),
                }
            })
        },
        work: &|lab, job, counts| match job {
            Job::Lab(tests, names) => run(on_this_host(lab, tests, names), counts),
            Job::Kernel(names) => {
                // An agent that an earlier test has left running would store the keys of nodes in these tests' pools.
                Member::storage(lab).stop()?;
                run(on_storage0(lab, names), counts).context("the tests on storage0")
            }
            Job::Driver(tests, name) => {
                let command = on_this_host(lab, tests, slice::from_ref(name));
                run(command, counts).with_context(|| name.clone())
            }
        },
    };
    beside::run_on(running(), &plan, jobs, counts)
}

/// The names of the tests of one of the tier's programs that are selected.
fn selected(program: &Path, selection: &Selection<'_>) -> Result<Vec<String>> {
    let mut names = test_programs::names(program)?;
    names.retain(|name| (selection.has)(name));
    Ok(names)
}

/// The jobs in their order: the long tests, then the lab's and the kernel crate's, which take minutes together, then the short ones.
fn jobs(
    lab: Option<PathBuf>,
    kernel: Option<&Path>,
    tests: Option<PathBuf>,
    selection: &Selection<'_>,
) -> Result<Vec<Job>> {
    let mut jobs = Vec::new();
    if let Some(lab) = lab {
        let names = selected(&lab, selection)?;
        jobs.extend((!names.is_empty()).then_some(Job::Lab(lab, names)));
    }
    if let Some(kernel) = kernel {
        let names = selected(kernel, selection)?;
        jobs.extend((!names.is_empty()).then_some(Job::Kernel(names)));
    }
    if let Some(tests) = tests {
        let names = selected(&tests, selection)?;
        jobs.extend(names.into_iter().map(|n| Job::Driver(tests.clone(), n)));
    }
    jobs.sort_by_key(Job::rank);
    Ok(jobs)
}

impl Job {
    fn rank(&self) -> usize {
        let Self::Driver(_, name) = self else {
            return LONG.len();
        };
        let long = LONG.iter().position(|long| name.contains(long));
        long.unwrap_or(LONG.len() + 1)
    }
}

/// Runs tests of a program on this host, which uses the lab's machines.
fn on_this_host(lab: &Lab, program: &Path, names: &[String]) -> Command {
    let mut command = killed_with_parent(program);
    command
        .args(test_programs::ONE_BY_ONE)
        .arg("--exact")
        .args(names);
    command.env("ZVOLT_LAB_RUN", lab.run_dir());
    command.current_dir(workspace());
    command
}

fn on_storage0(lab: &Lab, names: &[String]) -> Command {
    let mut words = vec![KERNEL_TESTS.to_owned()];
    words.extend(test_programs::ONE_BY_ONE.map(str::to_owned));
    words.push("--exact".to_owned());
    words.extend(names.iter().map(|name| quote(name)));
    lab.vm("storage0").interactive(&words)
}
