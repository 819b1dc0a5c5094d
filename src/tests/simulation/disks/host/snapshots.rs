//! Snapshots, their bookmarks, and the datasets that are kept for them.

use zvolt_kernel::zfs::{Error, Snapshot, SnapshotAndClones};
use zvolt_sim_zfs::{Change, Pool};

use super::DiskHost;
use crate::agent::host::copies::{CopyDatasets as _, ZfsCalls as _};
use crate::agent::host::dataset::volume_parents;
use crate::agent::host::failure::Failure;
use crate::agent::host::real::zfs::bookmarks::{is_for_deltas, name_of, surplus};
use crate::agent::host::real::zfs_errors::{succeed_if_gone, zfs_failure};
use crate::agent::host::snapshots::{SnapshotAct, Snapshots, is_ours};
use crate::agent::host::zfs::Datasets as _;
use crate::model::names;
use crate::model::volume::reason;
use crate::tests::simulation::storage::SimHost;

impl Snapshots for SimHost {
    fn snapshots(&self, dataset: &str) -> Result<Vec<SnapshotAndClones>, Failure> {
        Ok(self
            .unless_missing(dataset, Pool::snapshots)?
            .unwrap_or_default())
    }

    fn snapshot(&self, path: &str) -> Result<Option<Snapshot>, Failure> {
        self.unless_missing(path, Pool::snapshot_info)
    }

    fn snapshots_named(&self, base: &str, component: &str) -> Result<Vec<Snapshot>, Failure> {
        let state = self.zfs.disks.look(base).map_err(zfs_failure)?;
        let volumes = volume_parents(base)
            .into_iter()
            .flat_map(|parent| state.pool.children(&parent));
        Ok(volumes
            .filter_map(|name| {
                state
                    .pool
                    .snapshot_info(&format!("{name}@{component}"))
                    .ok()
            })
            .collect())
    }

    fn act_on_snapshots(&self, act: &SnapshotAct) -> Result<(), Failure> {
        let disks = &self.zfs.disks;
        match act {
            SnapshotAct::Take { names, properties } => {
                for snapshot in names {
                    self.replay_log(names::split_snapshot(snapshot).0)?;
                }
                disks.snapshot(names, properties)
            }
            SnapshotAct::Record {
                snapshot,
                property,
                value,
            } => disks.set_property(snapshot, property, value),
            // A full pool has no room for a bookmark, and its snapshots must still be deletable.
            SnapshotAct::Bookmark { snapshot, id } => {
                self.zfs.replace_bookmarks(snapshot, id).or(Ok(()))
            }
            SnapshotAct::Destroy { snapshot, when } => succeed_if_gone(
                snapshot,
                disks.change(snapshot, Change::DestroySnapshot(snapshot.clone(), *when)),
            ),
        }
        .map_err(zfs_failure)
    }
}

impl DiskHost {
    fn replace_bookmarks(&self, snapshot: &str, id: &str) -> Result<(), Error> {
        let (dataset, _) = names::split_snapshot(snapshot);
        let guid = self
            .disks
            .look(snapshot)?
            .pool
            .snapshot_info(snapshot)?
            .guid;
        self.disks.destroy_bookmarks(&surplus(
            &self.disks.bookmarks(dataset)?,
            id,
            guid,
            |_| false,
        ))?;
        self.disks.bookmark(snapshot, &name_of(dataset, id, guid))
    }

    pub(super) fn destroy_bookmarks_after(&self, snapshot: &str) -> Result<(), Error> {
        let taken = self
            .disks
            .look(snapshot)?
            .pool
            .snapshot_info(snapshot)?
            .createtxg;
        let all = self
            .disks
            .bookmarks(names::split_snapshot(snapshot).0)?
            .into_iter();
        let newer = all.filter(|it| is_for_deltas(it) && it.createtxg > taken);
        self.disks
            .destroy_bookmarks(&Vec::from_iter(newer.map(|it| it.name)))
    }
}

impl SimHost {
    pub(super) fn promote(&self, clone: &str) -> Result<(), Failure> {
        let _lock = self.lock_key_of(clone)?;
        self.record_key(clone)?;
        self.zfs
            .disks
            .change(clone, Change::Promote(clone.into()))
            .map_err(|error| match error {
                Error::Exists { .. } => {
                    Failure::transient(reason::BUSY, format!("{clone} cannot be promoted: {error}"))
                }
                error => zfs_failure(error),
            })
    }

    /// A clone that uses another dataset's key is the encryption root while it is renamed.
    pub(super) fn keep_deleted(&self, from: &str, to: &str) -> Result<(), Failure> {
        let disks = &self.zfs.disks;
        disks
            .ensure_filesystem(&names::deleted_parent(names::base_of(from)), &[])
            .map_err(zfs_failure)?;
        if !names::is_filesystem(from) {
            self.zfs.set(from, "volmode", "none")?;
        }
        let mut origins = Vec::new();
        let mut rename = || {
            while let Some(origin) = self
                .dataset(from)?
                .and_then(|it| it.origin_with_key(from))
                .filter(|it| is_ours(it, None))
            {
                self.promote(from)?;
                origins.push(origin);
            }
            disks.rename(from, to).map_err(zfs_failure)
        };
        let renamed = rename();
        origins
            .iter()
            .rev()
            .try_for_each(|origin| self.promote(origin))
            .and(renamed)
    }
}
