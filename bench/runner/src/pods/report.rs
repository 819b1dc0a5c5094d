//! The report of a run, as JSON, as lines and as tables.

use std::env;
use std::fmt::Write as _;

use anyhow::{Context, Result};
use serde::Serialize;
use zvolt_lab::kubernetes::test_groups::GIVEN_DRIVER;

use super::figures::{self, Figure};
use super::{Part, Series};
use crate::report::{cpus, date};

/// The series that are no steps: name, meaning and unit.
const MEANINGS: [(&str, &str, &str); 13] = [
    ("start", "arrival at kubelet to mounted", "s"),
    ("begin", "arrival until the mount begins", "s"),
    (
        "continues",
        "arrival until kubelet continues with the pod",
        "s",
    ),
    ("driver", "the driver's stage and publish", "s"),
    ("admission", "wait for the admission", "s"),
    (
        "move",
        "old container's end to mounted on the next node",
        "s",
    ),
    ("claim", "new claim to mounted", "s"),
    ("calls", "the driver's calls for a new claim", "s"),
    ("failover", "dead node given up to mounted elsewhere", "s"),
    ("first", "first pod after an installation, to ready", "s"),
    ("burst", "110 pods at once, to the last admission", "s"),
    ("agent", "one of these admissions in the agent", "s"),
    ("memory", "the controller's memory", "MiB"),
];

/// What a series means to a reader.
pub(super) fn meaning(figure: &str) -> &str {
    let known = MEANINGS.iter().find(|(name, ..)| *name == figure);
    known.map_or(figure, |(_, meaning, _)| meaning)
}

/// The report of a run.
#[derive(Debug, Serialize)]
pub struct Report {
    /// UTC date and time.
    pub date: String,
    /// The number and model of the host's CPUs.
    pub host: String,
    /// The machines' kernel and OpenZFS, and whether they were emulated.
    pub machines: String,
    /// The driver's program, if it was given instead of built as for a release.
    pub program: Option<String>,
    /// Why something could not be measured.
    pub failed: Vec<String>,
    /// The figures.
    pub figures: Vec<Figure>,
    /// All values that were measured.
    pub series: Vec<Series>,
}

impl Report {
    pub(super) fn new(
        parts: &[Part],
        series: Vec<Series>,
        machines: String,
        failed: Vec<String>,
    ) -> Result<Self> {
        Ok(Self {
            date: date()?,
            host: cpus()?,
            machines,
            program: env::var(GIVEN_DRIVER).ok(),
            failed,
            figures: figures::of(parts, &series),
            series,
        })
    }

    /// Whether everything was measured and all bars are met.
    pub fn is_ok(&self) -> bool {
        self.failed.is_empty() && self.figures.iter().all(Figure::is_ok)
    }

    /// One line for each figure: `ok`, `short` or `FAILED`, name, value and bar.
    pub fn lines(&self) -> String {
        let mut text = String::new();
        for figure in &self.figures {
            let (word, name, value, bar) = (figure.word(), figure.name, figure.shown(), figure.bar);
            let _ = writeln!(
                text,
                "{word:<6} {name:<61} {value:<12} (bar {bar:.2}) {}",
                figure.range()
            );
        }
        for reason in &self.failed {
            let _ = writeln!(text, "FAILED {reason}");
        }
        text
    }

    /// The sentences for the main README.
    pub(crate) fn headline(&self) -> Result<String> {
        let median = |variant| {
            let found = self
                .series
                .iter()
                .find(|series| series.is("start", variant));
            found
                .map(|series| series.percentile(50))
                .context("the part `start` was not measured")
        };
        Ok(format!(
            "With direct attach, a pod waits {:.1} s for its volume, and with Kubernetes' usual attach step {:.1} s. The picture above shows that\n\
             [measurement](bench/README.md#pods).\n",
            median("direct")?,
            median("attacher")?
        ))
    }

    /// The machines and the figures, in Markdown.
    pub(crate) fn summary(&self) -> String {
        let mut text = format!("{}; {}; {}.", self.date, self.host, self.machines);
        if let Some(program) = &self.program {
            let _ = write!(text, " The driver was `{program}`.");
        }
        text.push_str(
            "\n\n| figure | value | 95 % interval | bar | |\n| --- | ---: | --- | ---: | --- |\n",
        );
        for figure in &self.figures {
            let (word, name, value, bar) = (figure.word(), figure.name, figure.shown(), figure.bar);
            let _ = writeln!(
                text,
                "| {name} | {value} | {} | {bar:.2} | {word} |",
                figure.range()
            );
        }
        for reason in &self.failed {
            let _ = writeln!(text, "\nNot everything was measured: {reason}");
        }
        text
    }

    /// Tables in Markdown, and the plot in this file.
    pub(super) fn markdown(&self, plot: Option<&str>) -> String {
        let mut text = self.summary();
        if let Some(file) = plot {
            let _ = writeln!(text, "\n![how long pods wait]({file})");
        }
        self.write_series(&mut text);
        self.write_steps(&mut text);
        text
    }

    fn write_series(&self, text: &mut String) {
        text.push_str(
            "\n| | variant | p50 | p90 | lowest | highest | unit | values |\n\
             | --- | --- | ---: | ---: | ---: | ---: | --- | ---: |\n",
        );
        for (name, meaning, unit) in MEANINGS {
            for series in self.series.iter().filter(|series| series.figure == name) {
                let shown = [50, 90, 0, 100].map(|p| format!("{:.2}", series.percentile(p)));
                let (variant, shown) = (&series.variant, shown.join(" | "));
                let count = series.values.len();
                let _ = writeln!(
                    text,
                    "| {meaning} | {variant} | {shown} | {unit} | {count} |"
                );
            }
        }
    }

    fn write_steps(&self, text: &mut String) {
        text.push_str(
            "\nThe steps, each with its median and its share of the time of all pods:\n\n\
             | | variant | steps |\n| --- | --- | --- |\n",
        );
        for (name, meaning, _) in MEANINGS {
            for whole in self.series.iter().filter(|series| series.figure == name) {
                let steps = steps_of(whole, &self.series);
                if !steps.is_empty() {
                    let _ = writeln!(text, "| {meaning} | {} | {steps} |", whole.variant);
                }
            }
        }
    }
}

fn steps_of(whole: &Series, all: &[Series]) -> String {
    let step = |series: &Series| {
        let (figure, step) = series.figure.split_once('/')?;
        let (median, share) = (series.percentile(50), 100.0 * series.mean() / whole.mean());
        let is_own = whole.is(figure, &series.variant);
        is_own.then(|| format!("{step} {median:.2} s, {share:.0} %"))
    };
    all.iter().filter_map(step).collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests {
    use super::super::series::series;
    use super::*;

    #[test]
    fn a_step_is_shown_with_its_share_of_its_own_variant() {
        let all = [
            series("move", "direct", &[2.0, 6.0]),
            series("move/stage", "direct", &[1.0, 1.0]),
            series("move/stage", "attacher", &[5.0]),
        ];
        assert_eq!(steps_of(&all[0], &all), "stage 1.00 s, 25 %");
    }
}
