//! Pools, snapshots and clones of the real ZFS.

use std::collections::BTreeMap;
use std::time::Instant;

use zvolt_kernel::zfs::{self, CloneSpec, Pool, PoolState, SnapshotAndClones};

use super::super::host::{KernelHost, succeed_if_gone, zfs_failure};
use super::super::observe::{Dataset, Failure};
use super::super::steps::SnapshotAct;
use super::observe::Snapshots;
use crate::model::names;
use crate::model::storage_node::PoolStatus;
use crate::model::volume::reason;

impl Snapshots for KernelHost {
    fn pool(&self, name: &str) -> Result<Option<PoolState>, Failure> {
        self.zfs.pool_state(name).map_err(Failure::kernel)
    }

    fn dataset(&self, dataset: &str) -> Result<Option<Dataset>, Failure> {
        let found = self.unless_missing(dataset, self.zfs.properties_and_sources(dataset))?;
        found
            .map(|described| self.dataset_of(dataset, described))
            .transpose()
    }

    fn snapshots(&self, dataset: &str) -> Result<Vec<SnapshotAndClones>, Failure> {
        let found = self.unless_missing(dataset, self.zfs.snapshots(dataset))?;
        Ok(found.unwrap_or_default())
    }

    fn snapshot(&self, path: &str) -> Result<Option<zfs::Snapshot>, Failure> {
        self.unless_missing(path, self.zfs.snapshot_info(path))
    }

    fn snapshots_named(&self, pool: &str, component: &str) -> Result<Vec<zfs::Snapshot>, Failure> {
        let mut found = Vec::new();
        let parents = [
            names::block_parent(pool),
            names::filesystem_parent(pool),
            names::deleted_parent(pool),
        ];
        for parent in parents {
            let here = self.zfs.snapshots_called(&parent, component);
            found.append(&mut here.map_err(zfs_failure)?);
        }
        Ok(found)
    }

    fn deleted_zvols(&self, pool: &str) -> Result<Vec<String>, Failure> {
        self.zfs
            .children(&names::deleted_parent(pool))
            .map_err(zfs_failure)
    }

    fn pools(&self) -> Result<Vec<PoolStatus>, Failure> {
        let pools = self.zfs.pools().map_err(Failure::kernel)?;
        let statuses = pools.iter().map(|pool| {
            // A pool that cannot be asked is reported without free space, so that no volume is placed there.
            self.pool_status(pool).unwrap_or_else(|error| {
                tracing::warn!(%error, pool = pool.name, "the free space of the pool cannot be read, and is reported as none");
                status_without_space(pool)
            })
        });
        Ok(statuses.collect())
    }

    fn act_on_snapshots(&self, act: &SnapshotAct) -> Result<(), Failure> {
        match act {
            SnapshotAct::Take { names, properties } => {
                for snapshot in names {
                    self.replay_intent_log(names::split_snapshot(snapshot).0)?;
                }
                self.zfs.snapshot(names, properties).map_err(zfs_failure)
            }
            SnapshotAct::Record {
                snapshot,
                property,
                value,
            } => self
                .zfs
                .set_snapshot_property(snapshot, property, value)
                .map_err(zfs_failure),
            SnapshotAct::Destroy { snapshot, when } => {
                let destroyed = self.zfs.destroy_snapshot(snapshot, *when);
                succeed_if_gone(snapshot, destroyed).map_err(zfs_failure)
            }
        }
    }
}

impl KernelHost {
    /// Turns "not found" into `None`, if the pool of `name` is imported. Otherwise nobody knows whether it exists.
    fn unless_missing<T>(
        &self,
        name: &str,
        found: Result<T, zfs::Error>,
    ) -> Result<Option<T>, Failure> {
        match found {
            Ok(found) => Ok(Some(found)),
            Err(zfs::Error::NotFound { .. }) => {
                let pool = name.split(['/', '@']).next().unwrap_or_default();
                match self.pool(pool)? {
                    Some(_) => Ok(None),
                    None => Err(Failure::transient(
                        reason::POOL_NOT_FOUND,
                        format!(
                            "pool {pool} is not imported: nobody can say whether {name} is there"
                        ),
                    )),
                }
            }
            Err(error) => Err(Failure::kernel(error)),
        }
    }

    /// Makes a clone. If a dataset of that name exists already, the next observation decides whose it is.
    pub(in super::super) fn clone_zvol(
        &self,
        spec: &CloneSpec,
        thick: Option<u64>,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let pool = spec.dataset.split('/').next().unwrap_or_default();
        match names::is_filesystem(&spec.dataset) {
            true => self.ensure_filesystem_parent(pool)?,
            false => self.ensure_parent_datasets(pool)?,
        }
        let mut spec = spec.clone();
        self.prepare_key_of_clone(&mut spec, deadline)?;
        if let Some(block) = thick {
            let volsize = spec.properties.iter().find(|(key, _)| key == "volsize");
            let volsize = volsize.and_then(|(_, bytes)| bytes.parse().ok());
            let bytes = self.full_reservation(pool, volsize.unwrap_or_default(), block)?;
            spec.properties
                .push(("refreservation".into(), bytes.to_string()));
        }
        if !names::is_filesystem(&spec.dataset) {
            self.zvols.expect_device(&spec.dataset);
        }
        match self.zfs.create_clone(&spec) {
            Ok(()) => {
                self.confirm_key_of_clone(&spec);
                Ok(())
            }
            Err(zfs::Error::Exists { .. }) => {
                let ours = &spec.user_properties;
                self.finish_creation(&spec.dataset, Some(&spec.origin), ours)
            }
            Err(error) => {
                self.zvols.stop_expecting(&spec.dataset);
                self.forget_parent_datasets(pool);
                Err(zfs_failure(error))
            }
        }
    }

    pub(in super::super) fn promote(&self, from: &str, clone: &str) -> Result<(), Failure> {
        // The clone may become the encryption root, which a change of the key has just looked up.
        let _lock = self.lock_key_of(clone)?;
        self.record_key(clone)?;
        self.zfs.promote(clone).map_err(|error| match &error {
            zfs::Error::Exists { name } => Failure::transient(
                reason::BUSY,
                format!(
                    "{clone} is to take over the snapshots of {from}, and one of them has the name of its own {name}: \
                     zfs rename or zfs destroy that"
                ),
            ),
            _ => zfs_failure(error),
        })
    }

    /// Renames the zvol of a deleted volume, to keep it for its snapshots. Its device goes first, so that nobody uses it:
    /// once the zvol has its new name, a repeated deletion does not look at it again.
    pub(in super::super) fn keep_deleted_zvol(&self, from: &str, to: &str) -> Result<(), Failure> {
        let pool = from.split('/').next().unwrap_or_default();
        self.zfs
            .ensure_parent_filesystem(&names::deleted_parent(pool))
            .map_err(zfs_failure)?;
        if !names::is_filesystem(from) {
            self.zfs
                .set_property(from, "volmode", "none")
                .map_err(zfs_failure)?;
        }
        self.zfs.rename(from, to).map_err(zfs_failure)
    }

    /// The free space of a pool and its costs. A suspended pool only has its health reported: any other question would
    /// hang.
    fn pool_status(&self, pool: &Pool) -> Result<PoolStatus, Failure> {
        let mut status = status_without_space(pool);
        if !status.is_usable() {
            return Ok(status);
        }
        let parent = names::block_parent(&pool.name);
        let above = parent.rsplit_once('/').map_or("", |(above, _)| above);
        for dataset in [&parent, above, &pool.name] {
            let properties = match self.zfs.properties(dataset) {
                Ok(properties) => properties,
                Err(zfs::Error::NotFound { .. }) => continue,
                Err(error) => return Err(Failure::kernel(error)),
            };
            let number = |key: &str| properties.get(key).and_then(|text| text.parse().ok());
            status.available = number("available").unwrap_or_default();
            if *dataset == parent {
                status.used = number("used").unwrap_or_default();
            }
            break;
        }
        status.cost_of_gib = self.costs(pool)?;
        Ok(status)
    }

    /// The space that a full GiB takes, by block size. It changes only with the pool's vdevs, so it is cached until the
    /// pool's size changes.
    fn costs(&self, pool: &Pool) -> Result<BTreeMap<u64, u64>, Failure> {
        let key = (pool.guid, pool.size);
        if let Some(known) = self.cached_costs(key) {
            return Ok(known);
        }
        let costs = (9..=17)
            .map(|shift| 1 << shift)
            .map(|block| {
                let cost = self.full_reservation(&pool.name, 1 << 30, block)?;
                Ok((block, cost))
            })
            .collect::<Result<BTreeMap<_, _>, Failure>>()?;
        self.cache_costs(key, costs.clone());
        Ok(costs)
    }
}

fn status_without_space(pool: &Pool) -> PoolStatus {
    PoolStatus {
        name: pool.name.clone(),
        guid: pool.guid.to_string(),
        health: pool.health.clone(),
        ..PoolStatus::default()
    }
}
