//! `cargo lab bench pods`: how long a pod waits for its volume, with direct attach and with Kubernetes' attacher.
//!
//! Tests of tier `k8s` measure, since they have the clusters. They append their values to a file, and this module judges them.

mod figures;
mod plot;
mod report;
mod series;

use std::fs;
use std::io;
use std::path::Path;

use anyhow::{Context, Result};
use clap::ValueEnum;
use zvolt_lab::kubernetes::test_groups::{self, BENCH};
use zvolt_lab::logs;
use zvolt_support::folders::TemporaryFolder;

use super::versions;

pub use report::Report;
pub use series::{FIGURES, Series};

/// The variable that tells the tests how many pods to start.
pub const PODS: &str = "ZVOLT_BENCH_PODS";
/// The variable that tells the tests which parts to measure, with commas between them.
pub const PARTS: &str = "ZVOLT_BENCH_PARTS";
/// The number of pods in the whole benchmark.
pub const ALL_PODS: u16 = 30;
/// The number of pods in the short one.
pub const FEW_PODS: u16 = 4;

/// A part of the benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// A pod starts with a volume that exists
    Start,
    /// A StatefulSet's pod moves to another node
    Move,
    /// A pod starts with a new claim
    Claim,
    /// A node loses power
    Failover,
    /// The first pod after `helm install --wait`
    First,
    /// 110 pods start at once, on simulated kubelets
    Burst,
    /// The controller's memory with 10,000 pods
    Memory,
}

impl Part {
    /// Its name on the command line, and that of its main series.
    pub fn name(self) -> &'static str {
        match self {
            Self::Start => "start",
            Self::Move => "move",
            Self::Claim => "claim",
            Self::Failover => "failover",
            Self::First => "first",
            Self::Burst => "burst",
            Self::Memory => "memory",
        }
    }

    fn is_measured_by(self, test: &str) -> bool {
        match self {
            Self::Burst | Self::Memory => test.contains(BENCH) && test.contains(self.name()),
            Self::First => test.starts_with("lifecycle::bench::"),
            // These share a cluster for each mode, which takes minutes to start.
            _ => test.starts_with("pods::bench::"),
        }
    }
}

/// Measures these parts, or all if none is given. If a test fails, the report still has the figures of the others.
pub fn run(parts: &[Part], pods: u16) -> Result<Report> {
    let parts = match parts {
        [] => Part::value_variants(),
        some => some,
    };
    let names: Vec<&str> = parts.iter().map(|part| part.name()).collect();
    let folder = TemporaryFolder::new("bench-pods")?;
    let file = folder.path().join("figures");
    fs::write(&file, "").with_context(|| format!("create {}", file.display()))?;
    let (mut machines, mut failed) = (String::new(), Vec::new());
    let is_wanted = |test: &str| parts.iter().any(|part| part.is_measured_by(test));
    let kubernetes = test_groups::Kubernetes::Pinned;
    let outcome = test_groups::for_each_group(kubernetes, &is_wanted, |mut tests, lab| {
        let lab = lab.context("a measurement needs machines")?;
        machines = format!("{}; {}", versions(lab)?, lab.state().accelerator);
        tests
            .env(FIGURES, &file)
            .env(PARTS, names.join(","))
            .env(PODS, pods.to_string())
            .stdout(io::stderr());
        let status = tests.status().context("run the tests that measure")?;
        if !status.success() {
            logs::collect(lab);
            failed.push(format!("the tests that measure ended with {status}"));
        }
        Ok(())
    });
    failed.extend(outcome.err().map(|error| format!("{error:#}")));
    Report::new(parts, Series::read(&file)?, machines, failed)
}

/// Writes `pods.json`, `pods.md`, `pods.svg` and `pods-start.svg` into a folder.
pub fn write(report: &Report, folder: &Path) -> Result<()> {
    write_page(report, folder)?;
    let path = folder.join("pods.json");
    fs::write(&path, serde_json::to_string_pretty(report)?)
        .with_context(|| format!("write {}", path.display()))
}

pub(crate) fn write_page(report: &Report, folder: &Path) -> Result<()> {
    fs::create_dir_all(folder).with_context(|| format!("create {}", folder.display()))?;
    let write = |name: &str, text: &str| {
        let path = folder.join(name);
        fs::write(&path, text).with_context(|| format!("write {}", path.display()))
    };
    if let Some(svg) = plot::start(&report.series)? {
        write("pods-start.svg", &svg)?;
    }
    let plot = plot::waits(&report.series)?;
    if let Some(svg) = &plot {
        write("pods.svg", svg)?;
    }
    write("pods.md", &report.markdown(plot.map(|_| "pods.svg")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_runs_only_the_tests_that_measure_it() {
        let tests = ["pods::bench::x", "claims::bench::a_burst", "claims::burst"];
        let runs = |part: Part| tests.map(|test| part.is_measured_by(test));
        assert_eq!(runs(Part::Move), [true, false, false]);
        assert_eq!(runs(Part::Burst), [false, true, false]);
        assert_eq!(runs(Part::Memory), [false; 3]);
    }
}
