//! The figures with their bars, and how they follow from the series.

use serde::Serialize;

use super::{Part, Series};
use crate::interval::Interval;

/// How a figure follows from the series of this name, with direct attach unless it says otherwise.
#[derive(Debug, Clone, Copy)]
enum Formula {
    /// A percentile, divided by that of another variant.
    Ratio(&'static str, u8, &'static str),
    /// The median, divided by that of the series of another part. It is left out unless that part is measured too.
    Against(&'static str, Part),
    /// The median, divided by that of another series. Both are with the attacher.
    PartOf(&'static str, &'static str),
    /// The share of the values that are not zero.
    NotZero(&'static str),
    /// The highest value, in MiB.
    Highest(&'static str),
}

use Formula::{Against, Highest, NotZero, PartOf, Ratio};

/// Each figure: its part, name, formula and bar.
#[rustfmt::skip]
const FIGURES: [(Part, &str, Formula, f64); 14] = [
    (Part::Start, "arrival to mounted, against the attacher, p50", Ratio("start", 50, "attacher"), 0.25),
    (Part::Start, "arrival to mounted, against the attacher, p90", Ratio("start", 90, "attacher"), 0.25),
    (Part::Start, "arrival until the mount begins, against an emptyDir, p50", Ratio("begin", 50, "emptyDir"), 1.5),
    (Part::Start, "share of the pods that wait for their admission", NotZero("admission"), 0.1),
    (Part::Move, "a move, against the attacher, p50", Ratio("move", 50, "attacher"), 0.25),
    (Part::Move, "a move, against the attacher, p90", Ratio("move", 90, "attacher"), 0.25),
    (Part::Claim, "a new claim to mounted, against the attacher, p50", Ratio("claim", 50, "attacher"), 0.4),
    (Part::Claim, "a new claim to mounted, against the attacher, p90", Ratio("claim", 90, "attacher"), 0.4),
    (Part::Claim, "the driver's share of a new claim's wait with the attacher, p50", PartOf("calls", "claim"), 0.15),
    (Part::Claim, "a new claim to mounted, against an existing one, p50", Against("claim", Part::Start), 2.0),
    (Part::Failover, "failover by policy, against the taint with the attacher, p50", Ratio("failover", 50, "attacher"), 0.3),
    (Part::First, "the first pod after an installation, against the second", Ratio("first", 50, "second"), 1.5),
    (Part::Burst, "the last admission of 110 pods, against the attacher", Ratio("burst", 50, "attacher"), 0.15),
    (Part::Memory, "the controller's memory with 10,000 pods", Highest("memory"), 64.0),
];

/// One figure.
#[derive(Debug, Clone, Serialize)]
pub struct Figure {
    /// Its name.
    pub name: &'static str,
    /// Its value, unless it was not measured.
    pub value: Option<f64>,
    /// Where the value lies, if it is a ratio.
    pub interval: Option<Interval>,
    /// The highest value that meets the bar.
    pub bar: f64,
    /// The unit of both.
    pub unit: &'static str,
}

impl Figure {
    /// Whether it was measured and meets its bar.
    pub(super) fn is_ok(&self) -> bool {
        self.value.is_some_and(|value| value <= self.bar)
    }

    /// The word in reports that tells whether the bar is met.
    pub(super) fn word(&self) -> &'static str {
        match self.value {
            None => "FAILED",
            Some(_) if self.is_ok() => "ok",
            Some(_) => "short",
        }
    }

    /// The interval, or nothing.
    pub(super) fn range(&self) -> String {
        self.interval
            .map(|interval| interval.to_string())
            .unwrap_or_default()
    }

    /// The value with its unit.
    pub(super) fn shown(&self) -> String {
        match self.value {
            Some(value) => format!("{value:.2} {}", self.unit).trim_end().into(),
            None => "not measured".into(),
        }
    }
}

impl Formula {
    fn evaluate(self, all: &[Series]) -> Option<(f64, Option<Interval>)> {
        let find = |figure, variant| all.iter().find(|series| series.is(figure, variant));
        let ratio = |one: &Series, other: &Series, percent| {
            let share = f64::from(percent) / 100.0;
            let interval = Interval::of_ratio(&[&one.values], &[&other.values], share);
            (
                one.percentile(percent) / other.percentile(percent),
                Some(interval),
            )
        };
        let direct = |figure| find(figure, "direct");
        Some(match self {
            Ratio(figure, percent, other) => ratio(direct(figure)?, find(figure, other)?, percent),
            Against(figure, part) => ratio(direct(figure)?, direct(part.name())?, 50),
            PartOf(part, whole) => ratio(find(part, "attacher")?, find(whole, "attacher")?, 50),
            NotZero(figure) => {
                let values = &direct(figure)?.values;
                let some = values.iter().filter(|value| **value != 0.0);
                (some.count() as f64 / values.len() as f64, None)
            }
            Highest(figure) => (direct(figure)?.percentile(100), None),
        })
    }

    fn unit(self) -> &'static str {
        match self {
            Ratio(..) | Against(..) => "×",
            PartOf(..) | NotZero(_) => "",
            Highest(_) => "MiB",
        }
    }
}

/// The figures of these parts.
pub(super) fn of(parts: &[Part], series: &[Series]) -> Vec<Figure> {
    let wanted = FIGURES.iter().filter(|(part, _, formula, _)| {
        parts.contains(part) && !matches!(formula, Against(_, other) if !parts.contains(other))
    });
    let figure = |&(_, name, formula, bar): &(Part, &'static str, Formula, f64)| {
        let (value, interval) = formula.evaluate(series).unzip();
        Figure {
            name,
            value,
            interval: interval.flatten(),
            bar,
            unit: formula.unit(),
        }
    };
    wanted.map(figure).collect()
}

#[cfg(test)]
mod tests {
    use super::super::series::series;
    use super::*;

    fn words(part: Part, series: &[Series]) -> Vec<&'static str> {
        of(&[part], series).iter().map(Figure::word).collect()
    }

    #[test]
    fn a_slow_tenth_misses_the_bar_of_p90_only() {
        let all = [
            series("move", "direct", &[1.0, 1.0, 1.0, 9.0]),
            series("move", "attacher", &[4.0, 8.0, 8.0, 12.0]),
        ];
        assert_eq!(words(Part::Move, &all), ["ok", "short"]);
    }

    #[test]
    fn a_new_claim_is_compared_with_an_existing_one_if_both_are_measured() {
        let all = [
            series("claim", "direct", &[3.0; 8]),
            series("start", "direct", &[2.0; 8]),
        ];
        let figure = of(&[Part::Start, Part::Claim], &all).pop().unwrap();
        assert_eq!(figure.range(), "1.50 to 1.50");
        assert!(
            of(&[Part::Claim], &all)
                .iter()
                .all(|alone| alone.name != figure.name)
        );
    }

    #[test]
    fn the_drivers_share_is_that_with_the_attacher() {
        let all = [
            series("claim", "direct", &[3.0; 8]),
            series("claim", "attacher", &[10.0; 8]),
            series("calls", "attacher", &[2.0; 8]),
        ];
        let figure = of(&[Part::Claim], &all).pop().unwrap();
        assert_eq!((figure.value, figure.word()), (Some(0.2), "short"));
    }

    #[test]
    fn a_figure_without_both_variants_has_failed() {
        let all = [series("burst", "direct", &[1.0])];
        assert_eq!(words(Part::Burst, &all), ["FAILED"]);
    }

    #[test]
    fn three_pods_of_thirty_may_wait_for_their_admission() {
        for (waiting, word) in [(3, "ok"), (4, "short")] {
            let mut waits = [0.0; 30];
            waits[..waiting].fill(0.001);
            let all = [series("admission", "direct", &waits)];
            assert_eq!(words(Part::Start, &all)[3], word);
        }
    }
}
