//! The report of a run, as JSON, as lines and as tables.

use std::fmt::Write as _;
use std::process::Command;

use anyhow::{Context, Result};
use serde::Serialize;
use zvolt_bench::sample::Side;
use zvolt_lab::Lab;
use zvolt_lab::fleet::STORAGE;
use zvolt_support::command::run;

use super::figures::{self, Distribution, Figure};
use super::measure::Measured;
use super::{Effort, versions};

/// The report of a run.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// UTC date and time.
    pub date: String,
    /// The number and model of the host's CPUs.
    pub machine: String,
    /// Whether the machines ran on KVM or were emulated.
    pub accelerator: String,
    /// How many CPUs each of the machines has. The bars are for two.
    pub cpus_per_machine: u32,
    /// The versions of the machines' kernel and OpenZFS.
    pub kernel: String,
    /// Rounds of stage and publish.
    pub rounds: u32,
    /// The resident memory of an idle node in MiB. Most of it is pages of the program.
    pub idle_resident: f64,
    /// Why a part could not be measured.
    pub failed: Option<String>,
    /// The figures.
    pub figures: Vec<Figure>,
    /// The distributions that the figures come from.
    pub distributions: Vec<Distribution>,
}

impl Report {
    pub(super) fn new(lab: &Lab, effort: Effort, measured: &Measured) -> Result<Self> {
        let distributions = figures::distributions(measured)?;
        Ok(Self {
            date: date()?,
            machine: cpus()?,
            accelerator: lab.state().accelerator.to_string(),
            cpus_per_machine: cpus_per_machine(lab)?,
            kernel: versions(lab)?,
            rounds: effort.rounds,
            idle_resident: figures::mib(measured.resident),
            failed: measured.failed.clone(),
            figures: figures::figures(&distributions, measured)?,
            distributions,
        })
    }

    /// Whether everything was measured and all bars are met.
    pub fn is_ok(&self) -> bool {
        self.failed.is_none() && self.figures.iter().all(Figure::is_ok)
    }

    /// One line for each figure: `ok` or `short`, name, value and bar. A last line tells why something was not measured.
    pub fn lines(&self) -> String {
        let mut text = String::new();
        for figure in &self.figures {
            let word = figure.word();
            let (name, value, bar, unit) = (&figure.name, figure.value, figure.bar, figure.unit);
            let _ = writeln!(
                text,
                "{word:<6} {name:<62} {value:>7.2} {unit:<4} (bar {bar:.2}) {}",
                figure.interval_text()
            );
        }
        if let Some(reason) = &self.failed {
            let _ = writeln!(text, "FAILED {reason}");
        }
        text
    }

    /// The machines and the figures, in Markdown.
    pub(super) fn summary(&self) -> String {
        let mut text = format!(
            "{}; {}; {}; {};\nCPUs of each machine: {}; at least {} rounds in turn. Ratios of medians within this run.\n",
            self.date,
            self.kernel,
            self.machine,
            self.accelerator,
            self.cpus_per_machine,
            self.rounds
        );
        self.write_figures(&mut text);
        text
    }

    /// Tables in Markdown, and the plots with these file names.
    pub(super) fn markdown<'a>(&self, plots: impl Iterator<Item = &'a str>) -> String {
        let mut text = self.summary();
        for file in plots {
            let title = file.trim_end_matches(".svg").replace('-', " ");
            let _ = writeln!(text, "\n![{title}]({file})");
        }
        self.write_distributions(&mut text);
        self.write_steps(&mut text);
        text
    }

    fn write_figures(&self, text: &mut String) {
        text.push_str(
            "\n| figure | value | 95 % interval | bar | |\n| --- | ---: | --- | ---: | --- |\n",
        );
        for f in &self.figures {
            let word = f.word();
            let _ = writeln!(
                text,
                "| {} | {:.2} {} | {} | {:.2} | {word} |",
                f.name,
                f.value,
                f.unit,
                f.interval_text(),
                f.bar
            );
        }
        let _ = writeln!(
            text,
            "\nWith the pages of its program, an idle node has {:.1} MiB resident.",
            self.idle_resident
        );
        if let Some(reason) = &self.failed {
            let _ = writeln!(text, "\nNot everything was measured: {reason}");
        }
    }

    fn write_distributions(&self, text: &mut String) {
        text.push_str(
            "\nMilliseconds:\n\n| case | work | side | p50 | p90 | p99 | max | samples |\n\
             | --- | --- | --- | ---: | ---: | ---: | ---: | ---: |\n",
        );
        for d in &self.distributions {
            let _ = writeln!(
                text,
                "| {} | {} | {} | {:.1} | {:.1} | {:.1} | {:.1} | {} |",
                d.case,
                d.what,
                name_of(d.side),
                d.p50,
                d.p90,
                d.p99,
                d.max,
                d.count
            );
        }
    }

    fn write_steps(&self, text: &mut String) {
        text.push_str("\nMedians of the steps, milliseconds:\n\n| case | work | side | steps |\n| --- | --- | --- | --- |\n");
        for d in self.distributions.iter().filter(|d| !d.steps.is_empty()) {
            let steps: Vec<String> = d
                .steps
                .iter()
                .map(|(name, ms)| format!("{name} {ms:.2}"))
                .collect();
            let _ = writeln!(
                text,
                "| {} | {} | {} | {} |",
                d.case,
                d.what,
                name_of(d.side),
                steps.join(", ")
            );
        }
    }
}

/// What reports call a side.
pub(super) fn name_of(side: Side) -> &'static str {
    match side {
        Side::Driver => "driver",
        Side::Floor => "floor",
        Side::Baseline => "child processes",
    }
}

pub(super) fn date() -> Result<String> {
    let date = run(Command::new("date").args(["-u", "+%Y-%m-%d %H:%M UTC"]))?;
    Ok(date.trim().to_owned())
}

/// Asks a machine, since those of Vagrant or of a running lab need not be as large as the benchmark would make them.
fn cpus_per_machine(lab: &Lab) -> Result<u32> {
    let text = lab.vm(STORAGE).ok("nproc")?;
    let count = text.trim().parse();
    count.with_context(|| format!("nproc printed {text:?}"))
}

/// The number and model of this host's CPUs (proc_cpuinfo(5)).
pub(super) fn cpus() -> Result<String> {
    let text = std::fs::read_to_string("/proc/cpuinfo").context("read /proc/cpuinfo")?;
    let models: Vec<&str> = text
        .lines()
        .filter_map(|line| line.strip_prefix("model name")?.split_once(':'))
        .map(|(_, model)| model.trim())
        .collect();
    let model = models.first().copied().unwrap_or("unknown CPU");
    Ok(format!("{} × {model}", models.len().max(1)))
}
