//! The figures with their bars, and how they follow from the series.

use serde::Serialize;

use super::{Part, Series};

/// How a figure follows from the series of this name, with direct attach.
#[derive(Debug, Clone, Copy)]
enum Formula {
    /// A percentile, divided by that of another variant.
    Ratio(&'static str, u8, &'static str),
    /// The share of the values that are not zero.
    NotZero(&'static str),
    /// The highest value, in MiB.
    Highest(&'static str),
}

use Formula::{Highest, NotZero, Ratio};

/// Each figure: its part, name, formula and bar.
#[rustfmt::skip]
const FIGURES: [(Part, &str, Formula, f64); 12] = [
    (Part::Start, "arrival to mounted, against the attacher, p50", Ratio("start", 50, "attacher"), 0.25),
    (Part::Start, "arrival to mounted, against the attacher, p90", Ratio("start", 90, "attacher"), 0.25),
    (Part::Start, "arrival until the mount begins, against an emptyDir, p50", Ratio("begin", 50, "emptyDir"), 1.5),
    (Part::Start, "share of the pods that wait for their admission", NotZero("admission"), 0.1),
    (Part::Move, "a move, against the attacher, p50", Ratio("move", 50, "attacher"), 0.25),
    (Part::Move, "a move, against the attacher, p90", Ratio("move", 90, "attacher"), 0.25),
    (Part::Claim, "a new claim to mounted, against the attacher, p50", Ratio("claim", 50, "attacher"), 0.4),
    (Part::Claim, "a new claim to mounted, against the attacher, p90", Ratio("claim", 90, "attacher"), 0.4),
    (Part::Failover, "failover by policy, against the taint with the attacher, p50", Ratio("failover", 50, "attacher"), 0.3),
    (Part::First, "the first pod after an installation, against the second", Ratio("first", 50, "second"), 1.5),
    (Part::Burst, "the last admission of 110 pods, against the attacher", Ratio("burst", 50, "attacher"), 0.2),
    (Part::Memory, "the controller's memory with 10,000 pods", Highest("memory"), 64.0),
];

/// One figure.
#[derive(Debug, Clone, Serialize)]
pub struct Figure {
    /// Its name.
    pub name: &'static str,
    /// Its value, unless it was not measured.
    pub value: Option<f64>,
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

    /// The value with its unit.
    pub(super) fn shown(&self) -> String {
        match self.value {
            Some(value) => format!("{value:.2} {}", self.unit).trim_end().into(),
            None => "not measured".into(),
        }
    }
}

impl Formula {
    fn value(self, all: &[Series]) -> Option<f64> {
        let find = |figure, variant| all.iter().find(|series| series.is(figure, variant));
        let (Ratio(figure, ..) | NotZero(figure) | Highest(figure)) = self;
        let direct = find(figure, "direct")?;
        Some(match self {
            Ratio(_, percent, other) => {
                direct.percentile(percent) / find(figure, other)?.percentile(percent)
            }
            NotZero(_) => {
                let some = direct.values.iter().filter(|value| **value != 0.0);
                some.count() as f64 / direct.values.len() as f64
            }
            Highest(_) => direct.percentile(100),
        })
    }

    fn unit(self) -> &'static str {
        match self {
            Ratio(..) => "×",
            NotZero(_) => "",
            Highest(_) => "MiB",
        }
    }
}

/// The figures of these parts.
pub(super) fn of(parts: &[Part], series: &[Series]) -> Vec<Figure> {
    let wanted = FIGURES.iter().filter(|(part, ..)| parts.contains(part));
    let figure = |&(_, name, formula, bar): &(Part, &'static str, Formula, f64)| Figure {
        name,
        value: formula.value(series),
        bar,
        unit: formula.unit(),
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
