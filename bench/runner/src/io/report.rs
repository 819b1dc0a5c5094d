//! The tables and figures of a run.

use std::fmt::{self, Write as _};
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use serde::Serialize;
use zvolt_support::progress;

use super::counts::Counts;
use super::plot;
use super::series::Series;
use crate::bars::Figure;

/// The outcome of a run.
#[derive(Debug, Serialize)]
pub struct Report {
    machines: String,
    tables: Vec<Table>,
    figures: Vec<Figure>,
}

/// One job on several volumes.
#[derive(Debug, Serialize)]
pub(super) struct Table {
    pub(super) job: String,
    pub(super) rows: Vec<Row>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Row {
    pub(super) volume: String,
    /// Its time for the same work, divided by that of the first row.
    pub(super) ratio: f64,
    per_second: f64,
    pub(super) p50_ms: f64,
    pub(super) p99_ms: f64,
    #[serde(flatten)]
    counts: Option<Counts>,
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "## {}\n", self.job)?;
        writeln!(
            f,
            "| {:<34} |  time | per second |  p50 ms |  p99 ms | round trips | log writes |",
            "volume"
        )?;
        writeln!(
            f,
            "| {:-<34} | ----: | ---------: | ------: | ------: | ----------: | ---------: |",
            ""
        )?;
        for row in &self.rows {
            let counts = row.counts.map(|counts| {
                [counts.round_trips, counts.log_writes].map(|count| format!("{count:.2}"))
            });
            let [trips, writes] = counts.unwrap_or_default();
            writeln!(
                f,
                "| {:<34} | {:>5.2} | {:>10.1} | {:>7.2} | {:>7.2} | {trips:>11} | {writes:>10} |",
                row.volume, row.ratio, row.per_second, row.p50_ms, row.p99_ms
            )?;
        }
        Ok(())
    }
}

impl Report {
    pub(super) fn new(machines: String) -> Self {
        Self {
            machines,
            tables: Vec::new(),
            figures: Vec::new(),
        }
    }

    /// Adds a row for each series. `counts` is empty, or has an entry for each.
    pub(super) fn add_table(&mut self, job: &str, series: &[Series], counts: &[Counts]) {
        let row = |(index, own): (usize, &Series)| Row {
            volume: own.volume.clone(),
            ratio: own.time_against(&series[0]),
            per_second: own.rate(),
            p50_ms: own.milliseconds_at(50.0),
            p99_ms: own.milliseconds_at(99.0),
            counts: counts.get(index).copied(),
        };
        let rows: Vec<Row> = series.iter().enumerate().map(row).collect();
        let ratios: Vec<String> = rows
            .iter()
            .map(|row| format!("{} {:.2}", row.volume, row.ratio))
            .collect();
        progress::note(format!("{job}: {}", ratios.join("; ")));
        self.tables.push(Table {
            job: job.to_owned(),
            rows,
        });
    }

    pub(super) fn add_figure(&mut self, figure: Figure) {
        self.figures.push(figure);
    }

    /// Whether all bars are met.
    pub fn is_ok(&self) -> bool {
        self.figures.iter().all(Figure::is_ok)
    }

    /// The tables, and one line for each figure.
    pub fn markdown(&self) -> String {
        let mut text = format!(
            "# I/O\n\n{}. The column \"time\" compares each row with the first; less is better.\n\n\
             The node runs with `--skip-flushes`. By default, each commit of zvolt over NVMe/TCP takes one more round trip.\n",
            self.machines
        );
        for table in &self.tables {
            let _ = write!(text, "\n{table}");
        }
        if !self.figures.is_empty() {
            text.push_str("\n## Bars\n\n");
        }
        for figure in &self.figures {
            let _ = writeln!(text, "    {figure}");
        }
        text
    }

    /// Writes `io.json`, `io.md` and `io.svg` into a folder.
    pub fn write(&self, folder: &Path) -> Result<()> {
        fs::create_dir_all(folder).with_context(|| format!("create {}", folder.display()))?;
        for (name, text) in [
            ("io.json", serde_json::to_string_pretty(self)?),
            ("io.md", self.markdown()),
            ("io.svg", plot::tables(&self.tables)?),
        ] {
            let path = folder.join(name);
            fs::write(&path, text).with_context(|| format!("write {}", path.display()))?;
        }
        Ok(())
    }
}
