//! Observes and changes datasets.

use std::time::Instant;

use zvolt_kernel::zfs::{Error, PoolState};
use zvolt_sim_zfs::{Change, Pool, full_reservation};

use crate::agent::host::aside::{is_renamed, trash_parents};
use crate::agent::host::copies::{Children, CopyDatasets, ZfsCalls};
use crate::agent::host::dataset::{Dataset, Storage};
use crate::agent::host::failure::Failure;
use crate::agent::host::keys::KeyHost as _;
use crate::agent::host::nfs::{NfsAct, NfsServer as _};
use crate::agent::host::properties::property_name;
use crate::agent::host::real::zfs::zvols::DEVICE_TIMEOUT;
use crate::agent::host::real::zfs::{check_guid, is_set};
use crate::agent::host::real::zfs_errors::{succeed_if_gone, zfs_failure};
use crate::agent::host::reserve;
use crate::agent::host::zfs::{DatasetAct, Datasets};
use crate::model::names;
use crate::model::storage_node::PoolStatus;
use crate::model::volume::reason;
use crate::ops::clock;
use crate::tests::simulation::storage::SimHost;

impl Datasets for SimHost {
    fn pool(&self, name: &str) -> Result<Option<PoolState>, Failure> {
        Ok(self.zfs.disks.pool_state(name))
    }

    fn pools(&self) -> Result<Vec<PoolStatus>, Failure> {
        let Some(PoolState { name, guid, health }) = self.pool(&self.zfs.disks.name)? else {
            return Ok(Vec::new());
        };
        let mut status = PoolStatus {
            name,
            guid: guid.to_string(),
            health,
            ..PoolStatus::default()
        };
        if let Ok(state) = self.zfs.disks.look(&status.name) {
            status.available = state.pool.free();
            status.used = state.pool.used(&names::block_parent(&status.name));
            status.cost_of_gib = (9..=24)
                .map(|shift| (1 << shift, full_reservation(1 << 30)))
                .collect();
            status.datasets = Some(Vec::new());
        }
        Ok(vec![status])
    }

    fn dataset(&self, name: &str) -> Result<Option<Dataset>, Failure> {
        let Some(mut found) = self.unless_missing(name, Pool::properties)? else {
            return Ok(None);
        };
        self.zfs.ended_admissions.complete(name, &mut found.own);
        Dataset::from_properties(name, &found.properties, found.own, |size, _| {
            Ok(full_reservation(size))
        })
        .map(Some)
    }

    fn deleted_zvols(&self, pool: &str) -> Result<Vec<String>, Failure> {
        Ok(self
            .zfs
            .disks
            .look(pool)
            .map_err(zfs_failure)?
            .pool
            .children(&names::deleted_parent(pool)))
    }

    fn own_datasets(&self, pool: &str) -> Result<Vec<String>, Failure> {
        let state = self.zfs.disks.look(pool).map_err(zfs_failure)?;
        Ok(trash_parents(pool)
            .flat_map(|parent| state.pool.children(&parent))
            .collect())
    }

    fn storage(&self, name: &str) -> Result<Storage, Failure> {
        let await_device = || self.zfs.disks.state().awaited.insert(name.into());
        let Some(pool) = self.pool(names::pool_of(name))? else {
            await_device();
            return Ok(Storage::default());
        };
        let dataset = self.dataset(name)?;
        if let Some(found) = &dataset {
            self.zfs.namespace_ids.reserve_ahead(&pool.name, pool.guid);
            if found.locked_by.is_some() {
                await_device();
            }
        }
        Ok(Storage {
            pool: Some(pool),
            dataset,
        })
    }

    fn record_ended(&self, dataset: &str, entry: String) {
        self.zfs.ended_admissions.add(dataset, entry);
    }

    fn flush_ended(&self, deadline: Instant) {
        self.zfs.ended_admissions.flush(None, deadline);
    }

    fn act_on_dataset(&self, act: &DatasetAct, deadline: Instant) -> Result<(), Failure> {
        let zfs = &self.zfs;
        match act {
            DatasetAct::Create {
                spec,
                provisioning,
                key,
            } => self.create_zvol(spec, *provisioning, key.as_deref()),
            DatasetAct::CreateFilesystem { spec, key } => {
                self.create_filesystem(spec, key.as_deref())
            }
            DatasetAct::Clone { spec, thick } => self.create_clone(spec, *thick, deadline),
            DatasetAct::CreateEmpty { dataset } => zfs
                .disks
                .ensure_filesystem(dataset, &[])
                .map_err(zfs_failure),
            DatasetAct::Prepare { base } => self.ensure_parent_of(Children::Zvols, base),
            DatasetAct::LoadKey { dataset } => self.load_keys(vec![dataset.clone()], deadline),
            DatasetAct::SetRoot { dataset, .. } => zfs.mount_briefly(dataset),
            DatasetAct::Set {
                dataset,
                guid,
                property,
                value,
            } => self.set_and_read_back(dataset, *guid, property, value),
            DatasetAct::Reserve {
                dataset,
                guid,
                volsize,
                ..
            } => {
                let found = self.existing(dataset)?;
                let bytes = full_reservation(*volsize);
                match found.space.refreservation < bytes {
                    true => {
                        self.set_and_read_back(dataset, *guid, "refreservation", &bytes.to_string())
                    }
                    false => check_guid(dataset, &found, *guid),
                }
            }
            DatasetAct::CheckRoom { dataset, room } => {
                let above = names::ancestors(dataset)
                    .skip(1)
                    .map(|name| Ok((name.to_owned(), self.existing(name)?.space)));
                room.check(dataset, &above.collect::<Result<Vec<_>, Failure>>()?)
            }
            DatasetAct::WaitForDevice { dataset } => zfs.await_device(dataset, deadline),
            DatasetAct::Format {
                dataset,
                options,
                uuid,
            } => zfs.format(dataset, options.kind(), *uuid),
            DatasetAct::RecordFormat { dataset, record } => {
                zfs.set(dataset, &property_name("format"), record)
            }
            DatasetAct::ReplayJournal { dataset, uuid } => zfs.replay_journal(dataset, *uuid),
            // Nothing on a simulated storage host uses a volume.
            DatasetAct::CheckUnused { .. } | DatasetAct::CheckNotUsedByHand { .. } => Ok(()),
            DatasetAct::CheckImportable { .. }
            | DatasetAct::CheckUnmounted { .. }
            | DatasetAct::CheckEnd { .. } => {
                unreachable!("the simulation imports no datasets")
            }
            DatasetAct::Destroy { dataset, guid } => {
                let Some(found) = self.dataset(dataset)? else {
                    return Ok(());
                };
                check_guid(dataset, &found, *guid)?;
                let destroy = || succeed_if_gone(dataset, zfs.disks.destroy(dataset));
                match names::is_filesystem(dataset) {
                    true => self.when_released(destroy),
                    false => destroy().map_err(zfs_failure),
                }
            }
            DatasetAct::Promote { clone, .. } => self.promote(clone),
            DatasetAct::Unreserve { dataset } => zfs.set(dataset, "refreservation", "none"),
            DatasetAct::Rollback { snapshot } => {
                zfs.destroy_bookmarks_after(snapshot).map_err(zfs_failure)?;
                self.when_released(|| {
                    zfs.disks
                        .change(snapshot, Change::Rollback(snapshot.clone()))
                })
            }
            DatasetAct::Rename { from, to } => {
                match names::is_filesystem(to) {
                    _ if is_renamed(to) => {}
                    true => self.ensure_parent_of(Children::Filesystems, names::base_of(to))?,
                    false => self.ensure_parent_of(Children::Zvols, names::base_of(to))?,
                }
                zfs.disks.rename(from, to).map_err(zfs_failure)
            }
            DatasetAct::KeepDeleted { from, to } => self.keep_deleted(from, to),
        }
    }
}

impl CopyDatasets for SimHost {
    fn zfs(&self) -> &impl ZfsCalls {
        &*self.zfs.disks
    }

    fn pool_names(&self) -> Result<Vec<String>, Failure> {
        Ok(Vec::from_iter(
            self.pool(&self.zfs.disks.name)?.map(|pool| pool.name),
        ))
    }

    fn ensure_parent_of(&self, children: Children, base: &str) -> Result<(), Failure> {
        let disks = &self.zfs.disks;
        let (parent, inherited) = match children {
            Children::Zvols => (names::block_parent(base), ("volmode", "dev")),
            Children::Filesystems => (names::filesystem_parent(base), ("snapdir", "hidden")),
            Children::Replicas => (names::replica_parent(base), ("volmode", "none")),
        };
        self.existing(base)?;
        match self.dataset(&parent)? {
            Some(found) if found.own.contains_key(inherited.0) => {}
            Some(_) => self.zfs.set(&parent, inherited.0, inherited.1)?,
            None => {
                disks
                    .ensure_filesystem(&parent, &[inherited])
                    .map_err(zfs_failure)?;
                drop(reserve::prepare(self, base));
            }
        }
        if children == Children::Zvols {
            self.zfs
                .namespace_ids
                .reserve_ahead(&disks.name, disks.guid);
        }
        Ok(())
    }

    fn replay_log(&self, name: &str) -> Result<(), Failure> {
        let Some(dataset) = self.dataset(name)? else {
            return Ok(());
        };
        let deadline = clock::now() + DEVICE_TIMEOUT;
        match (&dataset.locked_by, dataset.key_reference()) {
            (None, _) => {}
            (Some(_), Some(_)) => self.load_keys(vec![name.into()], deadline)?,
            (Some(root), None) => {
                return Err(Failure::transient(
                    reason::KEY_NOT_LOADED,
                    format!("the key of {root} is not loaded"),
                ));
            }
        }
        match dataset.volsize {
            Some(_) => self.zfs.await_device(name, deadline),
            None => self.zfs.mount_briefly(name),
        }
    }
}

impl SimHost {
    /// `None` if `name` does not exist. Fails if its pool is not imported.
    pub(super) fn unless_missing<T>(
        &self,
        name: &str,
        read: fn(&Pool, &str) -> Result<T, Error>,
    ) -> Result<Option<T>, Failure> {
        match self.zfs.disks.look(name) {
            Ok(state) => Ok(read(&state.pool, name).ok()),
            Err(Error::NotFound { name: pool }) => Err(Failure::transient(
                reason::POOL_NOT_FOUND,
                format!("pool {pool} is not imported"),
            )),
            Err(error) => Err(Failure::kernel(error)),
        }
    }

    pub(super) fn existing(&self, name: &str) -> Result<Dataset, Failure> {
        drop(self.zfs.disks.look(name).map_err(zfs_failure)?);
        self.dataset(name)?
            .ok_or_else(|| zfs_failure(Error::NotFound { name: name.into() }))
    }

    fn set_and_read_back(
        &self,
        name: &str,
        guid: u64,
        property: &str,
        value: &str,
    ) -> Result<(), Failure> {
        check_guid(name, &self.existing(name)?, guid)?;
        self.zfs.set(name, property, value)?;
        let found = self.existing(name)?;
        check_guid(name, &found, guid)?;
        match is_set(&found, property, value) {
            true => Ok(()),
            false => Err(Failure::transient(
                reason::BAD_PROPERTY,
                format!("{name}: {property}={value:?} was set, but ZFS does not say so"),
            )),
        }
    }

    fn when_released(&self, change: impl Fn() -> Result<(), Error>) -> Result<(), Failure> {
        match change() {
            Err(Error::Busy { .. }) => {
                self.act_on_shares(&NfsAct::Release)?;
                change().map_err(zfs_failure)
            }
            outcome => outcome.map_err(zfs_failure),
        }
    }
}
