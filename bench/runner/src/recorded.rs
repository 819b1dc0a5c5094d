//! Benchmarks that are tests of tier `k8s`. The test appends its figures to a file, from which the report is made.

use std::env;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use anyhow::{Context, Result};
use serde::Serialize;
use zvolt_lab::kubernetes::test_groups::{Kubernetes, for_each_group};
use zvolt_support::folders::TemporaryFolder;

pub use crate::bars::Bar;
use crate::bars::Figure;
use crate::pods::{FIGURES, PARTS};
use crate::report::{cpus, date};
use crate::versions;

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
    date: String,
    machines: String,
    figures: Vec<Figure>,
    pub(crate) is_complete: bool,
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

    pub(crate) fn table(&self) -> String {
        let rows = String::from_iter(self.figures.iter().map(Figure::row));
        format!(
            "{}; {}.\n\n| figure | measured | value | bar | |\n| --- | --- | ---: | --- | --- |\n{rows}",
            self.date, self.machines
        )
    }

    /// Writes the report as JSON into a folder.
    pub fn write(&self, folder: &Path, file: &str) -> Result<()> {
        fs::create_dir_all(folder).with_context(|| format!("create {}", folder.display()))?;
        let path = folder.join(file);
        fs::write(&path, serde_json::to_string_pretty(self)?)
            .with_context(|| format!("write {}", path.display()))
    }
}

/// Runs the tests of a module, and tells them the names of the wanted parts. If one fails, the report has the figures up to then.
pub fn run(module: &str, names: &[&str]) -> Result<Report> {
    let folder = TemporaryFolder::new("bench")?;
    let file = folder.path().join("figures");
    fs::write(&file, "").with_context(|| format!("create {}", file.display()))?;
    let mut report = Report {
        date: date()?,
        ..Report::default()
    };
    let is_wanted = |test: &str| test.starts_with(module);
    for_each_group(Kubernetes::Pinned, &is_wanted, |mut test, lab| {
        report.machines = match lab {
            Some(lab) => format!("{}; {}", versions(lab)?, lab.state().accelerator),
            None => cpus()?,
        };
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
