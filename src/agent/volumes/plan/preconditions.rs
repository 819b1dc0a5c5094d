//! Checks that a pool and a dataset belong to a volume, and whether the dataset may be formatted or destroyed (rules 1, 2 and 6).

use uuid::Uuid;
use zvolt_kernel::zfs::PoolState;

use super::bad_property;
use super::source::has_source;
use crate::agent::host::aside::is_set_aside;
use crate::agent::host::copy_record::{CopyRecord, Role, is_served};
use crate::agent::host::dataset::{Dataset, Format, Storage};
use crate::agent::host::failure::{Class, Failure};
use crate::agent::host::nvme::NO_NODE_SECRETS;
use crate::agent::host::site::Site;
use crate::agent::reconcile::withheld::not_served;
use crate::model::names;
use crate::model::network::OF_NODES;
use crate::model::volume::{DeletionPolicy, Provenance, Volume, VolumeMode, VolumeType, reason};

/// Rejects a spec that this version cannot serve correctly, such as a ZFS filesystem with volumeMode Block.
pub(super) fn check_supported(volume: &Volume) -> Result<(), Failure> {
    let spec = &volume.spec;
    for (is_asked, what) in [
        (
            (spec.volume_type, spec.volume_mode) == (VolumeType::Filesystem, VolumeMode::Block),
            "type filesystem together with volumeMode Block",
        ),
        (
            volume.is_imported() && spec.deletion_policy != DeletionPolicy::Retain,
            "deletionPolicy Delete together with provenance Imported",
        ),
        (
            spec.provenance == Provenance::Nested && spec.base_dataset.is_none(),
            "provenance Nested without baseDataset",
        ),
        (
            spec.source_snapshot_id.is_some() && spec.source_volume_id.is_some(),
            "sourceSnapshotID together with sourceVolumeID",
        ),
    ] {
        if is_asked {
            return Err(bad_property(format!(
                "{what} is not supported by this version: delete the claim and make one without it"
            )));
        }
    }
    let pool = spec.pool.as_bytes();
    let is_valid = pool.len() <= 63
        && pool.first().is_some_and(u8::is_ascii_alphabetic)
        && pool
            .iter()
            .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.' | b':'));
    if !is_valid {
        return Err(bad_property(format!(
            "pool {:?} is not a valid pool name: it must be a letter, then letters, digits, '-', '_', '.' or ':', \
             at most 63 characters in all",
            spec.pool
        )));
    }
    let is_in_pool = |base: &str| names::is_base(base) && names::pool_of(base) == spec.pool;
    match &spec.base_dataset {
        Some(base) if !is_in_pool(base) => Err(bad_property(format!(
            "baseDataset {base:?} is not the name of a dataset in pool {} that can have volumes",
            spec.pool
        ))),
        _ => Ok(()),
    }
}

/// Checks the dataset that a volume is to be created below, if it has one. It belongs to the user, so zvolt never creates it.
pub(crate) fn check_base(
    volume: &Volume,
    found: Option<&Dataset>,
    site: &Site,
) -> Result<(), Failure> {
    let (Some(base), node) = (&volume.spec.base_dataset, &site.node) else {
        return Ok(());
    };
    match found {
        None => Err(Failure::permanent(
            reason::BASE_MISSING,
            format!(
                "the parameter pool names the dataset {base}, which does not exist on {node}: correct the parameter, or create the \
                 dataset there (zfs create -p {base})"
            ),
        )),
        Some(found) if found.volsize.is_some() => Err(bad_property(format!(
            "the parameter pool names {base}, which is a zvol on {node}, and nothing can be created below a zvol: name a filesystem \
             (zfs list -t filesystem)"
        ))),
        found => check_unlocked(found, site),
    }
}

/// Checks that a clone of the snapshot `origin` stays in the same base. ZFS could put it elsewhere, but it would keep the key of its
/// origin, and a promotion would move snapshots from one base's quota and replicas to the other's.
pub(super) fn check_same_base(volume: &Volume, origin: &str) -> Result<(), Failure> {
    let (own, other) = (volume.spec.base(), names::base_of(origin));
    match own == other {
        true => Ok(()),
        false => Err(bad_property(format!(
            "its source is in {other}, and a copy stays there: the parameter pool must be {other}, not {own}"
        ))),
    }
}

/// Like [`check_identity`], and the dataset must be the copy that is served.
pub(super) fn check_storage<'a>(
    volume: &Volume,
    storage: &'a Storage,
    site: &Site,
) -> Result<(&'a PoolState, Option<&'a Dataset>), Failure> {
    let (pool, dataset) = check_identity(volume, storage, site)?;
    dataset.map_or(Ok(()), |dataset| check_served(volume, dataset, site))?;
    Ok((pool, dataset))
}

/// Fails if the dataset records that another copy has taken its place (rule 16).
pub(crate) fn check_served(volume: &Volume, dataset: &Dataset, site: &Site) -> Result<(), Failure> {
    if is_set_aside(dataset) && !volume.is_imported() {
        let message = format!(
            "{} on {} is in the trash: see zvolt trash list",
            volume.dataset(),
            site.node
        );
        return Err(Failure::permanent(reason::NOT_SERVED, message));
    }
    match CopyRecord::of(dataset)
        .filter(|record| record.role != Role::Served && !volume.is_imported())
    {
        Some(record) => Err(not_served(volume, record.source.as_ref(), site)),
        None => Ok(()),
    }
}

/// Checks that the pool and the dataset belong to this volume, which is not being deleted. Returns `None` for the dataset if it has to be
/// created.
pub(crate) fn check_identity<'a>(
    volume: &Volume,
    storage: &'a Storage,
    site: &Site,
) -> Result<(&'a PoolState, Option<&'a Dataset>), Failure> {
    let pool = check_pool(volume, storage, site)?;
    let path = volume.dataset();
    let Some(dataset) = &storage.dataset else {
        if volume.status.was_ready {
            return Err(Failure::permanent(
                reason::DATASET_MISSING,
                format!(
                    "{path} is missing on {} though pool {} is the one that held it, and it is not created again: \
                     if zvolt trash list shows it, restore it from there before it expires; otherwise \
                     it was destroyed or renamed; rename it back, or delete the volume if its data is gone",
                    site.node, pool.name
                ),
            ));
        }
        return Ok((pool, None));
    };
    if !volume.is_imported() && is_unfinished(volume, dataset) {
        return Ok((pool, None));
    }
    if !is_ours(volume, pool, dataset) {
        let otherwise = match volume.status.was_ready {
            true => format!(
                "if it is a replica and the volume's own zvol is lost, run zvolt adopt --replica {}",
                volume.spec.pool
            ),
            false if dataset.handle.as_ref() == Some(&volume.metadata.name) => format!(
                "run zvolt adopt {} to give the claim that data, as after a restore of the store",
                volume.spec.pool
            ),
            false => "delete the claim".into(),
        };
        return Err(Failure::permanent(
            reason::DATASET_FOREIGN,
            format!(
                "{path} on {} is not this volume's ({}): rename it, or {otherwise}",
                site.node,
                describe_owner(volume, dataset)
            ),
        ));
    }
    Ok((pool, Some(dataset)))
}

/// Refuses to create a volume that no node could reach.
pub(crate) fn check_node_secrets(volume: &Volume, site: &Site) -> Result<(), Failure> {
    if !volume.needs_node_secret() {
        return Ok(());
    }
    if !site.has_node_secrets {
        return Err(Failure::permanent(reason::NODE_SECRET, NO_NODE_SECRETS));
    }
    let group = site.port_group(volume);
    if group.kind.has_tls() && !site.portals.contains_key(&group) {
        return Err(bad_property(
            "this storage host has no port with TLS, and the volume asks for it: set --tls-port"
                .into(),
        ));
    }
    Ok(())
}

/// Refuses a filesystem volume without networks on a host that would serve it to nobody.
pub(crate) fn check_networks(volume: &Volume, site: &Site) -> Result<(), Failure> {
    if volume.spec.nfs_export_cidrs == OF_NODES && !site.hears_drivers {
        return Err(bad_property(format!(
            "the volume has no nfsExportCIDRs, and {} does not know the addresses of nodes: start its agent with --access",
            site.node
        )));
    }
    Ok(())
}

/// Fails while the key of a dataset is not loaded.
pub(crate) fn check_unlocked(dataset: Option<&Dataset>, site: &Site) -> Result<(), Failure> {
    match dataset.and_then(|dataset| dataset.locked_by.as_ref()) {
        None => Ok(()),
        Some(root) => Err(Failure::transient(
            reason::KEY_NOT_LOADED,
            format!(
                "the key of {root} on {} is not loaded, and the volume cannot be read without: zfs load-key {root}",
                site.node
            ),
        )),
    }
}

/// The volume's pool, if it is usable and still the one that the volume was made in.
pub(crate) fn check_pool<'a>(
    volume: &Volume,
    storage: &'a Storage,
    site: &Site,
) -> Result<&'a PoolState, Failure> {
    let (name, guid) = (&volume.spec.pool, volume.status.pool_guid.as_deref());
    usable(name, guid, storage.pool.as_ref(), site).map_err(|failure| match storage.pool {
        // Its creation has begun in that pool. After a permanent failure, the controller would give up what is there.
        None if guid.is_some() && !volume.status.was_ready => Failure {
            class: Class::Transient,
            ..failure
        },
        _ => failure,
    })
}

/// The pool called `name`, if it is imported, has this GUID (when one is given) and is not failed.
pub(crate) fn usable<'a>(
    name: &str,
    guid: Option<&str>,
    pool: Option<&'a PoolState>,
    site: &Site,
) -> Result<&'a PoolState, Failure> {
    let Some(pool) = pool else {
        return Err(Failure::permanent(
            reason::POOL_NOT_FOUND,
            format!(
                "pool {name} is not imported on {}: import it (zpool import {name}), or use a pool that is there",
                site.node
            ),
        ));
    };
    if let Some(guid) = guid
        && guid != pool.guid.to_string()
    {
        return Err(Failure::permanent(
            reason::POOL_REPLACED,
            format!(
                "pool {name} on {} has GUID {}, but GUID {guid} is expected: if another pool has taken the name, import the \
                 old one under it; if this is the old pool after zpool reguid, or a replica of it, run zvolt adopt {name}",
                site.node, pool.guid
            ),
        ));
    }
    if matches!(
        pool.health.as_str(),
        "SUSPENDED" | "FAULTED" | "UNAVAIL" | "REMOVED"
    ) {
        return Err(Failure::transient(
            reason::KERNEL,
            format!(
                "pool {name} on {} is {}: see zpool status {name}, repair its devices and run zpool clear {name}, \
                 unless another host has the pool",
                site.node, pool.health
            ),
        ));
    }
    Ok(pool)
}

/// Whether the dataset belongs to this volume. If the volume was ever Ready, we compare the device identity that its nodes saw. Otherwise
/// we compare the handle and the uid that were written at creation. The handle alone is not enough, because a later volume may have the
/// same name.
pub(crate) fn is_ours(volume: &Volume, pool: &PoolState, dataset: &Dataset) -> bool {
    if dataset.volume_type() != volume.spec.volume_type {
        return false;
    }
    if volume.status.was_ready {
        // Use the recorded pool GUID, from which the identity was derived. An administrator may have run `zpool reguid` since.
        let recorded = volume.status.pool_guid.as_deref();
        let pool_guid = recorded.and_then(|guid| guid.parse().ok());
        let identity = volume.identity(pool_guid.unwrap_or(pool.guid), dataset.guid);
        return volume.status.device_guid == Some(identity.nguid_hex());
    }
    dataset.handle.as_ref() == Some(&volume.metadata.name)
        && dataset.uid.as_ref() == Some(&volume.metadata.uid)
}

/// Whether the dataset's creation was interrupted. ZFS first creates a dataset and then writes its properties, so a power cut in between
/// leaves a dataset without properties. The step that recreates the zvol checks that it is blank.
fn is_unfinished(volume: &Volume, dataset: &Dataset) -> bool {
    !volume.status.was_ready
        && dataset.volume_type() == volume.spec.volume_type
        && dataset.own.keys().all(|property| !property.contains(':'))
        && (&dataset.handle, &dataset.uid, &dataset.format) == (&None, &None, &Format::Absent)
        && dataset.origin.is_some() == has_source(volume)
}

/// Says why the dataset is not this volume's.
fn describe_owner(volume: &Volume, dataset: &Dataset) -> String {
    if dataset.volume_type() != volume.spec.volume_type {
        return match volume.spec.volume_type {
            VolumeType::Filesystem => "it is a zvol".into(),
            VolumeType::Block => "it is no zvol".into(),
        };
    }
    if volume.status.was_ready {
        return format!(
            "its GUID is {}, so it was made or received after the volume's own",
            dataset.guid
        );
    }
    match (&dataset.handle, &dataset.uid) {
        (None, _) => "it has no handle property".into(),
        (Some(handle), _) if *handle != volume.metadata.name => {
            format!("its handle property is {handle:?}")
        }
        (Some(_), _) => "it was made for an earlier volume of this name".into(),
    }
}

/// What a volume's dataset contains, according to its format record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Content {
    /// A raw volume, which contains whatever the workload writes.
    Raw,
    /// A ZFS filesystem, which contains whatever files the pods write.
    Directory,
    /// The filesystem with this UUID.
    Filesystem(Uuid),
    /// The filesystem with this UUID, which was found on a raw volume. The record still says that the volume is raw.
    Converted(Uuid),
    /// Nothing yet: the filesystem must still be made.
    Unformatted,
}

/// Checks the format record against the volume.
///
/// Rule 1: a zvol is formatted only if its record is `pending`, its volume was never Ready, and it is not a clone. The agent writes
/// `pending` when it creates a zvol for a filesystem, and never for a raw volume. Such a zvol is not exported yet, and the format step also
/// checks its content. A zvol is served as a raw device only if its record says that it is raw. Imported volumes have no record, so we use
/// what the import found.
pub(super) fn check_format(volume: &Volume, dataset: &Dataset) -> Result<Content, Failure> {
    if volume.is_imported() {
        return Ok(
            match (volume.spec.volume_mode, volume.status.filesystem_uuid) {
                (VolumeMode::Block, _) => Content::Raw,
                (VolumeMode::Filesystem, Some(uuid)) => Content::Filesystem(uuid),
                (VolumeMode::Filesystem, None) => Content::Directory,
            },
        );
    }
    let path = volume.dataset();
    let refuse = |why: String| {
        Err(Failure::permanent(
            reason::DATASET_FOREIGN,
            format!(
                "{path} {why}: inspect it, because it is neither formatted nor exported in this state"
            ),
        ))
    };
    match (
        volume.spec.volume_type,
        volume.spec.volume_mode,
        &dataset.format,
    ) {
        (_, VolumeMode::Block, Format::Raw) => return Ok(Content::Raw),
        (_, VolumeMode::Block, Format::Made(kind, _)) => {
            let message = format!(
                "{path} was formatted as {}, but the volume is raw, so it is not exported: if etcd or the store was restored to a time \
                 before the volume's first mount, run zfs set {}:format={} {path}",
                kind.as_str(),
                names::PROPERTY_PREFIX,
                Format::RAW
            );
            return Err(Failure::permanent(reason::DATASET_FOREIGN, message));
        }
        (_, VolumeMode::Block, _) => {
            return refuse("is not recorded as raw, but the volume is".into());
        }
        (VolumeType::Filesystem, VolumeMode::Filesystem, Format::Dataset) => {
            return Ok(Content::Directory);
        }
        (VolumeType::Filesystem, VolumeMode::Filesystem, Format::Made(..)) => {
            return refuse("is recorded as a zvol with a filesystem".into());
        }
        (_, VolumeMode::Filesystem, _) => {}
    }
    match &dataset.format {
        Format::Made(kind, uuid) if *kind == volume.spec.fs_type => Ok(Content::Filesystem(*uuid)),
        Format::Raw => match volume.converted_filesystem() {
            Some(uuid) => Ok(Content::Converted(uuid)),
            None => refuse("was made for a raw volume and never formatted".into()),
        },
        Format::Made(kind, _) => refuse(format!(
            "was formatted as {}, not as {}",
            kind.as_str(),
            volume.spec.fs_type.as_str()
        )),
        Format::Dataset => refuse("is recorded as a filesystem of ZFS".into()),
        Format::Absent => refuse("has no format record".into()),
        Format::Unknown(text) => refuse(format!(
            "has the format record {text:?}, which this version does not know"
        )),
        Format::Pending if volume.status.was_ready => {
            refuse("is recorded as not formatted yet, but the volume was Ready before".into())
        }
        Format::Pending if dataset.origin.is_some() => {
            refuse("is recorded as not formatted yet, but is a clone".into())
        }
        Format::Pending => Ok(Content::Unformatted),
    }
}

/// The dataset to destroy for a deleted volume; `None` if there is none, or if we cannot prove that it belongs to this volume.
pub(super) fn dataset_to_destroy<'a>(
    volume: &Volume,
    storage: &'a Storage,
    site: &Site,
) -> Result<Option<&'a Dataset>, Failure> {
    if storage.pool.is_none() && !volume.status.was_ready && volume.status.pool_guid.is_none() {
        return Ok(None);
    }
    // Require the right pool. If it is not imported, the dataset only seems to be gone, and we would leak it.
    let pool = check_pool(volume, storage, site)?;
    let dataset = storage.dataset.as_ref();
    // If another copy is served, that one still needs the key.
    Ok(dataset.filter(|dataset| is_ours(volume, pool, dataset) && is_served(dataset)))
}
