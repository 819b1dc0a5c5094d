//! Writing the dirty pages of a mounted filesystem.

use std::ffi::OsStr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use nix::unistd::{Gid, Uid, setfsgid, setfsuid};
use rustix::fs::{AtFlags, StatxFlags, statx, syncfs};

use super::attach::clone_mount;
use super::paths::open_entry;
use super::{Access, check_entry, failed_at, failed_at_root, open_detached};
use crate::error::{Errno, SysError};

/// A private, detached clone of a mount. A call that hangs on the clone does not prevent unmounting the original.
#[derive(Debug)]
pub struct Filesystem(OwnedFd);

impl Filesystem {
    /// The filesystem that is mounted on `name` in `parent`. This does not wait for its device or server.
    pub fn at(parent: BorrowedFd<'_>, name: &OsStr) -> Result<Self, SysError> {
        check_entry("open_tree", name)?;
        let root = open_entry(parent, name).map_err(|e| failed_at("openat", parent, name, e))?;
        let tree = clone_mount(root.as_fd(), Access::ReadWrite);
        tree.map(Self)
            .map_err(|(call, error)| failed_at(call, parent, name, error))
    }

    /// The user and group that own the root directory. On a network filesystem, this waits for the server without a time limit.
    fn owner(&self) -> Result<(u32, u32), SysError> {
        let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
        let found = statx(&self.0, "", flags, StatxFlags::BASIC_STATS);
        let found = found.map_err(|errno| failed_at_root("statx", errno))?;
        Ok((found.stx_uid, found.stx_gid))
    }

    /// Writes all its dirty pages (`syncfs`). Blocks for as long as its device or server does not respond.
    pub fn sync(&self) -> Result<(), SysError> {
        let mut root = open_detached(&self.0);
        // An NFS server maps root to `nobody`, so retry as the owner of the root directory. `setfsuid` and `setfsgid` affect only this
        // thread.
        if root.as_ref().is_err_and(|e| e.errno == Errno::EACCES) {
            let (uid, gid) = self.owner()?;
            let before = (setfsuid(Uid::from_raw(uid)), setfsgid(Gid::from_raw(gid)));
            root = open_detached(&self.0);
            setfsuid(before.0);
            setfsgid(before.1);
        }
        syncfs(root?).map_err(|errno| failed_at_root("syncfs", errno))
    }
}
