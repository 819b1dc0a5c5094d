//! The metrics of replicas. The controller reports them, so that a replica's age keeps rising while the volume's host is dead.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Mutex;

use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;

use crate::model::forgotten::Forgettable as _;
use crate::model::volume::Volume;
use crate::model::volume::copies::{CopyState, parse_moment};
use crate::ops::Locked as _;
use crate::telemetry::metrics::encode_gauges;

/// The replicas in the one store that this process serves.
pub static REPLICAS: Replicas = Replicas(Mutex::new(BTreeMap::new()));

/// The figures of each volume that has copies or should have one, by handle.
pub struct Replicas(Mutex<BTreeMap<String, Figures>>);

#[derive(Clone)]
struct Figures {
    labels: [(&'static str, String); 2],
    /// In seconds since the Unix epoch. This and the interval are `None` if the volume is to have no replica.
    as_of: Option<i64>,
    interval: Option<i64>,
    sent_bytes: Option<u64>,
    diverged: i64,
    unusable: Option<i64>,
}

impl Replicas {
    pub fn record(&self, volume: &Volume) {
        let Volume {
            metadata,
            spec,
            status,
        } = volume;
        let is_wanted = spec.replica.is_some() || !spec.tuning.replica_pool.is_empty();
        if volume.is_deleting() || volume.is_forgotten() || (!is_wanted && status.copies.is_empty())
        {
            return self.forget(&metadata.name);
        }
        let claim = spec
            .claim
            .as_ref()
            .map(|c| format!("{}/{}", c.namespace, c.name));
        let as_of = status
            .replicated_at
            .as_ref()
            .unwrap_or(&metadata.creation_timestamp);
        let has_diverged = |state| matches!(state, CopyState::Diverged | CopyState::FailedOver);
        let figures = Figures {
            labels: [
                ("volume", metadata.name.clone()),
                ("claim", claim.unwrap_or_default()),
            ],
            as_of: parse_moment(as_of)
                .filter(|_| is_wanted)
                .map(|millis| millis / 1000),
            interval: is_wanted.then(|| spec.tuning.interval().as_secs().cast_signed()),
            sent_bytes: volume.replica().map(|replica| replica.sent_bytes),
            unusable: volume.replica().map(|replica| {
                i64::from(replica.state == CopyState::Following && !replica.obstacle.is_empty())
            }),
            diverged: status
                .copies
                .iter()
                .map(|c| i64::from(has_diverged(c.state)))
                .sum(),
        };
        self.0.locked().insert(metadata.name.clone(), figures);
    }

    pub fn forget(&self, handle: &str) {
        self.0.locked().remove(handle);
    }

    pub fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let all: Vec<_> = self.0.locked().values().cloned().collect();
        let now = jiff::Timestamp::now().as_second();
        let mut gauge = |name: &str, help: &str, value: &dyn Fn(&Figures) -> Option<i64>| {
            let each = all
                .iter()
                .filter_map(|f| Some((f.labels.clone(), value(f)?)));
            encode_gauges(encoder, (name, help, None), each)
        };
        gauge(
            "replica_age_seconds",
            "From a controller: how far a replica is behind its volume; the age of the volume while it has no complete replica",
            &|f| Some((now - f.as_of?).max(0)),
        )?;
        gauge(
            "replica_interval_seconds",
            "From a controller: how often a replica is to be updated",
            &|f| f.interval,
        )?;
        gauge(
            "diverged_copies",
            "From a controller: the copies of a volume that have diverged, and are not in the trash yet",
            &|f| Some(f.diverged),
        )?;
        gauge(
            "replica_unusable",
            "From a controller: 1 if the host of a replica could not serve it",
            &|f| f.unusable,
        )?;
        let help = "From a controller: the bytes that were sent to a replica";
        let mut family =
            encoder.encode_descriptor("replica_sent_bytes", help, None, MetricType::Counter)?;
        for figures in &all {
            if let Some(bytes) = figures.sent_bytes {
                family
                    .encode_family(&figures.labels)?
                    .encode_counter::<NoLabelSet, _, f64>(&bytes, None)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_age_counts_from_the_creation_until_a_copy_is_complete() {
        let replicas = Replicas(Mutex::default());
        let as_of = |volume: &Volume| {
            replicas.record(volume);
            replicas.0.locked().get("v").map(|figures| figures.as_of)
        };
        let mut volume = crate::store::conformance::volume("v");
        volume.metadata.creation_timestamp = "1970-01-01T00:00:07Z".into();
        volume.spec.tuning.replica_pool = "tank".into();
        assert_eq!(as_of(&volume), Some(Some(7)));
        volume.status.replicated_at = Some("1970-01-01T00:01:00.500Z".into());
        assert_eq!(as_of(&volume), Some(Some(60)));
        volume.spec.tuning.replica_pool.clear();
        assert_eq!(as_of(&volume), None);
    }
}
