//! Plans changes to an existing volume, by comparing its spec with its ZFS properties.

use super::{bad_property, kind, quota, record};
use crate::agent::host::checks::CHECKED;
use crate::agent::host::dataset::{Dataset, Reserved};
use crate::agent::host::failure::Failure;
use crate::agent::host::properties::{END_CHECKED, KEY_RETENTION, KEY_ROTATION, property_name};
use crate::agent::host::zfs::DatasetAct;
use crate::agent::keys::acts::KeyAct;
use crate::agent::reconcile::steps::VolumeStep;
use crate::agent::volumes::status;
use crate::model::volume::{Provisioning, Tuning, Volume, VolumeMode};

/// The value of `sync` that a volume should have. It is never inherited: the pool must not decide whether writes are safe.
fn sync(volume: &Volume) -> &str {
    match volume.spec.tuning.sync.as_str() {
        "" => kind::of(volume).default_sync(),
        given => given,
    }
}

/// Whether the volume should be made write-through. Always false for an imported volume, which keeps its existing mode.
pub(crate) fn wants_write_through(volume: &Volume) -> bool {
    !volume.is_imported() && sync(volume) == "always"
}

/// Whether the status shows a change that no generation of the spec has asked for. Somebody may have set `sync` by hand, and a rollback
/// or a rewind also takes back an expansion.
pub(super) fn has_drifted(volume: &Volume) -> bool {
    let has_shrunk = volume
        .status
        .actual_capacity
        .is_some_and(|size| size < volume.spec.capacity);
    (volume.has_write_cache() && wants_write_through(volume))
        || (has_shrunk && volume.is_zvol() && !volume.is_imported())
}

/// The ZFS properties that a Volume's tuning sets. An empty value means that the property is inherited.
pub(super) fn zfs_properties(volume: &Volume) -> [(&'static str, String); 4] {
    let tuning = &volume.spec.tuning;
    [
        ("compression", zfs_compression(&tuning.compression)),
        ("sync", sync(volume).to_owned()),
        ("logbias", tuning.logbias.clone()),
        ("primarycache", tuning.primarycache.clone()),
    ]
}

/// The inverse of [`zfs_properties`]: reads the tuning from a dataset's properties.
pub(crate) fn tuning(dataset: &Dataset) -> Tuning {
    let own = |property: &str| dataset.own.get(property).cloned().unwrap_or_default();
    Tuning {
        compression: match own("compression").strip_prefix("zstd-fast") {
            Some("") => "zstd-1-fast".to_owned(),
            Some(level) => format!("zstd{level}-fast"),
            None => own("compression"),
        },
        sync: own("sync"),
        logbias: own("logbias"),
        primarycache: own("primarycache"),
        provisioning: match dataset.reserved {
            Reserved::Nothing => Provisioning::Thin,
            Reserved::Part | Reserved::All => Provisioning::Thick,
        },
        key_rotation: own(&property_name(KEY_ROTATION)),
        key_retention: own(&property_name(KEY_RETENTION)),
        ..Tuning::default()
    }
}

/// The steps that make the dataset match the spec; empty if it already does.
///
/// Changes that need space come last, so that a full pool does not block the others, and so that no refusal follows a growth, which cannot
/// be undone. The exception is a modification that makes the volume thick. It is accepted or refused as a whole, so the reservation, which
/// is the likeliest to be refused, comes first.
pub(super) fn steps(volume: &Volume, dataset: &Dataset) -> Result<Vec<VolumeStep>, Failure> {
    let mut sizing = match (dataset.volsize, dataset.volblocksize) {
        (Some(size), Some(block)) => zvol_sizing(volume, dataset, size, block)?,
        _ => quota::steps(volume, dataset)?,
    };
    if volume.is_imported() {
        return Ok(sizing);
    }
    let set = |property: &str, value: &str| VolumeStep::of(set(volume, dataset, property, value));
    // Update the record first, so that a new deletion policy is recorded even if ZFS refuses another change.
    let mut steps = record::steps(volume, dataset);
    let before = volume.spec.tuning_before.as_ref();
    let was_thin = before.is_some_and(|before| before.provisioning == Provisioning::Thin);
    if was_thin && dataset.size() >= Some(volume.spec.capacity) {
        steps.append(&mut sizing);
    }
    let mut set_if_different = |property: &str, wanted: &str| {
        if dataset.own.get(property).map_or("", String::as_str) != wanted {
            steps.push(set(property, wanted));
        }
    };
    for (property, wanted) in zfs_properties(volume) {
        set_if_different(property, &wanted);
    }
    let retention = &volume.spec.tuning.key_retention;
    set_if_different(&property_name(KEY_RETENTION), retention);
    let label = property_name(KEY_ROTATION);
    let (wanted, found) = (&volume.spec.tuning.key_rotation, dataset.own.get(&label));
    if !wanted.is_empty() && found != Some(wanted) {
        steps.push(match &volume.spec.encryption_key_ref {
            Some(reference) => VolumeStep::of(KeyAct::Change {
                dataset: volume.dataset(),
                reference: reference.clone(),
                label: wanted.clone(),
            }),
            // There is no key to rotate, so only record the label. One VolumeAttributesClass may cover encrypted and unencrypted volumes.
            None => set(&label, wanted),
        });
    }
    steps.append(&mut sizing);
    Ok(steps)
}

/// The act that sets a property of the volume's dataset. An empty value lets it inherit the property.
pub(super) fn set(volume: &Volume, dataset: &Dataset, property: &str, value: &str) -> DatasetAct {
    DatasetAct::Set {
        dataset: volume.dataset(),
        guid: dataset.guid,
        property: property.to_owned(),
        value: value.to_owned(),
    }
}

/// The steps that give a zvol of this size and block size its reservation and its new size. A volume never shrinks.
///
/// A thick zvol reserves its new space before it grows. If we set only `volsize`, libzfs would enlarge the zvol first, and shrink it again
/// if the reservation is refused. A crash in between would leave it larger than its reservation.
fn zvol_sizing(
    volume: &Volume,
    dataset: &Dataset,
    size: u64,
    block: u64,
) -> Result<Vec<VolumeStep>, Failure> {
    let set = |property: &str, value: &str| VolumeStep::of(set(volume, dataset, property, value));
    let wanted = volsize(volume.spec.capacity, block)?;
    let mut steps = Vec::new();
    let mut is_thick = volume.spec.tuning.provisioning == Provisioning::Thick;
    if volume.is_imported() {
        // An imported volume grows only on request, so one that its owner has shrunk by hand keeps that size.
        if wanted <= size || status::is_current(volume) {
            return Ok(steps);
        }
        // Metadata at the end of a raw device belongs to the workload, which must move it.
        let uid = &volume.metadata.uid;
        if volume.spec.volume_mode != VolumeMode::Block
            && dataset.property(END_CHECKED) != Some(uid)
        {
            let dataset = volume.dataset();
            steps.push(VolumeStep::of(DatasetAct::CheckEnd { dataset }));
            steps.push(set(&property_name(END_CHECKED), uid));
        }
        is_thick = dataset.reserved == Reserved::All;
    }
    match (is_thick, dataset.reserved) {
        (true, _) if wanted > size => steps.push(VolumeStep::of(DatasetAct::Reserve {
            dataset: volume.dataset(),
            guid: dataset.guid,
            volsize: wanted,
            block,
        })),
        // The snapshot of a check has borrowed the rest, and the check gives it back.
        (true, Reserved::Part) if volume.condition(CHECKED).is_some() => {}
        (true, Reserved::Nothing | Reserved::Part) => steps.push(set("refreservation", "auto")),
        (false, Reserved::Part | Reserved::All) if !volume.is_imported() => {
            steps.push(set("refreservation", "none"));
        }
        _ => {}
    }
    if wanted > size {
        steps.push(set("volsize", &wanted.to_string()));
    }
    Ok(steps)
}

/// A capacity as a `volsize`: rounded up to the block size (rule 7).
pub(super) fn volsize(capacity: u64, block: u64) -> Result<u64, Failure> {
    capacity
        .checked_next_multiple_of(block)
        .filter(|size| *size > 0 && i64::try_from(*size).is_ok())
        .ok_or_else(|| {
            bad_property(format!(
                "capacity is {capacity} bytes, but must be from 1 byte to 8 EiB"
            ))
        })
}

/// ZFS's name of a compression. The API's `zstd-3-fast` is ZFS's `zstd-fast-3`, and ZFS reports level 1 as `zstd-fast`, however
/// it was set. Likewise, it reports `gzip-6` as `gzip`. All other names are the same.
fn zfs_compression(text: &str) -> String {
    match text
        .strip_prefix("zstd-")
        .and_then(|rest| rest.strip_suffix("-fast"))
    {
        Some("1") => "zstd-fast".to_owned(),
        Some(level) => format!("zstd-fast-{level}"),
        None if text == "gzip-6" => "gzip".to_owned(),
        None => text.to_owned(),
    }
}
