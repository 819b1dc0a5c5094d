//! `cargo lab bench io`: the I/O of mounted volumes, compared with a zvol that is exported by hand with the kernel's defaults.
//!
//! The volumes take turns in short rounds, so that a change in the host's speed affects all alike. Round trips and log writes are
//! counted as well, because those hold on any hardware.

mod counts;
mod fio;
mod neighbour;
mod paths;
mod pgbench;
mod plot;
mod report;
mod series;
mod trim;
mod tuning;
mod volumes;

use anyhow::Result;
use clap::ValueEnum;
use zvolt_lab::install::{DRIVER, install_everywhere};
use zvolt_lab::machine::{large_machines, machines_that_fit};
use zvolt_lab::test_programs;
use zvolt_lab::vagrant::with_lab;
use zvolt_support::progress;

pub use report::Report;
use volumes::Volumes;

use crate::versions;

/// A part of the benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// Commits, random and sequential reads and writes, on each path
    Jobs,
    /// PostgreSQL's benchmark, on each path
    Pgbench,
    /// Commits beside a volume that writes all it can, with and without a limit
    Neighbour,
    /// Commits while their volume is trimmed, and while it is not
    Trim,
    /// The settings of NVMe/TCP, ZFS and NFS, one at a time; has no bars
    Tuning,
    /// The number of I/O queues, on machines with two CPUs; has no bars
    Queues,
}

/// Measures these parts. Each job runs `rounds` times on the volumes that a bar compares.
pub fn run(parts: &[Part], rounds: usize) -> Result<Report> {
    // No request passes through the driver, so it need not be optimised.
    let driver = test_programs::driver()?;
    let machines = match parts.contains(&Part::Queues) {
        true => large_machines(1, 1),
        false => machines_that_fit(1, 1),
    };
    with_lab(&machines, |lab| {
        install_everywhere(lab, &driver, DRIVER)?;
        let mut report = Report::new(format!("{}; {}", versions(lab)?, lab.state().accelerator));
        let few = rounds.div_ceil(4);
        for part in parts {
            let volumes = progress::part("starting the drivers", || Volumes::start(lab))?;
            match part {
                Part::Jobs => paths::jobs(&volumes, rounds, &mut report),
                Part::Pgbench => paths::pgbench(&volumes, few, &mut report),
                Part::Neighbour => neighbour::measure(&volumes, &mut report),
                Part::Trim => trim::measure(&volumes, &mut report),
                Part::Tuning => tuning::settings(&volumes, few, &mut report),
                Part::Queues => tuning::queues(&volumes, few, &mut report),
            }?;
        }
        Ok(report)
    })
}
