//! What replicas, moves and failovers need of a storage host, beyond what volumes need.

use std::os::fd::BorrowedFd;
use std::sync::Arc;

use zvolt_kernel::zfs::{Bookmark, Error, Properties, ResumePoint};

use super::Host;
use super::access::Access;
use super::failure::Failure;
use crate::model::volume::Volume;

/// A storage host that sends and holds copies.
pub(crate) trait CopyHost: Host + CopyDatasets {
    /// The keys of its nodes, and the connections to their drivers.
    fn access(&self) -> &Arc<Access>;
    /// Whether its kernel can pause a namespace.
    fn can_pause(&self) -> bool;
    /// Fails if its NFS server could not serve this filesystem volume. Starts no server.
    fn check_nfs(&self, volume: &Volume) -> Result<(), Failure>;
    /// The `refreservation` of a thick zvol with this size and block size, all in bytes.
    fn reservation_of_zvol(&self, pool: &str, size: u64, block: u64) -> Result<u64, Failure>;
}

/// The datasets of copies. All calls block.
pub(crate) trait CopyDatasets {
    fn zfs(&self) -> &impl ZfsCalls;
    /// The names of the imported pools.
    fn pool_names(&self) -> Result<Vec<String>, Failure>;
    /// Creates a parent dataset in this base, unless it exists.
    fn ensure_parent_of(&self, children: Children, base: &str) -> Result<(), Failure>;
    /// Brings into the dataset what its intent log has kept over a power cut.
    fn replay_log(&self, dataset: &str) -> Result<(), Failure>;
}

/// What a parent dataset contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Children {
    Zvols,
    Filesystems,
    Replicas,
}

/// A temporary hold lasts at most as long as this.
pub(crate) type HoldGuard = Arc<dyn Send + Sync>;

/// The methods of [`zvolt_kernel::zfs::Zfs`] that copies call. They are described there.
pub(crate) trait ZfsCalls {
    fn properties(&self, dataset: &str) -> Result<Properties, Error>;
    fn set_property(&self, dataset: &str, property: &str, value: &str) -> Result<(), Error>;
    fn set_properties(&self, subject: &str, properties: &Properties) -> Result<(), Error>;
    fn inherit_property(&self, dataset: &str, property: &str) -> Result<(), Error>;
    fn rename(&self, from: &str, to: &str) -> Result<(), Error>;
    fn destroy(&self, dataset: &str) -> Result<(), Error>;
    fn unload_key(&self, root: &str) -> Result<(), Error>;
    fn snapshot(&self, names: &[String], user_properties: &[(String, String)])
    -> Result<(), Error>;
    fn hold(&self, snapshot: &str, tag: &str) -> Result<(), Error>;
    fn hold_temporarily(&self, snapshot: &str, tag: &str) -> Result<HoldGuard, Error>;
    fn release(&self, snapshot: &str, tag: &str) -> Result<(), Error>;
    fn bookmark(&self, snapshot: &str, bookmark: &str) -> Result<(), Error>;
    fn bookmarks(&self, dataset: &str) -> Result<Vec<Bookmark>, Error>;
    fn destroy_bookmarks(&self, bookmarks: &[String]) -> Result<(), Error>;
    fn written_since(&self, dataset: &str, base: &str) -> Result<u64, Error>;
    fn sync_pool(&self, pool: &str) -> Result<(), Error>;
    fn send_size(&self, snapshot: &str, from: Option<&str>) -> Result<u64, Error>;
    fn send(
        &self,
        snapshot: &str,
        from: Option<&str>,
        resume: Option<&ResumePoint>,
        into: BorrowedFd<'_>,
    ) -> Result<(), Error>;
    fn receive(&self, snapshot: &str, stream: BorrowedFd<'_>) -> Result<(), Error>;
    fn resume_point(&self, dataset: &str) -> Result<Option<ResumePoint>, Error>;
    fn abort_receive(&self, dataset: &str) -> Result<(), Error>;
}
