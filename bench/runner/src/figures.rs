//! The benchmark's figures, with their bars and guards, and how they follow from the samples.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Context, Result};
use hdrhistogram::Histogram;
use serde::Serialize;
use zvolt_bench::sample::{Sample, Side};

use super::interval::Interval;
use super::measure::Measured;
use super::scale::STORM;

/// An empty histogram for microseconds up to an hour, with three digits.
fn histogram() -> Result<Histogram<u64>> {
    Ok(Histogram::new_with_bounds(1, 3_600_000_000, 3)?)
}

/// How long one side took for one kind of work.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Distribution {
    /// The case: `ext4`, `local`, …
    pub case: String,
    /// The work: `attach`, `detach`, …
    pub what: String,
    /// The side: the driver, the floor or child processes.
    pub side: Side,
    /// The number of samples.
    pub count: u64,
    /// The samples in their order, milliseconds.
    pub samples: Vec<f64>,
    /// Median, milliseconds.
    pub p50: f64,
    /// 90th percentile, milliseconds.
    pub p90: f64,
    /// 99th percentile, milliseconds.
    pub p99: f64,
    /// The longest, milliseconds.
    pub max: f64,
    /// Medians of the steps in milliseconds, in the order of the steps.
    pub steps: Vec<(String, f64)>,
}

/// One figure, with the values that it is compared with.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Figure {
    /// Its name.
    pub name: String,
    /// Its value: mostly a ratio.
    pub value: f64,
    /// `None` if it is not a ratio of times.
    pub interval: Option<Interval>,
    /// The highest value that the product shall reach in the end.
    pub bar: f64,
    /// The highest value that a change may lead to on emulated machines: the results of several runs, with room for noise
    /// (`bench/README.md`). The same as the bar if emulation does not matter.
    pub guard: f64,
    /// The unit of all three.
    pub unit: &'static str,
}

impl Figure {
    /// Whether the bar is met.
    pub fn is_ok(&self) -> bool {
        self.value <= self.bar
    }

    /// Whether it is below its guard.
    pub fn is_guarded(&self) -> bool {
        self.value <= self.guard
    }

    pub(super) fn interval_text(&self) -> String {
        self.interval
            .as_ref()
            .map(Interval::to_string)
            .unwrap_or_default()
    }

    /// The word in reports that tells whether the bar is met.
    pub(super) fn word(&self) -> &'static str {
        if self.is_ok() { "ok" } else { "short" }
    }
}

impl fmt::Display for Figure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            name,
            value,
            bar,
            guard,
            unit,
            ..
        } = self;
        let short = if self.is_ok() { "" } else { ", short of it" };
        write!(
            f,
            "{name}: {value:.2} {unit} (at most {guard:.2}; bar {bar:.2}{short})"
        )
    }
}

/// The distributions of all samples.
pub(super) fn distributions(measured: &Measured) -> Result<Vec<Distribution>> {
    let mut all = Vec::new();
    for (case, samples) in &measured.cases {
        let mut groups: BTreeMap<(&str, Side), Vec<&Sample>> = BTreeMap::new();
        for sample in samples {
            groups
                .entry((&sample.what, sample.side))
                .or_default()
                .push(sample);
        }
        for ((what, side), samples) in groups {
            all.push(distribution(case, what, side, &samples)?);
        }
    }
    Ok(all)
}

fn distribution(case: &str, what: &str, side: Side, samples: &[&Sample]) -> Result<Distribution> {
    let mut whole = histogram()?;
    let mut steps: Vec<(String, Histogram<u64>)> = Vec::new();
    for sample in samples {
        whole.record(sample.nanos.div_ceil(1000))?;
        for (name, nanos) in &sample.steps {
            let at = match steps.iter().position(|(known, _)| known == name) {
                Some(at) => at,
                None => {
                    steps.push((name.clone(), histogram()?));
                    steps.len() - 1
                }
            };
            steps[at].1.record(nanos.div_ceil(1000))?;
        }
    }
    #[allow(clippy::cast_precision_loss, reason = "microseconds of a minute fit")]
    let ms = |micros: u64| micros as f64 / 1000.0;
    let at = |quantile: f64| ms(whole.value_at_quantile(quantile));
    Ok(Distribution {
        case: case.into(),
        what: what.into(),
        side,
        count: whole.len(),
        samples: samples
            .iter()
            .map(|one| ms(one.nanos.div_ceil(1000)))
            .collect(),
        p50: at(0.5),
        p90: at(0.9),
        p99: at(0.99),
        max: ms(whole.max()),
        steps: steps
            .into_iter()
            .map(|(name, h)| (name, ms(h.value_at_quantile(0.5))))
            .collect(),
    })
}

/// Names a distribution: case, work and side.
type Key = (&'static str, &'static str, Side);

/// A figure that is the sum of some distributions' quantiles, divided by the sum of others'.
struct Ratio {
    name: &'static str,
    quantile: Quantile,
    dividend: &'static [Key],
    divisor: &'static [Key],
    bar: f64,
    guard: f64,
}

#[derive(Clone, Copy)]
enum Quantile {
    P50,
    P99,
}

/// How many samples a 99th percentile needs: with fewer it would be the longest one.
const ENOUGH_FOR_P99: u64 = 100;

const fn p50(
    name: &'static str,
    dividend: &'static [Key],
    divisor: &'static [Key],
    (bar, guard): (f64, f64),
) -> Ratio {
    Ratio {
        name,
        quantile: Quantile::P50,
        dividend,
        divisor,
        bar,
        guard,
    }
}

/// The figures of every run.
const RATIOS: [Ratio; 17] = {
    use Side::{Baseline, Driver, Floor};
    const COLD: &[Key] = &[("ext4", "attach", Driver)];
    const WARM: &[Key] = &[("ext4", "warm attach", Driver)];
    const COLD_FLOOR: &[Key] = &[("ext4", "attach", Floor)];
    const LOCAL: &[Key] = &[("local", "attach", Driver)];
    const DETACH: &[Key] = &[("ext4", "detach", Driver)];
    const ADMIT: &[Key] = &[("admit", "admit", Driver)];
    const ALL: &[Key] = &[("create", "create", Driver), ADMIT[0], COLD[0]];
    const ADMIT_FLOOR: &[Key] = &[("admit", "admit", Floor)];
    const ALL_FLOORS: &[Key] = &[("create", "create", Floor), ADMIT_FLOOR[0], COLD_FLOOR[0]];
    const DETACH_FLOOR: &[Key] = &[("ext4", "detach", Floor)];
    const LOCAL_FLOOR: &[Key] = &[("local", "attach", Floor)];
    [
        p50(
            "stage + publish, existing ext4, cold, against the floor",
            COLD,
            COLD_FLOOR,
            (1.10, 2.2),
        ),
        Ratio {
            quantile: Quantile::P99,
            ..p50("the same, 99th percentile", COLD, COLD_FLOOR, (1.40, 3.0))
        },
        p50(
            "the same against child processes",
            COLD,
            &[("ext4", "attach", Baseline)],
            (0.15, 0.3),
        ),
        p50(
            "warm stage + publish (pooled), against the cold floor",
            WARM,
            COLD_FLOOR,
            (0.65, 0.75),
        ),
        p50(
            "the same 200 ms after the admission, by the driver's timeline",
            &[("ahead", "attach", Driver)],
            COLD_FLOOR,
            (0.25, 0.75),
        ),
        p50(
            "the same of the first volume after a boot",
            &[("ahead", "attach after a boot", Driver)],
            COLD_FLOOR,
            (0.35, 0.75),
        ),
        // On a closed host, the kernel's authentication takes most of the time of these two, and would hide a slower driver.
        p50(
            "the same on an open host",
            &[("open", "attach after a boot", Driver)],
            &[("open", "attach", Floor)],
            (0.35, 0.75),
        ),
        p50(
            "cold stage + publish on an open host, against child processes",
            &[("open", "attach", Driver)],
            &[("open", "attach", Baseline)],
            (0.15, 0.3),
        ),
        p50(
            "unpublish + unstage against their floor",
            DETACH,
            DETACH_FLOOR,
            (1.10, 2.0),
        ),
        p50(
            "local stage + publish against its floor",
            LOCAL,
            LOCAL_FLOOR,
            (1.15, 5.0),
        ),
        p50(
            "stage + publish over NFS against bare mount calls",
            &[("shared", "attach", Driver)],
            &[("shared", "attach", Floor)],
            (1.30, 3.0),
        ),
        p50(
            "stage + publish, pooled, on a closed host against an open one",
            &[("closed", "attach when closed", Driver)],
            &[("closed", "attach when open", Driver)],
            (1.05, 2.0),
        ),
        p50(
            "stage + publish with mutual CHAP, against without",
            &[("authenticated", "attach with mutual-chap", Driver)],
            &[("authenticated", "attach with nothing", Driver)],
            (2.0, 4.0),
        ),
        p50(
            "the same with TLS",
            &[("authenticated", "attach with tls", Driver)],
            &[("authenticated", "attach with nothing", Driver)],
            (2.0, 4.0),
        ),
        p50(
            "a read of 4 KiB with TLS, against without",
            &[("authenticated", "read with tls", Driver)],
            &[("authenticated", "read with nothing", Driver)],
            (1.6, 4.0),
        ),
        p50(
            "create to published, new volume, against its floors",
            ALL,
            ALL_FLOORS,
            (1.30, 2.6),
        ),
        p50(
            "controller publish against its configfs writes",
            ADMIT,
            ADMIT_FLOOR,
            (3.0, 15.0),
        ),
    ]
};

/// The figures of a run with many volumes.
const OF_MANY: [Ratio; 7] = {
    use Side::{Driver, Floor};
    const FEW: &[Key] = &[("beside few", "attach", Driver)];
    const MANY: &[Key] = &[("beside many", "attach", Driver)];
    const WALK: &[Key] = &[("looks", "volumes", Floor)];
    const START: &[Key] = &[("start", "export", Driver)];
    const START_FLOOR: &[Key] = &[("start", "export", Floor)];
    [
        p50(
            "stage + publish beside many staged, against few",
            MANY,
            FEW,
            (1.15, 3.0),
        ),
        p50(
            "the same, against the floor beside as many",
            MANY,
            &[("beside many", "attach", Floor)],
            (1.10, 2.2),
        ),
        p50(
            "the same, warm",
            &[("beside many", "warm attach", Driver)],
            &[("beside few", "warm attach", Driver)],
            (1.15, 3.0),
        ),
        p50(
            "the same, warm, right behind its admission",
            &[("beside many", "attach just admitted", Driver)],
            &[("beside few", "attach just admitted", Driver)],
            (1.15, 3.0),
        ),
        p50(
            "agent start, against bare configfs writes",
            START,
            START_FLOOR,
            (1.5, 20.0),
        ),
        // On hardware, reading 4,000 attributes takes some 15 ms, and each command shall take less than 50 ms.
        p50(
            "zvolt volumes, against reading sysfs",
            &[("looks", "volumes", Driver)],
            WALK,
            (3.0, 20.0),
        ),
        p50(
            "zvolt doctor, against the same",
            &[("looks", "doctor", Driver)],
            WALK,
            (3.0, 20.0),
        ),
    ]
};

pub(super) fn find(all: &[Distribution], (case, what, side): Key) -> Result<&Distribution> {
    let found = all
        .iter()
        .find(|d| d.case == case && d.what == what && d.side == side);
    found.with_context(|| format!("nothing was measured of {case} {what} {side:?}"))
}

impl Ratio {
    fn interval(&self, all: &[Distribution]) -> Result<Interval> {
        let series = |keys: &[Key]| -> Result<Vec<&[f64]>> {
            keys.iter()
                .map(|key| Ok(&find(all, *key)?.samples[..]))
                .collect()
        };
        let share = match self.quantile {
            Quantile::P50 => 0.5,
            Quantile::P99 => 0.99,
        };
        Ok(Interval::of_ratio(
            &series(self.dividend)?,
            &series(self.divisor)?,
            share,
        ))
    }
}

/// Whether each ratio of medians that this case is measured for is within 10 %.
pub(super) fn is_precise(measured: &Measured, case: &str) -> Result<bool> {
    let all = distributions(measured)?;
    for ratio in &RATIOS {
        if ratio.dividend[0].0 == case
            && matches!(ratio.quantile, Quantile::P50)
            && !ratio.interval(&all)?.is_precise
        {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The sum of one quantile of some distributions; `None` if one of them has too few samples for it.
fn sum(all: &[Distribution], keys: &[Key], quantile: Quantile) -> Result<Option<f64>> {
    let mut sum = 0.0;
    for key in keys {
        let found = find(all, *key)?;
        sum += match quantile {
            Quantile::P50 => found.p50,
            Quantile::P99 if found.count >= ENOUGH_FOR_P99 => found.p99,
            Quantile::P99 => return Ok(None),
        };
    }
    Ok(Some(sum))
}

const IDLE: &str = "anonymous memory of an idle node";
const TIMELINE: &str = "a step of the timeline, not emulated";

/// The names of the figures in the short benchmark.
pub(super) fn names() -> impl Iterator<Item = &'static str> {
    let ratios = RATIOS
        .iter()
        .filter(|r| matches!(r.quantile, Quantile::P50));
    ratios.map(|r| r.name).chain([IDLE, TIMELINE])
}

/// All figures.
pub(super) fn figures(all: &[Distribution], measured: &Measured) -> Result<Vec<Figure>> {
    let mut figures = Vec::new();
    let of_many: &[Ratio] = if measured.scale.is_some() {
        &OF_MANY
    } else {
        &[]
    };
    for ratio in RATIOS.iter().chain(of_many) {
        let dividend = sum(all, ratio.dividend, ratio.quantile)?;
        let divisor = sum(all, ratio.divisor, ratio.quantile)?;
        let (Some(dividend), Some(divisor)) = (dividend, divisor) else {
            continue;
        };
        figures.push(Figure {
            name: ratio.name.into(),
            value: dividend / divisor,
            interval: Some(ratio.interval(all)?),
            bar: ratio.bar,
            guard: ratio.guard,
            unit: "×",
        });
    }
    figures.extend(storm(all));
    let memory = |name: String, bytes: u64, bar| Figure {
        name,
        value: mib(bytes),
        interval: None,
        bar,
        guard: bar,
        unit: "MiB",
    };
    figures.push(memory(IDLE.into(), measured.anonymous, 4.0));
    figures.push(Figure {
        name: TIMELINE.into(),
        interval: None,
        value: f64::from(u32::try_from(measured.timeline).unwrap_or(u32::MAX)) / 1000.0,
        bar: 1.0,
        guard: 1.0,
        unit: "µs",
    });
    if let Some(scale) = &measured.scale {
        let many = scale.volumes;
        let staged = format!("resident memory of a node with {many} staged");
        figures.push(memory(staged, scale.node, 24.0));
        for (who, wakes) in [("node", scale.node_wakes), ("agent", scale.storage_wakes)] {
            figures.push(Figure {
                name: format!("wake-ups of an idle {who} with {many} volumes"),
                value: u32::try_from(wakes).unwrap_or(u32::MAX).into(),
                bar: 0.0,
                interval: None,
                guard: 100.0,
                unit: "/min",
            });
        }
    }
    Ok(figures)
}

/// When the hundredth of 110 pods that start together has its volume, compared with a pod that starts alone. Of 110, that is the
/// 90th percentile.
fn storm(all: &[Distribution]) -> Option<Figure> {
    let of = |what: &str| {
        let mut found = all.iter();
        found.find(|d| d.case == "storm" && d.what == what)
    };
    Some(Figure {
        name: format!("the hundredth of {STORM} at once, against one alone"),
        value: of(&format!("attach x{STORM}"))?.p90 / of("attach x1")?.p50,
        // The samples of one round are not independent, and there are only three rounds.
        interval: Some(Interval {
            ends: None,
            is_precise: false,
        }),
        bar: 20.0,
        guard: 100.0,
        unit: "×",
    })
}

#[allow(clippy::cast_precision_loss, reason = "bytes of one process fit")]
pub(super) fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(side: Side, millis: u64) -> Sample {
        Sample {
            side,
            what: "attach".into(),
            began: 0,
            nanos: millis * 1_000_000,
            steps: vec![("connect".into(), millis * 500_000)],
        }
    }

    #[test]
    fn each_kind_of_work_has_its_own_median() {
        let samples = [10, 30, 20].map(|ms| sample(Side::Driver, ms)).to_vec();
        let measured = Measured {
            cases: vec![("ext4".into(), samples)],
            ..Measured::default()
        };
        let all = distributions(&measured).unwrap();
        assert_eq!(all.len(), 1);
        assert!((all[0].p50 - 20.0).abs() < 0.1, "{:?}", all[0]);
        assert!((all[0].steps[0].1 - 10.0).abs() < 0.1);
        let none = sum(&all, &[("ext4", "attach", Side::Floor)], Quantile::P50);
        assert!(none.is_err());
    }

    #[test]
    fn few_samples_give_no_99th_percentile() {
        let key = [("ext4", "attach", Side::Driver)];
        for (count, is_enough) in [(99, false), (100, true)] {
            let samples = (0..count).map(|_| sample(Side::Driver, 7)).collect();
            let cases = vec![("ext4".into(), samples)];
            let all = distributions(&Measured {
                cases,
                ..Measured::default()
            })
            .unwrap();
            let p99 = sum(&all, &key, Quantile::P99).unwrap();
            assert_eq!(p99.is_some(), is_enough);
            assert!(sum(&all, &key, Quantile::P50).unwrap().is_some());
        }
    }

    #[test]
    fn a_figure_is_compared_with_its_bar_and_its_guard() {
        let figure = |value| Figure {
            name: String::new(),
            interval: None,
            value,
            bar: 1.1,
            guard: 2.0,
            unit: "×",
        };
        assert!(figure(1.1).is_ok());
        assert!(!figure(1.11).is_ok() && figure(1.11).is_guarded());
        assert!(!figure(2.01).is_guarded());
    }
}
