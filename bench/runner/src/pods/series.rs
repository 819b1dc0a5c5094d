//! The values that the tests measure, and the file in which they pass them on.

use std::env;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

/// The variable with the file to which the tests append a line of JSON for each [`Series`].
pub const FIGURES: &str = "ZVOLT_BENCH_FIGURES";

/// The values of one figure in one variant.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Series {
    /// What was measured. `move/stage` is a step of `move`.
    pub figure: String,
    /// `direct`, `attacher`, `emptyDir`, or `second` for the pod after the first.
    pub variant: String,
    /// Seconds, or MiB for `memory`.
    pub values: Vec<f64>,
}

impl Series {
    /// Appends it to the file of the benchmark, if one runs.
    pub fn append(&self) -> Result<()> {
        let Some(path) = env::var_os(FIGURES) else {
            return Ok(());
        };
        let line = format!("{}\n", serde_json::to_string(self)?);
        let file = File::options().create(true).append(true).open(&path);
        file.and_then(|mut file| file.write_all(line.as_bytes()))
            .with_context(|| format!("append to {path:?}"))
    }

    /// Reads a file. Lines of the same figure and variant become one series.
    pub(super) fn read(path: &Path) -> Result<Vec<Self>> {
        let text = fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
        let mut all: Vec<Self> = Vec::new();
        for line in text.lines() {
            let new: Self = serde_json::from_str(line).with_context(|| format!("read {line:?}"))?;
            match all.iter_mut().find(|old| old.is(&new.figure, &new.variant)) {
                Some(old) => old.values.extend(new.values),
                None => all.push(new),
            }
        }
        all.retain(|series| !series.values.is_empty());
        Ok(all)
    }

    pub(super) fn is(&self, figure: &str, variant: &str) -> bool {
        self.figure == figure && self.variant == variant
    }

    /// The value that so many percent do not exceed, interpolated between its two neighbours. It must have values.
    pub(super) fn percentile(&self, percent: u8) -> f64 {
        let mut sorted = self.values.clone();
        sorted.sort_by(f64::total_cmp);
        let place = (sorted.len() - 1) * usize::from(percent);
        let (low, high) = (sorted[place / 100], sorted[place.div_ceil(100)]);
        low + (high - low) * (place % 100) as f64 / 100.0
    }

    pub(super) fn mean(&self) -> f64 {
        self.values.iter().sum::<f64>() / self.values.len() as f64
    }
}

#[cfg(test)]
pub(super) fn series(figure: &str, variant: &str, values: &[f64]) -> Series {
    Series {
        figure: figure.into(),
        variant: variant.into(),
        values: values.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_percentile_lies_between_its_neighbours() {
        let four = series("start", "direct", &[40.0, 10.0, 30.0, 20.0]);
        assert_eq!(
            [0, 50, 90, 100].map(|p| four.percentile(p)),
            [10.0, 25.0, 37.0, 40.0]
        );
        assert_eq!(series("burst", "direct", &[7.0]).percentile(90), 7.0);
    }

    #[test]
    fn lines_of_the_same_figure_and_variant_are_joined() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let lines = [
            series("burst", "direct", &[1.0]),
            series("memory", "direct", &[]),
            series("burst", "direct", &[2.0]),
        ];
        let lines = lines.map(|series| serde_json::to_string(&series).unwrap());
        fs::write(&file, lines.join("\n")).unwrap();
        let joined = series("burst", "direct", &[1.0, 2.0]);
        assert_eq!(Series::read(file.path()).unwrap(), [joined]);
    }
}
