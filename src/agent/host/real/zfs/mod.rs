//! Implements `Datasets` on the real ZFS.

pub(crate) mod bases;
pub(crate) mod bookmarks;
mod changed_blocks;
mod copy_back;
mod create;
pub(crate) mod ended_admissions;
pub(crate) mod failed_replays;
pub(crate) mod format;
mod growth;
pub(crate) mod holes;
mod import_end;
mod import_users;
mod intent_log;
pub(crate) mod local_use;
mod snapshots;
pub(crate) mod space;
pub(crate) mod zvols;

use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Instant;

use zvolt_kernel::SysError;
use zvolt_kernel::mount::{self, Access, FsMount};
use zvolt_kernel::zfs::{self, DatasetProperties, PoolState, Zfs};

use self::bases::Bases;
use self::holes::Holes;
use self::space::status_without_space;
use super::KernelHost;
use super::zfs_errors::{succeed_if_gone, zfs_failure};
use crate::agent::host::aside::is_renamed;
use crate::agent::host::dataset::{Dataset, Reserved, Storage, pool_of};
use crate::agent::host::failure::Failure;
use crate::agent::host::keys::KeyHost as _;
use crate::agent::host::properties::property_name;
use crate::agent::host::zfs::{DatasetAct, Datasets};
use crate::model::names;
use crate::model::storage_node::PoolStatus;
use crate::model::volume::reason;

/// Fails when the dataset `name` that was found is not the one with this GUID.
pub(crate) fn check_guid(name: &str, found: &Dataset, guid: u64) -> Result<(), Failure> {
    match found.guid == guid {
        true => Ok(()),
        false => Err(Failure::transient(
            reason::DATASET_FOREIGN,
            format!("{name} was replaced by another dataset, which is left alone"),
        )),
    }
}

/// Whether the dataset's `property` now has the `value` that we set.
pub(crate) fn is_set(dataset: &Dataset, property: &str, value: &str) -> bool {
    match (property, value) {
        ("refquota", _) => dataset.space.refquota == value.parse().ok(),
        ("volsize", _) => dataset.volsize.map(|size| size.to_string()).as_deref() == Some(value),
        ("refreservation", "none") => dataset.reserved == Reserved::Nothing,
        ("refreservation", "auto") => dataset.reserved == Reserved::All,
        ("refreservation", _) => value.parse() == Ok(dataset.space.refreservation),
        ("quota", _) => dataset.space.quota == value.parse().ok(),
        ("reservation", _) => value.parse() == Ok(dataset.space.reservation),
        _ => dataset.own.get(property).map_or("", String::as_str) == value,
    }
}

/// The space that a new filesystem needs at least, in bytes.
const ROOM_TO_FORMAT: u64 = 1 << 20;

/// Mounts a ZFS filesystem as a detached mount, which no other process sees, until the result is dropped.
pub(crate) fn mount_dataset(dataset: &str) -> Result<OwnedFd, SysError> {
    let filesystem = FsMount {
        fs_type: "zfs",
        source: Path::new(dataset),
        access: Access::ReadWrite,
        options: &[],
    };
    mount::mount_detached(&filesystem, String::new)
}

/// Writes the user properties of a dataset. The handle is written last, because the agent recognizes its datasets by it.
pub(crate) fn write_user_properties<'a>(
    zfs: &Zfs,
    dataset: &str,
    pairs: impl Iterator<Item = (&'a String, &'a String)> + Clone,
) -> Result<(), zfs::Error> {
    let handle = property_name("handle");
    let is_handle = |(key, _): &(&String, &String)| **key == handle;
    let others = pairs.clone().filter(|pair| !is_handle(pair));
    for (key, value) in others.chain(pairs.filter(is_handle)) {
        zfs.set_property(dataset, key, value)?;
    }
    Ok(())
}

impl Datasets for KernelHost {
    fn pool(&self, name: &str) -> Result<Option<PoolState>, Failure> {
        self.zfs.pool_state(name).map_err(Failure::kernel)
    }

    fn pools(&self) -> Result<Vec<PoolStatus>, Failure> {
        let pools = self.zfs.pools().map_err(Failure::kernel)?;
        let statuses = pools.iter().map(|pool| {
            // If the query fails, report the pool as having no free space, so that no volume is placed there.
            self.pool_status(pool).unwrap_or_else(|error| {
                tracing::warn!(%error, pool = pool.name, "the free space of the pool cannot be read, and is reported as none");
                status_without_space(pool)
            })
        });
        Ok(statuses.collect())
    }

    fn dataset(&self, dataset: &str) -> Result<Option<Dataset>, Failure> {
        let found = self.unless_missing(dataset, self.zfs.properties_and_sources(dataset))?;
        found
            .map(|described| self.dataset_of(dataset, described))
            .transpose()
    }

    fn deleted_zvols(&self, pool: &str) -> Result<Vec<String>, Failure> {
        let bases = Bases::find(&self.zfs, pool);
        for (dataset, error) in &bases.unreadable {
            tracing::warn!(%error, dataset, "what deleted volumes have left below this dataset is not collected");
        }
        let mut kept = Vec::new();
        for base in &bases.in_use {
            let children = self.zfs.children(&names::deleted_parent(base));
            kept.extend(children.map_err(zfs_failure)?);
        }
        Ok(kept)
    }

    fn own_datasets(&self, pool: &str) -> Result<Vec<String>, Failure> {
        Bases::find(&self.zfs, pool)
            .own_datasets(&self.zfs)
            .map_err(zfs_failure)
    }

    fn storage(&self, dataset: &str) -> Result<Storage, Failure> {
        self.zvols.notify_when_imported(dataset);
        let Some(look) = self.zfs.look_up(dataset).map_err(Failure::kernel)? else {
            return Ok(Storage::default());
        };
        if look.dataset.is_some() {
            self.namespace_ids
                .reserve_ahead(&look.pool.name, look.pool.guid);
        }
        let found = look.dataset.map(|found| self.dataset_of(dataset, found));
        let found = found.transpose()?;
        // Keep waiting for the device of a locked zvol, because it only appears when the key is loaded.
        if found.as_ref().is_none_or(|found| found.locked_by.is_none()) {
            self.zvols.stop_notifying(dataset);
        }
        Ok(Storage {
            dataset: found,
            pool: Some(look.pool),
        })
    }

    fn record_ended(&self, dataset: &str, entry: String) {
        self.ended_admissions.add(dataset, entry);
    }

    fn flush_ended(&self, deadline: Instant) {
        self.ended_admissions.flush(None, deadline);
    }

    fn act_on_dataset(&self, act: &DatasetAct, deadline: Instant) -> Result<(), Failure> {
        match act {
            DatasetAct::Create {
                spec,
                provisioning,
                key,
            } => self.create(spec, *provisioning, key.as_deref(), deadline),
            DatasetAct::CreateFilesystem { spec, key } => {
                self.create_filesystem(spec, key.as_deref(), deadline)
            }
            DatasetAct::CreateEmpty { dataset } => self.create_empty(dataset).map_err(zfs_failure),
            DatasetAct::Prepare { base } => self.ensure_block_parent(base),
            DatasetAct::LoadKey { dataset } => self.load_keys(vec![dataset.clone()], deadline),
            DatasetAct::SetRoot { dataset, root } => {
                let tree = mount_dataset(dataset)?;
                mount::set_root(&tree, (root.uid, root.gid), root.mode).map_err(Failure::kernel)
            }
            DatasetAct::Set {
                dataset,
                guid,
                property,
                value,
            } => self.set_property(dataset, *guid, property, value),
            DatasetAct::Reserve {
                dataset,
                guid,
                volsize,
                block,
            } => self.reserve_for(dataset, *guid, *volsize, *block),
            DatasetAct::CheckRoom { dataset, room } => self.check_room(dataset, room),
            DatasetAct::WaitForDevice { dataset } => self.zvols.appear(dataset, deadline).map(drop),
            DatasetAct::Format {
                dataset,
                options,
                uuid,
            } => format::make_filesystem(&self.zvols.device_of(dataset)?, dataset, options, *uuid)
                .map_err(|failure| self.check_room_to_format(dataset).err().unwrap_or(failure)),
            DatasetAct::RecordFormat { dataset, record } => self
                .zfs
                .set_property(dataset, &property_name("format"), record)
                .map_err(zfs_failure),
            DatasetAct::ReplayJournal { dataset, uuid } => {
                format::replay_journal(&self.zvols.device_of(dataset)?, dataset, *uuid)
            }
            DatasetAct::CheckImportable { dataset } => import_users::check(self, dataset),
            DatasetAct::CheckUnmounted { dataset } => import_users::check_unmounted(dataset),
            DatasetAct::CheckEnd { dataset } => import_end::check_end(&self.zvols, dataset),
            DatasetAct::CheckNotUsedByHand { dataset } => {
                local_use::check_not_used_by_hand(&self.zvols, dataset)
            }
            DatasetAct::CheckUnused { dataset, mode } => {
                local_use::check_unused(&self.zvols, dataset, *mode)
            }
            DatasetAct::Destroy { dataset, guid } if names::is_filesystem(dataset) => {
                self.destroy_filesystem(dataset, *guid)
            }
            DatasetAct::Destroy { dataset, guid } => {
                // The folder goes first, because nothing would lead to it after a crash.
                Holes::of(*guid).remove();
                local_use::destroy(self, dataset, *guid, deadline)
            }
            DatasetAct::Clone { spec, thick } => self.clone_dataset(spec, *thick, deadline),
            DatasetAct::Promote { from, clone } => self.promote_with_key(from, clone, deadline),
            DatasetAct::Unreserve { dataset } => self
                .zfs
                .set_property(dataset, "refreservation", "none")
                .map_err(zfs_failure),
            DatasetAct::Rollback { snapshot } => {
                self.destroy_bookmarks_after(snapshot)
                    .map_err(zfs_failure)?;
                self.when_released(|| self.zfs.rollback_to(snapshot))
            }
            DatasetAct::Rename { from, to } => {
                if is_renamed(from) && !is_renamed(to) {
                    self.unload_former_key(from)?;
                }
                match names::is_filesystem(to) {
                    _ if is_renamed(to) => {}
                    true => self.ensure_filesystem_parent(names::base_of(to))?,
                    false => self.ensure_parent_datasets(names::base_of(to))?,
                }
                self.zfs.rename(from, to).map_err(zfs_failure)
            }
            DatasetAct::KeepDeleted { from, to } => self.keep_deleted_zvol(from, to),
        }
    }
}

impl KernelHost {
    /// Destroys the filesystem with this GUID, if it exists.
    fn destroy_filesystem(&self, dataset: &str, guid: u64) -> Result<(), Failure> {
        match self.dataset(dataset)? {
            Some(found) => check_guid(dataset, &found, guid)?,
            None => return Ok(()),
        }
        self.when_released(|| succeed_if_gone(dataset, self.zfs.destroy(dataset)))
    }

    /// Makes a change that needs a filesystem to be unmounted. The NFS server's caches keep it mounted after its last share is gone, so if
    /// it is busy, we make the server release it and try once more.
    fn when_released(&self, change: impl Fn() -> Result<(), zfs::Error>) -> Result<(), Failure> {
        match change() {
            Err(zfs::Error::Busy { .. }) => {
                self.nfs.release_datasets()?;
                change().map_err(zfs_failure)
            }
            outcome => outcome.map_err(zfs_failure),
        }
    }

    /// Evaluates the properties of a dataset.
    pub(crate) fn dataset_of(
        &self,
        name: &str,
        mut found: DatasetProperties,
    ) -> Result<Dataset, Failure> {
        self.ended_admissions.complete(name, &mut found.own);
        let pool = pool_of(name);
        Dataset::from_properties(name, &found.properties, found.own, |size, block| {
            self.full_reservation(pool, size, block)
        })
    }

    /// Sets a property of the dataset with this GUID, and reads it back (rule 9).
    fn set_property(
        &self,
        name: &str,
        guid: u64,
        property: &str,
        value: &str,
    ) -> Result<(), Failure> {
        let read_and_check_guid = || {
            let found = self.zfs.properties_and_sources(name).map_err(zfs_failure)?;
            let dataset = self.dataset_of(name, found)?;
            check_guid(name, &dataset, guid).map(|()| dataset)
        };
        read_and_check_guid()?;
        match value {
            "" => self.zfs.inherit_property(name, property),
            _ => self.zfs.set_property(name, property, value),
        }
        .map_err(zfs_failure)?;
        let found = read_and_check_guid()?;
        match is_set(&found, property, value) {
            true => Ok(()),
            false => Err(Failure::transient(
                reason::BAD_PROPERTY,
                format!(
                    "{name}: {property}={value:?} was set, but ZFS does not say so: see zfs get {property} {name}"
                ),
            )),
        }
    }

    /// After a failed format, checks whether lack of space was the cause. A zvol returns the same EIO for a full pool, an exceeded quota
    /// and broken disks.
    fn check_room_to_format(&self, dataset: &str) -> Result<(), Failure> {
        let properties = self.zfs.properties(dataset).map_err(zfs_failure)?;
        let available = properties
            .get("available")
            .and_then(|text| text.parse::<u64>().ok());
        match available {
            Some(available) if available < ROOM_TO_FORMAT => Err(Failure::permanent(
                reason::NO_SPACE,
                format!(
                    "{dataset} has {available} bytes left for its filesystem: free space in the pool, or raise the \
                     quota above it (zfs get -r quota,available)"
                ),
            )),
            _ => Ok(()),
        }
    }
}
