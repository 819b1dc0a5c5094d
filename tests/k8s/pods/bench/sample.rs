//! The wait of one pod, divided into steps, and how values reach the benchmark.

use zvolt_bench_runner::pods::Series;

use super::journal::Start;

/// A wait of one pod.
pub(super) struct Sample {
    begin: f64,
    /// The name and the end of each step.
    steps: Vec<(&'static str, f64)>,
}

impl Sample {
    /// A wait from `begin`, with these steps before the start on the node.
    pub(super) fn new(begin: f64, before: &[(&'static str, f64)], start: &Start) -> Self {
        let on_node = [
            ("until kubelet begins to mount", start.begun),
            ("stage", start.staged.unwrap()),
            ("publish", start.mounted),
        ];
        Self::of(begin, [before, &on_node].concat())
    }

    pub(super) fn of(begin: f64, steps: Vec<(&'static str, f64)>) -> Self {
        Self { begin, steps }
    }

    /// When the step before this one ended.
    fn before(&self, step: usize) -> f64 {
        let ends = self.steps[..step].iter().map(|(_, end)| *end);
        // Steps on different machines may overlap.
        ends.fold(self.begin, f64::max)
    }
}

/// Records the whole waits, and each of their steps.
pub(super) fn record_waits(figure: &str, variant: &str, samples: &[Sample]) {
    let wholes = samples
        .iter()
        .map(|one| one.before(one.steps.len()) - one.begin);
    record(figure, variant, wholes);
    record_steps(figure, variant, samples);
}

/// Records only the steps.
pub(super) fn record_steps(figure: &str, variant: &str, samples: &[Sample]) {
    let steps = samples.iter().take(1).flat_map(|one| &one.steps);
    for (step, (name, _)) in steps.enumerate() {
        let lengths = samples
            .iter()
            .map(|one| one.before(step + 1) - one.before(step));
        record(&format!("{figure}/{name}"), variant, lengths);
    }
    let is_after_begin = |one: &Sample| one.steps.last().unwrap().1 > one.begin;
    assert!(
        samples.iter().all(is_after_begin),
        "{figure} ended before it began"
    );
}

/// Prints values, and passes them to the benchmark.
pub(super) fn record(figure: &str, variant: &str, values: impl Iterator<Item = f64>) {
    let series = Series {
        figure: figure.into(),
        variant: variant.into(),
        values: values.collect(),
    };
    crate::print_uncaptured(&format!("{figure}, {variant}: {:.2?}", series.values));
    series.append().unwrap();
}
