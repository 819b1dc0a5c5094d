//! Creates a volume from a snapshot or from another volume. The new volume is always a ZFS clone: no data is copied, and it is never
//! formatted (rule 1).
//!
//! Cloning a volume takes three acts: an internal snapshot, the clone, and the deferred destruction of the snapshot, which ZFS
//! completes when the last clone is gone. The snapshot's name contains the new volume's uid, so that after a crash the agent
//! sees which acts are done.

use zvolt_kernel::zfs::{self, CloneSpec, Destroy, PoolState};

use super::{bad_property, create, kind, preconditions};
use crate::agent::host::copy_record::is_served;
use crate::agent::host::dataset::{Dataset, Format};
use crate::agent::host::failure::Failure;
use crate::agent::host::properties::{KEY, property_name};
use crate::agent::host::site::Site;
use crate::agent::host::snapshots::SnapshotAct;
use crate::agent::host::zfs::DatasetAct;
use crate::agent::reconcile::steps::VolumeAct;
use crate::model::names;
use crate::model::object::Object as _;
use crate::model::snapshot::{Snapshot, SnapshotState};
use crate::model::volume::{Volume, VolumeMode, VolumeType, reason};

/// The observed state of the snapshot or volume that a new volume is cloned from.
#[derive(Debug, Clone)]
pub enum Source {
    /// A snapshot.
    Snapshot {
        /// The Snapshot object; `None` when it does not exist.
        object: Option<Box<Snapshot>>,
        /// The ZFS snapshot, wherever promotions and renames have moved it; `None` when it does not exist.
        found: Option<zfs::Snapshot>,
    },
    /// A volume.
    Volume {
        /// The Volume object; `None` when it does not exist.
        object: Option<Box<Volume>>,
        /// Its dataset; `None` when it does not exist.
        dataset: Option<Box<Dataset>>,
        /// The internal snapshot that was taken for the new volume, wherever promotions and renames have moved it.
        internal: Option<zfs::Snapshot>,
    },
}

/// Whether the volume is made from a snapshot or another volume.
pub(crate) fn has_source(volume: &Volume) -> bool {
    volume.spec.source_snapshot_id.is_some() || volume.spec.source_volume_id.is_some()
}

/// Whether there may be an internal snapshot that is not marked for deferred destruction yet.
pub(super) fn may_have_internal_snapshot(volume: &Volume) -> bool {
    volume.spec.source_volume_id.is_some() && !volume.status.was_ready
}

/// Replays the filesystem journal of a new clone before any node is admitted. The replay writes to the device, so a read-only node could
/// not mount the filesystem otherwise. We recognise a clone by its spec, because it loses its ZFS origin if the source is deleted and the
/// clone is promoted.
pub(super) fn replay_journal(volume: &Volume, dataset: &Dataset) -> Vec<DatasetAct> {
    let is_new_clone = !volume.status.was_ready && has_source(volume);
    let Some(uuid) = dataset.filesystem().filter(|_| is_new_clone) else {
        return Vec::new();
    };
    let dataset = volume.dataset();
    vec![
        DatasetAct::WaitForDevice {
            dataset: dataset.clone(),
        },
        DatasetAct::ReplayJournal { dataset, uuid },
    ]
}

/// Destroys the internal snapshot, either at once or when its last clone is gone. The caller runs this as a separate plan and then observes
/// again. So if deleting the source has just moved the snapshot, we find it at its new path.
pub(super) fn release_internal_snapshot(source: &Source) -> Option<SnapshotAct> {
    match source {
        Source::Volume {
            internal: Some(internal),
            ..
        } if !internal.is_deferred => Some(SnapshotAct::Destroy {
            snapshot: internal.name.clone(),
            when: Destroy::Deferred,
        }),
        _ => None,
    }
}

/// The next act that is needed to make the volume's dataset.
pub(super) fn next_act(
    volume: &Volume,
    pool: &PoolState,
    source: &Source,
    site: &Site,
) -> Result<VolumeAct, Failure> {
    match source {
        Source::Snapshot { object, found } => {
            from_snapshot(volume, pool, object.as_deref(), found.as_ref(), site)
        }
        Source::Volume {
            internal: Some(internal),
            ..
        } => {
            let record = internal.user_properties.get(&property_name("format"));
            let record = record.cloned().ok_or_else(|| {
                source_missing(format!(
                    "{} does not say what filesystem it has",
                    internal.name
                ))
            })?;
            clone(volume, internal, record)
        }
        Source::Volume {
            object, dataset, ..
        } => from_volume(volume, pool, object.as_deref(), dataset.as_deref(), site),
    }
}

/// Checks the source snapshot, and returns the act that clones it with the right format record.
fn from_snapshot(
    volume: &Volume,
    pool: &PoolState,
    object: Option<&Snapshot>,
    found: Option<&zfs::Snapshot>,
    site: &Site,
) -> Result<VolumeAct, Failure> {
    let id = volume
        .spec
        .source_snapshot_id
        .as_deref()
        .unwrap_or_default();
    let name = format!("snapshot {id}");
    let missing = |why: &str| source_missing(format!("{name} {why}"));
    let object = object.ok_or_else(|| missing("does not exist"))?;
    let handle = names::split_snapshot(id).0;
    let Some((source, taken)) = object.member(handle) else {
        return Err(missing("does not exist: no such member"));
    };
    if object.is_deleting() {
        return Err(missing("is being deleted"));
    }
    check_same_pool(volume, &object.spec.owner_node, &object.spec.pool, &name)?;
    if object.spec.pool_guid != pool.guid.to_string() {
        return Err(bad_property(format!(
            "snapshot {id} was taken in the pool with GUID {}, and pool {} on {} has {}",
            object.spec.pool_guid, pool.name, site.node, pool.guid
        )));
    }
    match object.status.state {
        SnapshotState::Pending => {
            return Err(Failure::transient(
                reason::BUSY,
                format!("snapshot {id} is not taken yet"),
            ));
        }
        SnapshotState::Error if taken.is_none() => return Err(missing("was never taken")),
        _ => {}
    }
    let found = found.ok_or_else(|| {
        missing(&format!(
            "is missing in pool {} on {}: somebody has destroyed it",
            pool.name, site.node
        ))
    })?;
    let is_of_filesystem = names::is_filesystem(&source.dataset_path);
    let source_type = match is_of_filesystem {
        true => VolumeType::Filesystem,
        false => VolumeType::Block,
    };
    check_same_type(volume, source_type, &name)?;
    let record = match (volume.spec.volume_mode, source.volume_mode) {
        _ if is_of_filesystem => Format::DATASET.to_owned(),
        (VolumeMode::Block, _) => Format::RAW.to_owned(),
        (VolumeMode::Filesystem, VolumeMode::Block) => {
            return Err(bad_property(format!(
                "snapshot {id} is of a raw device: a volume with a filesystem cannot be made from it"
            )));
        }
        (VolumeMode::Filesystem, VolumeMode::Filesystem) => {
            let uuid = source
                .filesystem_uuid
                .ok_or_else(|| missing("does not say which filesystem it has"))?;
            Format::record(source.fs_type, uuid)
        }
    };
    kind::of(volume).check_block_size(&name, &source.vol_block_size)?;
    clone(volume, found, record)
}

/// Checks the source volume, and returns the act that takes the internal snapshot. That snapshot stores the clone's format record.
fn from_volume(
    volume: &Volume,
    pool: &PoolState,
    object: Option<&Volume>,
    dataset: Option<&Dataset>,
    site: &Site,
) -> Result<VolumeAct, Failure> {
    let id = volume.spec.source_volume_id.as_deref().unwrap_or_default();
    let name = format!("volume {id}");
    let missing = |why: &str| source_missing(format!("{name} {why}"));
    let object = object.ok_or_else(|| missing("does not exist"))?;
    if object.is_deleting() {
        return Err(missing("is being deleted"));
    }
    check_same_pool(volume, &object.spec.owner_node, &object.spec.pool, &name)?;
    if !object.status.was_ready {
        return Err(Failure::transient(
            reason::BUSY,
            format!("volume {id} is not ready yet"),
        ));
    }
    let Some(dataset) =
        dataset.filter(|found| preconditions::is_ours(object, pool, found) && is_served(found))
    else {
        return Err(missing(&format!(
            "has no dataset in pool {} on {}",
            pool.name, site.node
        )));
    };
    check_same_type(volume, object.spec.volume_type, &name)?;
    let record = match (volume.spec.volume_mode, &dataset.format) {
        (VolumeMode::Filesystem, Format::Dataset) => Format::DATASET.to_owned(),
        (VolumeMode::Block, _) => Format::RAW.to_owned(),
        (VolumeMode::Filesystem, Format::Made(kind, uuid)) => Format::record(*kind, *uuid),
        (VolumeMode::Filesystem, _) => {
            return Err(bad_property(format!(
                "volume {id} has no filesystem: a volume with one cannot be made from it"
            )));
        }
    };
    kind::of(volume).check_block_size(&name, &object.spec.vol_block_size)?;
    let component = names::clone_snapshot_name(&volume.metadata.uid);
    let snapshot = SnapshotAct::Take {
        names: vec![format!("{}@{component}", object.dataset())],
        properties: vec![
            (property_name("clone"), volume.metadata.uid.clone()),
            (property_name("handle"), volume.metadata.name.clone()),
            (property_name("format"), record),
        ],
    };
    Ok(snapshot.into())
}

/// The act that makes the volume a clone of this snapshot, with this format record.
fn clone(volume: &Volume, origin: &zfs::Snapshot, record: String) -> Result<VolumeAct, Failure> {
    preconditions::check_same_base(volume, &origin.name)?;
    let (properties, thick) = kind::of(volume).clone_properties(origin)?;
    let mut user_properties = create::user_properties(volume, record);
    // A clone inherits its origin's key. We set only the key reference here, and the clone step adds the rest of the key's record.
    let key = volume.spec.encryption_key_ref.clone();
    user_properties.extend(key.map(|key| (property_name(KEY), key)));
    let spec = Box::new(CloneSpec {
        dataset: volume.dataset(),
        origin: origin.name.clone(),
        properties,
        user_properties,
    });
    Ok(DatasetAct::Clone { spec, thick }.into())
}

/// Checks that the source is in the volume's own pool: ZFS can clone only within a pool.
fn check_same_pool(volume: &Volume, owner: &str, pool: &str, source: &str) -> Result<(), Failure> {
    let spec = &volume.spec;
    if (owner, pool) == (spec.owner_node.as_str(), spec.pool.as_str()) {
        return Ok(());
    }
    Err(bad_property(format!(
        "{source} is in pool {pool} on {owner}: a volume made from it must be in that pool too, not in pool {} on {}",
        spec.pool, spec.owner_node
    )))
}

fn check_same_type(volume: &Volume, source_type: VolumeType, source: &str) -> Result<(), Failure> {
    if volume.spec.volume_type == source_type {
        return Ok(());
    }
    let (has, asked) = match source_type {
        VolumeType::Filesystem => ("filesystem", "block"),
        VolumeType::Block => ("block", "filesystem"),
    };
    Err(bad_property(format!(
        "{source} is of type {has}: a volume of type {asked} cannot be made from it"
    )))
}

fn source_missing(message: String) -> Failure {
    Failure::permanent(reason::SOURCE_MISSING, message)
}
