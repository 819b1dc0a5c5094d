//! `cargo lab bench`: how long the driver takes to publish a volume, compared with bare system calls (the *floor*) and with
//! child processes. All three run in turn on the same machines.
//!
//! Only ratios within one run count, because emulation makes instructions many times slower, and forks even more.
//!
//! This crate runs on the host: it prepares the lab's machines, gives jobs to the program `zvolt-bench` in them, and writes the
//! reports. It is apart from `zvolt-bench` because the driver links that crate, and must not link the lab.

#![allow(
    clippy::disallowed_methods,
    reason = "it runs the host's tools and waits for machines; the driver's rules are not its own"
)]

mod ahead;
mod authenticated;
mod bars;
mod closed;
pub mod copies;
mod figures;
pub mod interval;
pub mod io;
mod measure;
mod plot;
pub mod pods;
pub mod publish;
pub mod recorded;
mod report;
mod scale;
pub mod write_cache;

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use zvolt_lab::Lab;
use zvolt_lab::fleet::STORAGE;
use zvolt_lab::install::{DRIVER, install_everywhere};
use zvolt_lab::machine::large_machines;
use zvolt_lab::vagrant::with_lab;
use zvolt_release::program::release;
use zvolt_support::command::run as run_command;
use zvolt_support::progress;

pub use figures::Figure;
pub use report::Report;

/// How much is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Effort {
    /// Rounds of stage and publish of ext4 over NVMe/TCP.
    pub rounds: u32,
    /// Rounds of everything else.
    pub others: u32,
    /// How often these rounds may be repeated while a figure is not within 10 %.
    pub repeats: u32,
    /// Whether XFS and raw block volumes are measured, too.
    pub whole: bool,
    /// How many volumes are staged and exported at the same time; 0 leaves that out.
    pub many: usize,
}

impl Effort {
    /// Takes a few minutes.
    pub const QUICK: Self = Self {
        rounds: 15,
        others: 10,
        repeats: 0,
        whole: false,
        many: 0,
    };
    /// Has enough rounds for 99th percentiles.
    pub const FULL: Self = Self {
        rounds: 100,
        others: 20,
        repeats: 5,
        whole: true,
        many: 1000,
    };
}

/// Runs the benchmark.
pub fn run(effort: Effort) -> Result<Report> {
    let driver = release("zvolt")?;
    let program = release("zvolt-bench")?;
    let timeline = timeline_overhead(&driver)?;
    // With one CPU, the driver, udevd and the kernel's threads would wait for each other.
    with_lab(&large_machines(1, 1), |lab| {
        progress::part(
            "copying the driver and the benchmark to the machines",
            || {
                install_everywhere(lab, &driver, DRIVER)?;
                install_everywhere(lab, &program, measure::PROGRAM)
            },
        )?;
        let mut measured = measure::all(lab, effort)?;
        measured.timeline = timeline;
        Report::new(lab, effort, &measured)
    })
}

/// How many nanoseconds the timeline adds to each step, measured on this host, outside the emulated machines.
fn timeline_overhead(driver: &Path) -> Result<u64> {
    let text = run_command(Command::new(driver).args(["trace", "--overhead"]))?;
    let nanos = text.trim().parse();
    nanos.with_context(|| format!("zvolt trace --overhead printed {text:?}"))
}

/// The names of the figures in the short benchmark.
pub fn names() -> impl Iterator<Item = &'static str> {
    figures::names()
}

/// Writes `report.json`, `report.md` and the plots into a folder.
pub fn write(report: &Report, folder: &Path) -> Result<()> {
    write_page(report, folder)?;
    let path = folder.join("report.json");
    fs::write(&path, serde_json::to_string_pretty(report)?)
        .with_context(|| format!("write {}", path.display()))
}

fn write_page(report: &Report, folder: &Path) -> Result<()> {
    fs::create_dir_all(folder).with_context(|| format!("create {}", folder.display()))?;
    let write = |name: &str, text: &str| {
        let path = folder.join(name);
        fs::write(&path, text).with_context(|| format!("write {}", path.display()))
    };
    let plots = plot::all(report)?;
    for (name, svg) in &plots {
        write(name, svg)?;
    }
    let names = plots.iter().map(|(name, _)| name.as_str());
    write("report.md", &report.markdown(names))
}

/// The versions of the machines' kernel and OpenZFS.
fn versions(lab: &Lab) -> Result<String> {
    let out = lab
        .vm(STORAGE)
        .ok("echo \"Linux $(uname -r), OpenZFS $(cat /sys/module/zfs/version)\"")?;
    Ok(out.trim().to_owned())
}
