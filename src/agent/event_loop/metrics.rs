//! Metrics of this host's pools and access. The values come from the last report, so that a scrape never waits for ZFS.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Unit;
use tokio::sync::watch;

use crate::agent::host::real::nfs::blocked::BlockedThreads;
use crate::agent::host::real::nvme::backlog::Backlogs;
use crate::agent::reconcile::trash::Trash;
use crate::model::host_access::AccessStatus;
use crate::model::storage_node::PoolStatus;
use crate::model::volume::Volume;
use crate::model::write_cache;
use crate::store::time;
use crate::telemetry::metrics::encode_gauges;

/// The pools of this host, as they were last reported.
#[derive(Debug, Clone)]
pub struct Pools {
    pub(crate) pools: watch::Receiver<Vec<PoolStatus>>,
    pub(crate) cache_modes: watch::Receiver<CacheModes>,
    pub(crate) late_volumes: watch::Receiver<usize>,
    pub(crate) trash: Arc<Trash>,
    /// `None` on a simulated host.
    pub(crate) shared_threads: Option<SharedThreads>,
    /// `None` if the agent runs without `--access`.
    pub(crate) access: watch::Receiver<Option<AccessStatus>>,
}

/// What watches the kernel's threads that all pools share.
#[derive(Debug, Clone)]
pub(crate) struct SharedThreads {
    pub(super) backlogs: Arc<Backlogs>,
    pub(super) nfs: Arc<BlockedThreads>,
}

/// The number of volumes for each reason of the `Durable` condition.
pub(crate) type CacheModes = BTreeMap<String, i64>;

pub(crate) fn count_cache_modes<'a>(volumes: impl Iterator<Item = &'a Volume>) -> CacheModes {
    let mut counts = CacheModes::new();
    for condition in volumes.filter_map(|volume| volume.condition(write_cache::CONDITION)) {
        *counts.entry(condition.reason.clone()).or_default() += 1;
    }
    counts
}

#[cfg(test)]
impl From<watch::Receiver<Vec<PoolStatus>>> for Pools {
    fn from(pools: watch::Receiver<Vec<PoolStatus>>) -> Self {
        let example = CacheModes::from([("WriteThrough".to_owned(), 1)]);
        let cache_modes = watch::Sender::new(example).subscribe();
        let example = AccessStatus {
            gaps: vec![crate::model::host_access::Gap::default()],
            ..AccessStatus::default()
        };
        let access = watch::Sender::new(Some(example)).subscribe();
        let trash = Arc::<Trash>::default();
        trash.note("tank/v", 1);
        trash.update("tank/v", |item| {
            item.state = Some(crate::agent::reconcile::trash::State::Kept)
        });
        Self {
            pools,
            cache_modes,
            shared_threads: None,
            late_volumes: watch::Sender::new(0).subscribe(),
            trash,
            access,
        }
    }
}

fn encode_trash(encoder: &mut DescriptorEncoder<'_>, trash: &Trash) -> fmt::Result {
    let used = (
        "trash_used",
        "Space of each dataset in the trash, with the state that zvolt trash list shows",
        Some(&Unit::Bytes),
    );
    let each = trash.items().into_iter().filter_map(|(dataset, item)| {
        let labels = [
            ("dataset", dataset),
            ("claim", item.claim),
            ("state", item.state?.as_str().to_owned()),
        ];
        Some((labels, i64::try_from(item.used_bytes).unwrap_or(i64::MAX)))
    });
    encode_gauges(encoder, used, each)
}

fn encode_access(encoder: &mut DescriptorEncoder<'_>, access: AccessStatus) -> fmt::Result {
    let mode = (
        "access_mode",
        "1, with the access that this host is set to: open, closed or tls",
        None,
    );
    encode_gauges(
        encoder,
        mode,
        [([("mode", access.mode.as_str().to_owned())], 1)],
    )?;
    let gap = (
        "access_gap",
        "1 for each reason why this host is less closed than it is set to be",
        None,
    );
    let each = access
        .gaps
        .into_iter()
        .map(|gap| ([("reason", gap.reason)], 1));
    encode_gauges(encoder, gap, each)
}

impl Pools {
    fn encode_waits(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let shared = self.shared_threads.as_ref();
        for (name, help, value) in [
            (
                "late_volumes",
                "Attached volumes whose missing pool, zvol or key keeps portals of this host silent",
                *self.late_volumes.borrow() as i64,
            ),
            (
                "zvol_queue_threads",
                "The threads in each of ZFS' queues for zvols. So many hung requests can block all pools",
                shared.map_or(0, |shared| shared.backlogs.threads.per_queue as i64),
            ),
            (
                "nfs_threads_blocked",
                "1 while half of the NFS server's threads have the same requests as at an earlier scrape; always 0 before Linux 6.7",
                shared.is_some_and(|shared| shared.nfs.are_many()).into(),
            ),
        ] {
            let gauge = ConstGauge::new(value);
            gauge.encode(encoder.encode_descriptor(name, help, None, gauge.metric_type())?)?;
        }
        // A pool that hangs may be missing from the report.
        let mut counts: BTreeMap<_, _> = self
            .pools
            .borrow()
            .iter()
            .map(|pool| (pool.name.clone(), 0))
            .collect();
        counts.extend(shared.iter().flat_map(|shared| shared.backlogs.counts()));
        let held_back = (
            "pool_held_back_volumes",
            "Block volumes whose requests wait on their nodes, because the pool hangs or is slow",
            None,
        );
        let each = counts
            .into_iter()
            .map(|(pool, count)| ([("pool", pool)], count as i64));
        encode_gauges(encoder, held_back, each)
    }
}

impl Collector for Pools {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let access = self.access.borrow().clone().unwrap_or_default();
        encode_access(&mut encoder, access)?;
        self.encode_waits(&mut encoder)?;
        encode_trash(&mut encoder, &self.trash)?;
        let modes = (
            "cache_mode_volumes",
            "Volumes of this host by the reason of their condition Durable, at the last report of its pools",
            None,
        );
        let counts = self.cache_modes.borrow().clone().into_iter();
        encode_gauges(
            &mut encoder,
            modes,
            counts.map(|(mode, count)| ([("mode", mode)], count)),
        )?;
        let pools = self.pools.borrow().clone();
        let bytes = |of: fn(&PoolStatus) -> u64| {
            let each = pools.iter().map(move |pool| {
                let value = i64::try_from(of(pool)).unwrap_or(i64::MAX);
                ([("pool", pool.name.clone())], value)
            });
            each.collect::<Vec<_>>()
        };
        let space = |name, help| (name, help, Some(&Unit::Bytes));
        let available = space(
            "pool_available",
            "Space that volumes can still have of a pool, at most 30 s old while the pool changes",
        );
        encode_gauges(&mut encoder, available, bytes(|pool| pool.available))?;
        let used = space(
            "pool_used",
            "Space that volumes and their snapshots have of a pool, at most 30 s old while the pool changes",
        );
        encode_gauges(&mut encoder, used, bytes(|pool| pool.used))?;
        let size = space(
            "pool_size",
            "Space that a pool has for all its data, or a smaller quota above its volumes",
        );
        encode_gauges(&mut encoder, size, bytes(PoolStatus::total))?;
        let health = (
            "pool_health",
            "1 for each pool, with the state that zpool reports",
            None,
        );
        let since = (
            "pool_since_timestamp",
            "When this host got a pool with volumes",
            Some(&Unit::Seconds),
        );
        let with_volumes = pools.iter().filter_map(|pool| {
            let seconds = time::seconds(&pool.since)?;
            Some(([("pool", pool.name.clone())], seconds))
        });
        encode_gauges(&mut encoder, since, with_volumes.collect::<Vec<_>>())?;
        let each = pools.into_iter().map(|pool| {
            let labels = [("pool", pool.name), ("health", pool.health)];
            (labels, 1)
        });
        encode_gauges(&mut encoder, health, each)
    }
}
