//! Histograms of how long operations and their steps took since the process started, for `/metrics`.

use std::borrow::Cow;
use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};

use super::Operation;

/// Upper bounds in seconds. They range from a fast step to a pool in trouble, and are few because every step has its own
/// histogram.
const BUCKETS: [f64; 9] = [0.001, 0.004, 0.016, 0.064, 0.25, 1.0, 4.0, 16.0, 64.0];

const OK: &str = "ok";
const FAILED: &str = "failed";

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct OperationLabels {
    operation: Cow<'static, str>,
    outcome: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StepLabels {
    operation: Cow<'static, str>,
    step: Cow<'static, str>,
    outcome: &'static str,
}

/// Duration histograms, by operation and by step.
#[derive(Debug, Clone)]
pub struct Totals {
    operations: Family<OperationLabels, Histogram>,
    steps: Family<StepLabels, Histogram>,
}

impl Default for Totals {
    fn default() -> Self {
        let histogram = || Histogram::new(BUCKETS);
        Self {
            operations: Family::new_with_constructor(histogram),
            steps: Family::new_with_constructor(histogram),
        }
    }
}

impl Totals {
    /// Exports these operations with a count of zero before they first run. Prometheus uses the first value of a new series as its
    /// baseline, so it would otherwise miss the first run.
    pub fn start_at_zero(&self, operations: &[&'static str]) {
        for operation in operations {
            for outcome in [OK, FAILED] {
                let operation = Cow::Borrowed(*operation);
                let labels = OperationLabels { operation, outcome };
                drop(self.operations.get_or_create(&labels));
            }
        }
    }

    /// Adds an operation that has ended.
    pub(super) fn add(&self, ended: &Operation) {
        let labels = OperationLabels {
            operation: ended.name.clone(),
            outcome: outcome(ended.error.as_ref()),
        };
        self.operations
            .get_or_create(&labels)
            .observe(seconds(ended.total));
        for step in &ended.steps {
            let labels = StepLabels {
                operation: ended.name.clone(),
                step: step.name.clone(),
                outcome: outcome(step.error.as_ref()),
            };
            self.steps
                .get_or_create(&labels)
                .observe(seconds(step.duration));
        }
    }

    /// Registers the histograms with the metrics registry.
    pub fn register(&self, registry: &mut Registry) {
        registry.register_with_unit(
            "operation_duration",
            "How long CSI calls, the agents' operations and the waits of pods (pod.wait) took",
            Unit::Seconds,
            self.operations.clone(),
        );
        registry.register_with_unit(
            "step_duration",
            "How long their steps took, with the names that zvolt trace shows",
            Unit::Seconds,
            self.steps.clone(),
        );
    }
}

fn outcome(error: Option<&String>) -> &'static str {
    match error {
        None => OK,
        Some(_) => FAILED,
    }
}

fn seconds(nanos: u64) -> f64 {
    Duration::from_nanos(nanos).as_secs_f64()
}
