//! A write cache never outlives its contents in silence (rule 14).
//!
//! A zvol that may have acknowledged writes in memory has a record in a user property. The record is the boot ID of the host
//! that has that memory, and it is on disk before any node can write. At an orderly end, nodes are cut off first, and then the
//! record becomes `flushed`. ZFS writes a property with all that it has accepted before, so writing the record is the flush.
//!
//! Any other record, or none, means that the cache may be lost. Nodes that had the volume then get a new namespace ID. Their
//! kernels remove the old device and fail its requests, as after a fence. All other names stay, so that the publish context
//! that the orchestrator has kept still leads to the volume when a pod is started again.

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

/// The namespaces that must not come back, because writes that were acknowledged on them may be gone.
pub(super) fn lost_namespaces(
    dataset: &Dataset,
    export: &NvmeExport<'_>,
    site: &Site,
) -> Vec<NamespaceKey> {
    let is_whole = match dataset.property(WRITE_CACHE) {
        Some(record) => record == FLUSHED || record == site.boot_id,
        None => dataset.cache == CacheMode::WriteThrough,
    };
    match is_whole {
        true => Vec::new(),
        false => export.missing_writable_namespaces(),
    }
}

/// Brings the record up to date; `None` if it is. This must come before any node reaches the zvol, and after lost namespaces
/// were replaced.
pub(super) fn update_record(volume: &Volume, dataset: &Dataset, site: &Site) -> Option<DatasetAct> {
    let is_used = !volume.status.mapped_initiators.is_empty();
    let wanted = match dataset.cache {
        // It is about to get a cache, and ZFS begins to use that before the new `sync` is on disk.
        _ if !volume.is_imported() && !changes::wants_write_through(volume) => {
            Some(site.boot_id.as_str())
        }
        // Removing the record also flushes what was written before the zvol became write-through.
        CacheMode::WriteThrough => None,
        // It is about to become write-through, and nobody can write before that.
        _ if changes::wants_write_through(volume) && !is_used => return None,
        _ => Some(site.boot_id.as_str()),
    };
    (dataset.property(WRITE_CACHE) != wanted)
        .then(|| set(volume, dataset, WRITE_CACHE, wanted.unwrap_or_default()))
}

/// Flushes a zvol that no node can reach any more, and records that; `None` if this host has no cache of it.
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
