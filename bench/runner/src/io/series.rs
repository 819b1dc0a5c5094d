//! The times of one job on one volume, and how two such series are compared.

use anyhow::{Result, ensure};
use hdrhistogram::Histogram;

/// What the rounds of a job have measured on one volume.
#[derive(Debug)]
pub(super) struct Series {
    pub(super) volume: String,
    /// For each round, its length divided by the number of its operations.
    seconds_per_operation: Vec<f64>,
    /// The latencies of all operations, in nanoseconds.
    latencies: Histogram<u64>,
}

impl Series {
    pub(super) fn new(volume: &str) -> Result<Self> {
        Ok(Self {
            volume: volume.to_owned(),
            seconds_per_operation: Vec::new(),
            latencies: Histogram::new(3)?,
        })
    }

    /// Adds a round of this length. Each latency, in nanoseconds, comes with the number of operations that had it.
    pub(super) fn add_round(
        &mut self,
        seconds: f64,
        latencies: impl IntoIterator<Item = (u64, u64)>,
    ) -> Result<()> {
        let before = self.latencies.len();
        for (nanos, count) in latencies {
            self.latencies.record_n(nanos, count)?;
        }
        let operations = self.latencies.len() - before;
        ensure!(
            operations > 0,
            "a round on {} has completed nothing",
            self.volume
        );
        self.seconds_per_operation.push(seconds / operations as f64);
        Ok(())
    }

    /// Operations per second in the median round.
    pub(super) fn rate(&self) -> f64 {
        1.0 / quartiles(self.seconds_per_operation.clone())[1]
    }

    pub(super) fn milliseconds_at(&self, percentile: f64) -> f64 {
        self.latencies.value_at_percentile(percentile) as f64 / 1e6
    }

    /// Its time divided by that of another series. One with another number of rounds has not taken turns with it, so only their medians
    /// can be compared.
    pub(super) fn time_against(&self, other: &Self) -> f64 {
        match self.seconds_per_operation.len() == other.seconds_per_operation.len() {
            true => self.ratio_to(other)[1],
            false => other.rate() / self.rate(),
        }
    }

    /// Divides the time of each round by that of the same round of another series. Gives the quartiles of these ratios.
    pub(super) fn ratio_to(&self, other: &Self) -> [f64; 3] {
        let pairs = self
            .seconds_per_operation
            .iter()
            .zip(&other.seconds_per_operation);
        quartiles(pairs.map(|(own, other)| own / other).collect())
    }
}

fn quartiles(mut values: Vec<f64>) -> [f64; 3] {
    values.sort_by(f64::total_cmp);
    [1, 2, 3].map(|quarter| {
        let place = (values.len() - 1) * quarter;
        values[place / 4].midpoint(values[place.div_ceil(4)])
    })
}

/// The order in which volumes take turns. Every second round goes backwards, so that none always follows the same other one.
pub(super) fn turns(volumes: usize, rounds: usize) -> impl Iterator<Item = usize> {
    (0..rounds).flat_map(move |round| {
        (0..volumes).map(move |place| {
            if round % 2 == 0 {
                place
            } else {
                volumes - 1 - place
            }
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_that_slows_down_does_not_change_a_ratio() {
        let series = |operations: [u64; 4]| {
            let mut series = Series::new("volume").unwrap();
            for count in operations {
                series.add_round(1.0, [(1000, count)]).unwrap();
            }
            series
        };
        assert_eq!(
            series([128, 64, 16, 8]).ratio_to(&series([64, 32, 8, 4])),
            [0.5; 3]
        );
        assert_eq!(turns(3, 2).collect::<Vec<_>>(), [0, 1, 2, 2, 1, 0]);
    }
}
