//! What the lists of changed blocks need of a storage host, beyond what volumes need.

use std::os::fd::BorrowedFd;
use std::{fmt, io};

use zvolt_kernel::zfs::{Bookmark, Error, ResumePoint};

use super::Host;

/// A storage host whose snapshots can be scanned. All calls block.
pub(crate) trait ScanHost: Host {
    type Holes: KnownHoles;

    /// The known holes in the snapshots of the zvol with this GUID.
    fn holes_of(&self, zvol: u64) -> Self::Holes;
    /// The bookmarks of a dataset, oldest first.
    fn bookmarks(&self, dataset: &str) -> Result<Vec<Bookmark>, Error>;
    /// Writes a snapshot, or its changes since `from`, to a blocking pipe, in the format of `zfs send`.
    fn send_from(
        &self,
        snapshot: &str,
        from: Option<&str>,
        start: &ResumePoint,
        into: BorrowedFd<'_>,
    ) -> Result<(), Error>;
}

/// A cache of the holes that scans have found. Snapshots are named by their GUIDs.
pub(crate) trait KnownHoles: fmt::Debug {
    /// The start and the end of each known hole, in ascending order.
    fn load(&self, snapshot: u64) -> Option<Vec<(u64, u64)>>;
    /// Replaces what is known of a snapshot. If there are too many holes, the largest are kept.
    fn store(&self, snapshot: u64, holes: Vec<(u64, u64)>) -> io::Result<()>;
}
