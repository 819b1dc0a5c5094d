//! Copies on the real kernel.

use std::os::fd::BorrowedFd;
use std::sync::Arc;

use zvolt_kernel::nvmet;
use zvolt_kernel::zfs::{Bookmark, Error, Properties, ResumePoint, Zfs};

use super::KernelHost;
use super::zfs_errors::zfs_failure;
use crate::agent::host::access::Access;
use crate::agent::host::copies::{Children, CopyDatasets, CopyHost, HoldGuard, ZfsCalls};
use crate::agent::host::failure::Failure;
use crate::model::volume::Volume;

impl CopyHost for KernelHost {
    fn access(&self) -> &Arc<Access> {
        &self.access
    }

    fn check_nfs(&self, volume: &Volume) -> Result<(), Failure> {
        self.nfs.check_usable(volume)
    }

    fn reservation_of_zvol(&self, pool: &str, size: u64, block: u64) -> Result<u64, Failure> {
        self.full_reservation(pool, size, block)
    }

    fn can_pause(&self) -> bool {
        nvmet::can_pause("/proc".as_ref())
    }
}

impl CopyDatasets for KernelHost {
    fn zfs(&self) -> &impl ZfsCalls {
        &*self.zfs
    }

    fn pool_names(&self) -> Result<Vec<String>, Failure> {
        let pools = self.zfs.pools().map_err(zfs_failure)?;
        Ok(pools.into_iter().map(|pool| pool.name).collect())
    }

    fn ensure_parent_of(&self, children: Children, base: &str) -> Result<(), Failure> {
        match children {
            Children::Zvols => self.ensure_parent_datasets(base),
            Children::Filesystems => self.ensure_filesystem_parent(base),
            Children::Replicas => self.ensure_replica_parent(base),
        }
    }

    fn replay_log(&self, dataset: &str) -> Result<(), Failure> {
        self.replay_intent_log(dataset)
    }
}

impl ZfsCalls for Zfs {
    fn properties(&self, dataset: &str) -> Result<Properties, Error> {
        Self::properties(self, dataset)
    }

    fn set_property(&self, dataset: &str, property: &str, value: &str) -> Result<(), Error> {
        Self::set_property(self, dataset, property, value)
    }

    fn set_properties(&self, subject: &str, properties: &Properties) -> Result<(), Error> {
        Self::set_properties(self, subject, properties)
    }

    fn inherit_property(&self, dataset: &str, property: &str) -> Result<(), Error> {
        Self::inherit_property(self, dataset, property)
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), Error> {
        Self::rename(self, from, to)
    }

    fn destroy(&self, dataset: &str) -> Result<(), Error> {
        Self::destroy(self, dataset)
    }

    fn unload_key(&self, root: &str) -> Result<(), Error> {
        Self::unload_key(self, root)
    }

    fn snapshot(
        &self,
        names: &[String],
        user_properties: &[(String, String)],
    ) -> Result<(), Error> {
        Self::snapshot(self, names, user_properties)
    }

    fn hold(&self, snapshot: &str, tag: &str) -> Result<(), Error> {
        Self::hold(self, snapshot, tag)
    }

    fn hold_temporarily(&self, snapshot: &str, tag: &str) -> Result<HoldGuard, Error> {
        Ok(Self::hold_temporarily(self, snapshot, tag)?)
    }

    fn release(&self, snapshot: &str, tag: &str) -> Result<(), Error> {
        Self::release(self, snapshot, tag)
    }

    fn bookmark(&self, snapshot: &str, bookmark: &str) -> Result<(), Error> {
        Self::bookmark(self, snapshot, bookmark)
    }

    fn bookmarks(&self, dataset: &str) -> Result<Vec<Bookmark>, Error> {
        Self::bookmarks(self, dataset)
    }

    fn destroy_bookmarks(&self, bookmarks: &[String]) -> Result<(), Error> {
        Self::destroy_bookmarks(self, bookmarks)
    }

    fn written_since(&self, dataset: &str, base: &str) -> Result<u64, Error> {
        Self::written_since(self, dataset, base)
    }

    fn sync_pool(&self, pool: &str) -> Result<(), Error> {
        Self::sync_pool(self, pool)
    }

    fn send_size(&self, snapshot: &str, from: Option<&str>) -> Result<u64, Error> {
        Self::send_size(self, snapshot, from)
    }

    fn send(
        &self,
        snapshot: &str,
        from: Option<&str>,
        resume: Option<&ResumePoint>,
        into: BorrowedFd<'_>,
    ) -> Result<(), Error> {
        Self::send(self, snapshot, from, resume, into)
    }

    fn receive(&self, snapshot: &str, stream: BorrowedFd<'_>) -> Result<(), Error> {
        Self::receive(self, snapshot, stream)
    }

    fn resume_point(&self, dataset: &str) -> Result<Option<ResumePoint>, Error> {
        Self::resume_point(self, dataset)
    }

    fn abort_receive(&self, dataset: &str) -> Result<(), Error> {
        Self::abort_receive(self, dataset)
    }
}
