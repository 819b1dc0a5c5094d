//! Asks a mounted filesystem whether it has stopped working. No file is changed.

use std::ffi::OsStr;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

use rustix::fs::{AtFlags, StatVfsMountFlags, StatxFlags, fstatvfs, getxattr, removexattr, statx};
use rustix::io::Errno;

use super::attach::clone_mount;
use super::usage::has_ext4_recorded_an_abort;
use super::{Access, failed_at, info, open_at};
use crate::error::SysError;

/// An extended attribute that nobody sets.
const ABSENT: &str = "trusted.zvolt";

/// Whether the XFS on `name` in `parent` has shut down. This takes no lock, and never waits for the device.
pub fn has_xfs_shut_down_at(parent: BorrowedFd<'_>, name: &OsStr) -> Result<bool, SysError> {
    let root = open_at(parent, name)?;
    match statx(&root, "", AtFlags::EMPTY_PATH, StatxFlags::TYPE) {
        Ok(_) => Ok(false),
        Err(Errno::IO) => Ok(true),
        Err(errno) => Err(failed_at("statx", parent, name, errno)),
    }
}

/// Whether the ext4 on `name` in `parent` has shut down. If its root has extended attributes, this may have to read a block. `block` is its
/// device.
///
/// In Linux 6.12 it then still answers `statx` and `statfs`, and says `rw`, but refuses to look for an extended attribute
/// (`ext4_xattr_get`). Some older and newer kernels show an aborted ext4 only in its [options](super::Options). Later releases of 5.15
/// and 6.1 do neither, and only refuse transactions. We try one only after a recorded abort, because it could harm an ext4 that works.
pub fn has_ext4_shut_down_at(
    sys: &Path,
    block: &str,
    parent: BorrowedFd<'_>,
    name: &OsStr,
) -> Result<bool, SysError> {
    let root = open_at(parent, name)?;
    // `fgetxattr` does not take a descriptor with `O_PATH`.
    let path = info::descriptor_path(&root);
    match getxattr(&path, ABSENT, &mut [0_u8; 1][..]) {
        Err(Errno::IO) => Ok(true),
        Ok(_) | Err(Errno::NODATA | Errno::RANGE | Errno::NOTSUP) => {
            Ok(has_ext4_recorded_an_abort(sys, block)? && try_ext4_journal_at(parent, name)?)
        }
        Err(errno) => Err(failed_at("getxattr", parent, name, errno)),
    }
}

/// Has the ext4 on `name` in `parent` begin a transaction, because only then does it notice that its journal was aborted
/// (`ext4_journal_check_start`), and shuts down. On a healthy one this costs a commit, and may wait for the device. Returns whether it has
/// refused although it says `rw`.
pub fn try_ext4_journal_at(parent: BorrowedFd<'_>, name: &OsStr) -> Result<bool, SysError> {
    let root = open_at(parent, name)?;
    // It always fails, and an aborted journal gives the same error as a read-only mount.
    if removexattr(info::descriptor_path(&root), ABSENT) != Err(Errno::ROFS) {
        return Ok(false);
    }
    let status = fstatvfs(&root).map_err(|errno| failed_at("fstatfs", parent, name, errno))?;
    Ok(!status.f_flag.contains(StatVfsMountFlags::RDONLY))
}

/// Whether the NFS server calls the root of the mount on `name` in `parent` stale. This waits for the server without a time limit, but on
/// a clone of the mount, so that the mount itself can be removed meanwhile.
pub fn is_stale_at(parent: BorrowedFd<'_>, name: &OsStr) -> Result<bool, SysError> {
    let clone = clone_mount(open_at(parent, name)?.as_fd(), Access::ReadWrite);
    let clone = clone.map_err(|(call, error)| failed_at(call, parent, name, error))?;
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
    match statx(&clone, "", flags, StatxFlags::BASIC_STATS) {
        Ok(_) => Ok(false),
        Err(Errno::STALE) => Ok(true),
        Err(errno) => Err(failed_at("statx", parent, name, errno)),
    }
}
