//! Snapshots and clones on the real ZFS.

use std::time::Instant;

use zvolt_kernel::zfs::{self, CloneSpec, SnapshotAndClones};

use crate::agent::host::aside::is_renamed;
use crate::agent::host::dataset::{pool_of, volume_parents};
use crate::agent::host::failure::Failure;
use crate::agent::host::keys::KeyHost as _;
use crate::agent::host::real::KernelHost;
use crate::agent::host::real::zfs_errors::{succeed_if_gone, zfs_failure};
use crate::agent::host::snapshots::{SnapshotAct, Snapshots, is_ours};
use crate::agent::host::zfs::Datasets as _;
use crate::model::names;
use crate::model::volume::reason;

impl Snapshots for KernelHost {
    fn snapshots(&self, dataset: &str) -> Result<Vec<SnapshotAndClones>, Failure> {
        let found = self.unless_missing(dataset, self.zfs.snapshots(dataset))?;
        Ok(found.unwrap_or_default())
    }

    fn snapshot(&self, path: &str) -> Result<Option<zfs::Snapshot>, Failure> {
        self.unless_missing(path, self.zfs.snapshot_info(path))
    }

    fn snapshots_named(&self, base: &str, component: &str) -> Result<Vec<zfs::Snapshot>, Failure> {
        let mut found = Vec::new();
        for parent in volume_parents(base) {
            let here = self.zfs.snapshots_called(&parent, component);
            found.append(&mut here.map_err(zfs_failure)?);
        }
        Ok(found)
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
            SnapshotAct::Bookmark { snapshot, id } => {
                self.leave_bookmark(snapshot, id);
                Ok(())
            }
            SnapshotAct::Destroy { snapshot, when } => {
                let destroyed = self.zfs.destroy_snapshot(snapshot, *when);
                succeed_if_gone(snapshot, destroyed).map_err(zfs_failure)
            }
        }
    }
}

impl KernelHost {
    /// Turns "not found" into `None` if the pool of `name` is imported. Otherwise fails, because we cannot know whether `name` exists.
    pub(super) fn unless_missing<T>(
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

    /// Creates a clone. If a dataset of that name already exists, the next observation decides who owns it.
    pub(crate) fn clone_dataset(
        &self,
        spec: &CloneSpec,
        thick: Option<u64>,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let (pool, base) = (pool_of(&spec.dataset), names::base_of(&spec.dataset));
        match names::is_filesystem(&spec.dataset) {
            true => self.ensure_filesystem_parent(base)?,
            false => self.ensure_parent_datasets(base)?,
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
                self.forget_parent_datasets(base);
                Err(zfs_failure(error))
            }
        }
    }

    /// ZFS files a loaded key under its encryption root. So if the clone becomes that root, its whole family is locked until we load the
    /// key again.
    pub(crate) fn promote_with_key(
        &self,
        from: &str,
        clone: &str,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let new_root = self
            .dataset(clone)?
            .filter(|found| found.encryption_root.as_deref() == Some(from));
        if new_root.is_some() && is_renamed(clone) {
            // A former root still has the key of that time, which ZFS would take for the present one. If it is busy, it is the present one.
            match self.zfs.unload_key(clone) {
                Ok(()) | Err(zfs::Error::Busy { .. }) => {}
                Err(error) => return Err(zfs_failure(error)),
            }
        }
        self.promote(from, clone)?;
        if new_root.is_some_and(|found| found.locked_by.is_none())
            && let Err(error) = self.load_keys(vec![clone.to_owned()], deadline)
        {
            tracing::warn!(%error, dataset = clone, "its key will be loaded when a node needs the volume");
        }
        Ok(())
    }

    /// Unloads the key that a dataset in the trash still has from its time as an encryption root. Once it is a volume again, that would
    /// take its device away.
    pub(super) fn unload_former_key(&self, name: &str) -> Result<(), Failure> {
        let root = self.dataset(name)?.and_then(|found| found.encryption_root);
        let Some(root) = root.filter(|root| root != name) else {
            return Ok(());
        };
        match self.zfs.unload_key(name) {
            Err(zfs::Error::Busy { .. }) => {
                let message = format!(
                    "{root} or one of its clones still uses its former key: stop their pods for a moment"
                );
                Err(Failure::transient(reason::BUSY, message))
            }
            outcome => outcome.map_err(zfs_failure),
        }
    }

    fn promote(&self, from: &str, clone: &str) -> Result<(), Failure> {
        // Lock the key, because the clone may become the encryption root, which would confuse a concurrent key rotation.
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

    /// Renames the dataset of a deleted volume, to keep it for its snapshots. A zvol's device is removed first, so that nobody can use it.
    /// This must happen before the rename, because a retried deletion does not look at the renamed zvol.
    pub(crate) fn keep_deleted_zvol(&self, from: &str, to: &str) -> Result<(), Failure> {
        self.create_parent(&names::deleted_parent(names::base_of(from)))
            .map_err(zfs_failure)?;
        if !names::is_filesystem(from) {
            self.zfs
                .set_property(from, "volmode", "none")
                .map_err(zfs_failure)?;
        }
        // ZFS cannot rename a clone that uses another dataset's key. So the clone becomes the encryption root for a moment, and then gives
        // the snapshots and bookmarks back. After a crash, the deletion or the garbage collection gives them back.
        let mut origins = Vec::new();
        let mut rename = || {
            while let Some(origin) = self
                .dataset(from)?
                .and_then(|found| found.origin_with_key(from))
                .filter(|origin| is_ours(origin, None))
            {
                self.promote(&origin, from)?;
                origins.push(origin);
            }
            self.zfs.rename(from, to).map_err(zfs_failure)
        };
        let renamed = rename();
        origins
            .iter()
            .rev()
            .try_for_each(|origin| self.promote(to, origin))
            .and(renamed)
    }
}
