//! The devices of zvols, and the filesystems on them. Such a filesystem is only a superblock, which is always clean.

use std::time::Instant;

use tokio::sim;
use uuid::Uuid;
use zvolt_kernel::format::Repair;
use zvolt_kernel::probe::{FsKind, Superblock};

use super::DiskHost;
use crate::agent::host::checks::Filesystems;
use crate::agent::host::failure::Failure;
use crate::agent::host::real::zfs::zvols::DEVICE_TIMEOUT;
use crate::agent::host::real::zfs_errors::zfs_failure;
use crate::agent::host::zfs::ZvolDevices;
use crate::model::volume::reason;
use crate::ops::{Locked as _, clock};
use crate::tests::simulation::disks::SUPERBLOCK;
use crate::tests::simulation::storage::SimHost;
use crate::zvols;

/// No zvol is held open, because that needs a real device. Only imports and conversions of raw volumes depend on it.
impl ZvolDevices for SimHost {
    fn is_linked(&self, dataset: &str) -> bool {
        self.zfs.disks.state().pool.has_device(dataset)
    }

    fn open_zvol(&self, _: &str) -> Option<zvols::Opened> {
        None
    }

    fn hold_zvol(&self, _: &str) -> Option<zvols::Opened> {
        None
    }
}

impl Filesystems for SimHost {
    fn superblock(&self, dataset: &str, deadline: Instant) -> Result<Option<Superblock>, Failure> {
        self.zfs.await_device(dataset, deadline)?;
        self.zfs.read_superblock(dataset)
    }

    fn is_held(&self, dataset: &str) -> Result<bool, Failure> {
        self.zfs.disks.open_device(dataset).map(|_| false)
    }

    /// The simulated e2fsck writes nothing, so there is nothing to undo.
    fn copy_back(&self, _: &str, _: Instant) -> Result<(), Failure> {
        Ok(())
    }

    fn repair_ext4(&self, dataset: &str) -> Result<Repair, Failure> {
        self.zfs.read_superblock(dataset).map(|_| Repair::Replayed)
    }
}

impl DiskHost {
    pub(super) fn await_device(&self, dataset: &str, deadline: Instant) -> Result<(), Failure> {
        let deadline = deadline.min(clock::now() + DEVICE_TIMEOUT);
        sim::block_until(Some(deadline), || {
            self.disks.state().pool.has_device(dataset).then_some(())
        })
        .ok_or_else(|| Failure::kernel(format!("no device of zvol {dataset} has appeared")))
    }

    pub(super) fn mount_briefly(&self, dataset: &str) -> Result<(), Failure> {
        drop(
            self.disks
                .when_ready(dataset, None)
                .map_err(Failure::kernel)?,
        );
        self.disks.mount(dataset).map(drop)
    }

    fn read_superblock(&self, dataset: &str) -> Result<Option<Superblock>, Failure> {
        let _device = self.disks.open_device(dataset)?;
        let blocks = self
            .disks
            .when_ready(dataset, None)
            .and_then(|state| state.pool.read(dataset))
            .map_err(Failure::kernel)?;
        Ok(blocks
            .get(&SUPERBLOCK)
            .map(|number| self.disks.tables.superblocks.locked()[*number as usize]))
    }

    /// The real host refuses to format what it does not recognize. No plan should get that far, so here it is a violation.
    pub(super) fn format(&self, dataset: &str, kind: FsKind, uuid: Uuid) -> Result<(), Failure> {
        let device = self.disks.open_device(dataset)?;
        let is_another = self
            .read_superblock(dataset)?
            .is_some_and(|old| (old.kind, old.uuid) != (kind, uuid));
        if is_another
            || self
                .disks
                .blocks(dataset)
                .is_some_and(|blocks| !blocks.is_empty())
        {
            sim::violate(
                "rule 1",
                format_args!("{dataset} has data, and is formatted"),
            );
        }
        let time = self.disks.state().format_time;
        if !time.is_zero() {
            sim::pause(time);
        }
        let mut superblocks = self.disks.tables.superblocks.locked();
        let block = [(SUPERBLOCK, superblocks.len() as u64)].into();
        superblocks.push(Superblock {
            kind,
            uuid,
            size_bytes: device.size(),
            has_errors: false,
            needs_recovery: false,
            mount_stamp: 0,
        });
        let pool = &mut self.disks.state().pool;
        pool.write(&device.handle, &block)
            .and_then(|()| pool.flush(&device.handle))
            .map_err(zfs_failure)
    }

    pub(super) fn replay_journal(&self, dataset: &str, uuid: Uuid) -> Result<(), Failure> {
        match self.read_superblock(dataset)? {
            Some(found) if found.uuid == uuid => Ok(()),
            other => Err(Failure::permanent(
                reason::DATASET_FOREIGN,
                format!("{dataset} is to hold the filesystem {uuid}, but holds {other:?}"),
            )),
        }
    }
}
