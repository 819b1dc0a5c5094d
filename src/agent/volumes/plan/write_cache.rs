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
use crate::agent::reconcile::steps::{Step, VolumeAct, VolumeStep};
use crate::agent::volumes::status;
use crate::model::volume::{Admission, Volume};
use crate::model::write_cache::CacheMode;
use crate::ops::fault::{Planted, is_planted};

/// The cause of the loss that [`lost_namespaces`] finds.
pub(super) const NOT_FLUSHED: &str =
    "the storage host stopped without flushing this write-back volume";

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
    match is_intact || is_planted(Planted::CacheLostInSilence) {
        true => Vec::new(),
        false => export.missing_writable_namespaces(),
    }
}

/// The act that updates the record; `None` if it is up to date. It must run before any node can reach the zvol, and after lost namespaces
/// were replaced.
pub(super) fn update_record(volume: &Volume, dataset: &Dataset, site: &Site) -> Option<DatasetAct> {
    let is_used = !volume.status.mapped_initiators.is_empty();
    let wanted = match dataset.cache {
        // Removing the record also flushes what was written before the zvol became write-through.
        CacheMode::WriteThrough => None,
        // The zvol is about to become write-through, and no node can write before then.
        _ if changes::wants_write_through(volume) && !is_used => return None,
        _ => Some(site.boot_id.as_str()),
    };
    (dataset.property(WRITE_CACHE) != wanted)
        .then(|| set(volume, dataset, WRITE_CACHE, wanted.unwrap_or_default()))
}

/// Whether this step is one of the two that give a write-through zvol a cache: the one for the record, or the one for `sync`.
pub(crate) fn begins_cache(step: &VolumeStep) -> bool {
    let Step::Act(VolumeAct::Dataset(DatasetAct::Set {
        property, value, ..
    })) = step
    else {
        return false;
    };
    (property == "sync" && value != "always")
        || (*property == property_name(WRITE_CACHE) && !value.is_empty())
}

/// Adds the record to changes that give a write-through zvol a cache. It comes right before `sync`, because ZFS starts caching before the
/// new value is on disk. It comes no earlier, because the change may have to wait for a node, and a power cut loses nothing until then.
/// If the agent stops between the two steps, [`update_record`] removes the record again.
pub(super) fn with_record(
    mut steps: Vec<VolumeStep>,
    volume: &Volume,
    dataset: &Dataset,
    site: &Site,
) -> Vec<VolumeStep> {
    if volume.is_zvol()
        && dataset.cache == CacheMode::WriteThrough
        && let Some(at) = steps.iter().position(begins_cache)
    {
        let record = set(volume, dataset, WRITE_CACHE, &site.boot_id);
        steps.insert(at, VolumeStep::of(record));
    }
    steps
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
    cause: &str,
    site: &Site,
    now: &str,
) -> Vec<VolumeStep> {
    let status = status::cache_lost(volume, admissions, cause, now);
    let mut steps = vec![
        VolumeStep::of(set(volume, dataset, CACHE_LOST_AT, now)),
        VolumeStep::status(status),
    ];
    steps.extend(update_record(volume, dataset, site).map(VolumeStep::of));
    steps
}
