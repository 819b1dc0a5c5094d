//! The metrics of trims.

use std::fmt;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;

use super::table::Totals;
use crate::node::Node;
use crate::ops::Locked as _;
use crate::telemetry::metrics::encode_gauges;

/// The metrics of trims. They come from memory.
#[derive(Debug)]
pub enum TrimMetrics {
    /// Those of this node.
    Of(Arc<Node>),
    /// Made-up ones, for the reference.
    #[cfg(test)]
    Example,
}

impl TrimMetrics {
    /// The totals, and when each volume was last trimmed.
    fn read(&self) -> (Totals, Vec<(String, u64)>) {
        match self {
            Self::Of(node) => {
                let table = node.trims.table.locked();
                let notes = table.volumes.values().map(|entry| &entry.note);
                let times = notes.filter_map(|note| Some((note.volume.clone(), note.trimmed_at?)));
                (table.totals, times.collect())
            }
            #[cfg(test)]
            Self::Example => (Totals::default(), vec![("pvc-1".into(), 0)]),
        }
    }
}

impl Collector for TrimMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let (totals, times) = self.read();
        let help = "From a node: the trims that were completed, and those that were put off";
        let mut family = encoder.encode_descriptor("trims", help, None, MetricType::Counter)?;
        for (outcome, count) in [("trimmed", totals.trimmed), ("skipped", totals.skipped)] {
            family
                .encode_family(&[("outcome", outcome)])?
                .encode_counter::<NoLabelSet, _, u64>(&count, None)?;
        }
        for (name, help, value) in [
            (
                "trim_ranges",
                "From a node: the ranges that it has trimmed",
                totals.ranges as f64,
            ),
            (
                "trim_seconds",
                "From a node: how long its trims took, without their pauses",
                totals.time.as_secs_f64(),
            ),
        ] {
            encoder
                .encode_descriptor(name, help, None, MetricType::Counter)?
                .encode_counter::<NoLabelSet, _, u64>(&value, None)?;
        }
        let help = "From a node: when it has last completed a trim of this mount";
        let samples = times
            .into_iter()
            .map(|(volume, at)| ([("volume", volume)], at as i64));
        encode_gauges(
            &mut encoder,
            ("volume_trimmed_timestamp_seconds", help, None),
            samples,
        )
    }
}
