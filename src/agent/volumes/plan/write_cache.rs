//! Detects the loss of a zvol's write cache, so that it never goes unnoticed (rule 14).
//!
//! If a zvol may hold acknowledged writes in memory, a user property records the boot ID of the host that holds them. This record is on
//! disk before any node can write. In an orderly shutdown, the nodes are cut off first, and then the record is set to `flushed`. ZFS
//! commits all earlier writes together with a property, so writing the record is itself the flush.
//!
//! The cache may be lost if the record has another boot ID, or if a zvol that is not write-through has no record. The nodes that were
//! writing to the volume then get a new namespace ID. Their kernels remove the old device and fail its requests, as after a fence. All
//! other identifiers stay the same, so the orchestrator's publish context is still valid when a pod restarts.

use super::changes;
use crate::agent::export::nvme::namespaces::NamespaceKey;
use crate::agent::export::nvme::plan::NvmeExport;
use crate::agent::host::dataset::Dataset;
use crate::agent::host::properties::{CACHE_LOST_AT, FLUSHED, WRITE_CACHE, property_name};
use crate::agent::host::site::Site;
use crate::agent::host::zfs::DatasetAct;
use crate::agent::reconcile::steps::VolumeStep;
use crate::agent::volumes::status;
use crate::model::volume::{Admission, Volume};
use crate::model::write_cache::CacheMode;

fn set(volume: &Volume, dataset: &Dataset, key: &str, value: &str) -> DatasetAct {
    changes::set(volume, dataset, &property_name(key), value)
}

/// The namespaces that must not be exported again, because writes that they acknowledged may be lost.
pub(super) fn lost_namespaces(
    dataset: &Dataset,
    export: &NvmeExport<'_>,
    site: &Site,
) -> Vec<NamespaceKey> {
    let is_intact = match dataset.property(WRITE_CACHE) {
        Some(record) => record == FLUSHED || record == site.boot_id,
        None => dataset.cache == CacheMode::WriteThrough,
    };
    match is_intact {
        true => Vec::new(),
        false => export.missing_writable_namespaces(),
    }
}

/// The act that updates the record; `None` if it is up to date. It must run before any node can reach the zvol, and after lost namespaces
/// were replaced.
pub(super) fn update_record(volume: &Volume, dataset: &Dataset, site: &Site) -> Option<DatasetAct> {
    let is_used = !volume.status.mapped_initiators.is_empty();
    let wanted = match dataset.cache {
        // The zvol is or will be write-back. Write the record first, because ZFS starts caching before the new `sync` value is on disk.
        _ if !volume.is_imported() && !changes::wants_write_through(volume) => {
            Some(site.boot_id.as_str())
        }
        // Removing the record also flushes what was written before the zvol became write-through.
        CacheMode::WriteThrough => None,
        // The zvol is about to become write-through, and no node can write before then.
        _ if changes::wants_write_through(volume) && !is_used => return None,
        _ => Some(site.boot_id.as_str()),
    };
    (dataset.property(WRITE_CACHE) != wanted)
        .then(|| set(volume, dataset, WRITE_CACHE, wanted.unwrap_or_default()))
}

/// Flushes a zvol that nodes can no longer reach, and records the flush; `None` if this host holds no write cache for it.
pub fn flush(volume: &Volume, dataset: &Dataset, site: &Site) -> Option<DatasetAct> {
    (dataset.property(WRITE_CACHE) == Some(&site.boot_id))
        .then(|| set(volume, dataset, WRITE_CACHE, FLUSHED))
}

/// The steps that record the loss of the cache, and the admissions that the nodes get instead of their old ones.
pub(super) fn record_loss(
    volume: &Volume,
    dataset: &Dataset,
    admissions: Vec<Admission>,
    site: &Site,
    now: &str,
) -> Vec<VolumeStep> {
    let status = status::cache_lost(volume, admissions, now);
    let mut steps = vec![
        VolumeStep::of(set(volume, dataset, CACHE_LOST_AT, now)),
        VolumeStep::status(status),
    ];
    steps.extend(update_record(volume, dataset, site).map(VolumeStep::of));
    steps
}
