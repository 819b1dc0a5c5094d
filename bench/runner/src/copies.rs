//! `cargo lab bench copies`: what replicas and moves cost, compared with `zfs send` and `zfs receive` by hand.
//!
//! A test of tier `k8s` measures, since a move in use needs a cluster. It appends its figures to a file, from which the report is made.

use std::env;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use anyhow::{Context, Result};
use clap::ValueEnum;
use serde::Serialize;
use zvolt_lab::kubernetes::test_groups::{Kubernetes, for_each_group};
use zvolt_support::folders::TemporaryFolder;

pub use crate::bars::Bar;
use crate::bars::Figure;
use crate::pods::{FIGURES, PARTS};
use crate::versions;

/// A part of the benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// A full copy with its memory, a publish beside it, and an idle round
    Speed,
    /// The pause of a move in use
    Pause,
    /// Rounds of 20 and of 200 volumes
    Rounds,
}

impl Part {
    /// Its name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Speed => "speed",
            Self::Pause => "pause",
            Self::Rounds => "rounds",
        }
    }
}

/// Shows a figure that the test has measured, and adds it to the report if one is being made.
pub fn record(name: &str, value: f64, bar: Bar, detail: &str) -> Result<()> {
    let figure = Figure::new(name, value, bar, detail);
    writeln!(io::stderr(), "{figure}")?;
    if let Some(path) = env::var_os(FIGURES) {
        let mut file = File::options().append(true).open(path)?;
        writeln!(file, "{}", serde_json::to_string(&figure)?)?;
    }
    Ok(())
}

/// The outcome of a run.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    machines: String,
    figures: Vec<Figure>,
    is_complete: bool,
}

impl Report {
    /// Whether everything was measured, and all bars are met.
    pub fn is_ok(&self) -> bool {
        self.is_complete && self.figures.iter().all(Figure::is_ok)
    }

    /// One line for each figure.
    pub fn lines(&self) -> String {
        let failure =
            (!self.is_complete).then(|| "FAILED the test that measures has not passed".to_owned());
        self.figures
            .iter()
            .map(Figure::to_string)
            .chain(failure)
            .map(|line| line + "\n")
            .collect()
    }

    /// Writes `copies.json` into a folder.
    pub fn write(&self, folder: &Path) -> Result<()> {
        fs::create_dir_all(folder).with_context(|| format!("create {}", folder.display()))?;
        let path = folder.join("copies.json");
        fs::write(&path, serde_json::to_string_pretty(self)?)
            .with_context(|| format!("write {}", path.display()))
    }
}

/// Measures these parts, or all if none is given. If the test fails, the report has the figures up to then.
pub fn run(parts: &[Part]) -> Result<Report> {
    let names: Vec<&str> = parts.iter().map(|part| part.name()).collect();
    let folder = TemporaryFolder::new("bench-copies")?;
    let file = folder.path().join("figures");
    fs::write(&file, "").with_context(|| format!("create {}", file.display()))?;
    let mut report = Report::default();
    let is_wanted = |test: &str| test.starts_with("cluster::bench::");
    for_each_group(Kubernetes::Pinned, &is_wanted, |mut test, lab| {
        let lab = lab.context("a measurement needs machines")?;
        report.machines = format!("{}; {}", versions(lab)?, lab.state().accelerator);
        test.env(FIGURES, &file)
            .env(PARTS, names.join(","))
            .stdout(io::stderr());
        report.is_complete = test
            .status()
            .context("run the test that measures")?
            .success();
        Ok(())
    })?;
    for line in fs::read_to_string(&file)?.lines() {
        report.figures.push(serde_json::from_str(line)?);
    }
    Ok(report)
}
