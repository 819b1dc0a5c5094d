//! Implements `ScanHost` on the real ZFS.

use std::os::fd::BorrowedFd;

use zvolt_kernel::zfs::{Bookmark, Error, ResumePoint};

use super::holes::Holes;
use crate::agent::host::changed_blocks::ScanHost;
use crate::agent::host::real::KernelHost;

impl ScanHost for KernelHost {
    type Holes = Holes;

    fn holes_of(&self, zvol: u64) -> Holes {
        Holes::of(zvol)
    }

    fn bookmarks(&self, dataset: &str) -> Result<Vec<Bookmark>, Error> {
        self.zfs.bookmarks(dataset)
    }

    fn send_from(
        &self,
        snapshot: &str,
        from: Option<&str>,
        start: &ResumePoint,
        into: BorrowedFd<'_>,
    ) -> Result<(), Error> {
        self.zfs.send(snapshot, from, Some(start), into)
    }
}
