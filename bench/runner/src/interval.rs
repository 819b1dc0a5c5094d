//! The 95 % confidence interval of a ratio of quantiles, by the bootstrap.
//!
//! Load on the host lasts for several rounds, so neighbouring samples are not independent. They are therefore drawn in blocks.

#![allow(
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "numbers of samples are small and positive"
)]

use std::fmt;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde::Serialize;

const RESAMPLES: usize = 2000;
/// With fewer samples, the bootstrap gives intervals that are much too narrow.
const FEWEST: usize = 8;
/// How far each end of a precise interval may be from the value.
const TOLERANCE: f64 = 0.1;

/// The range in which a figure lies.
#[derive(Debug, Clone, Copy, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Interval {
    /// Its ends; `None` if there are too few samples.
    pub ends: Option<[f64; 2]>,
    /// Whether both are within 10 % of the value.
    pub is_precise: bool,
}

impl Interval {
    /// For the sum of a quantile of some series, divided by that of others. Each series is in the order in which it was measured.
    pub fn of_ratio(dividend: &[&[f64]], divisor: &[&[f64]], share: f64) -> Self {
        if dividend.iter().chain(divisor).any(|one| one.len() < FEWEST) {
            return Self {
                ends: None,
                is_precise: false,
            };
        }
        let sum = |all: &[&[f64]]| all.iter().map(|one| quantile(one, share)).sum::<f64>();
        let value = sum(dividend) / sum(divisor);
        let mut random = StdRng::seed_from_u64(0);
        let mut drawn = |all: &[&[f64]]| {
            all.iter()
                .map(|one| quantile(&resample(one, &mut random), share))
                .sum::<f64>()
        };
        let ratios = Vec::from_iter((0..RESAMPLES).map(|_| drawn(dividend) / drawn(divisor)));
        let ends = [0.025, 0.975].map(|share| quantile(&ratios, share));
        Self {
            ends: Some(ends),
            is_precise: ends
                .iter()
                .all(|end| (end / value - 1.0).abs() <= TOLERANCE),
        }
    }
}

impl fmt::Display for Interval {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.ends {
            None => write!(f, "too few samples for an interval"),
            Some([low, high]) if self.is_precise => write!(f, "{low:.2} to {high:.2}"),
            Some([low, high]) => write!(f, "{low:.2} to {high:.2}, not within 10 %"),
        }
    }
}

/// The middle value, or the lower of the two in the middle.
pub fn median(values: &[f64]) -> f64 {
    quantile(values, 0.5)
}

fn quantile(values: &[f64], share: f64) -> f64 {
    let rank = (values.len() as f64 * share).ceil() as usize;
    *values
        .to_vec()
        .select_nth_unstable_by(rank.saturating_sub(1), f64::total_cmp)
        .1
}

fn resample(series: &[f64], random: &mut StdRng) -> Vec<f64> {
    let length = (series.len() as f64).cbrt() as usize;
    let starts = std::iter::repeat_with(|| random.random_range(0..series.len()));
    let positions = starts.flat_map(|start| start..start + length);
    positions
        .take(series.len())
        .map(|at| series[at % series.len()])
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The true ratio is 2.
    fn measured(count: usize, seed: u64) -> Interval {
        let mut random = StdRng::seed_from_u64(seed);
        let [slow, fast] = [2.0, 1.0].map(|typical| {
            Vec::from_iter((0..count).map(|_| typical * random.random_range(0.7..1.3)))
        });
        Interval::of_ratio(&[&slow], &[&fast], 0.5)
    }

    #[test]
    fn nearly_every_interval_contains_the_true_ratio() {
        let all = (0..40).map(|seed| measured(15, seed).ends.unwrap());
        let right = all
            .filter(|[low, high]| (*low..*high).contains(&2.0))
            .count();
        assert!(right >= 35, "{right}");
    }

    #[test]
    fn noisy_samples_are_precise_only_in_large_numbers() {
        assert_eq!(measured(3, 0).ends, None);
        assert!(!measured(10, 0).is_precise);
        assert!(measured(300, 0).is_precise);
    }
}
