//! Removes the copies of a mount from other mount namespaces.
//!
//! A new mount namespace or a recursive bind mount copies every mount, and an unmount does not reach a private copy. But all copies are
//! mounted on the same directory, and Linux detaches them when that is removed (`detach_mounts` in fs/namespace.c).

use std::ffi::OsStr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::mpsc::channel;
use std::time::Instant;

use rustix::fs::{AtFlags, Gid, Mode, Uid, fchmod, fchown, statat};

use super::detach::spawn;
use super::{Unmounted, check_entry, failed_at, make_dir, open_root, remove_dir};
use crate::error::{Errno, SysError};

/// Removes the directory `name` from `parent`, and makes it again with the same owner and mode. A crash in between leaves no directory.
///
/// A copy with open files lives on until they are closed. The last copy to go writes the filesystem's data, which is awaited until
/// `deadline`. A directory that has files or a mount in this namespace, or that may not be removed, is left alone and keeps its copies.
pub fn drop_copies_at(
    parent: &OwnedFd,
    name: &OsStr,
    deadline: Instant,
) -> Result<Unmounted, SysError> {
    check_entry("unlinkat", name)?;
    let failed = |call, errno: rustix::io::Errno| failed_at(call, parent, name, errno);
    let before = match statat(parent, name, AtFlags::SYMLINK_NOFOLLOW) {
        Err(rustix::io::Errno::NOENT) => return Ok(Unmounted::NotMounted),
        found => found.map_err(|e| failed("fstatat", e))?,
    };
    let own_parent = rustix::io::fcntl_dupfd_cloexec(parent, 0).map_err(|e| failed("fcntl", e))?;
    let own_name = name.to_owned();
    let (answer, answered) = channel();
    spawn(move || {
        // The receiver has gone if the deadline came first.
        let _ = answer.send(remove_dir(own_parent.as_fd(), &own_name));
    })?;
    let outcome = match answered.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
        Ok(Ok(())) => Unmounted::Clean,
        Ok(Err(error)) if must_stay(error.errno) => return Ok(Unmounted::NotMounted),
        Ok(Err(error)) => return Err(error),
        // The thread waits for the filesystem only after it has removed the directory and unlocked the parent.
        Err(_) => Unmounted::DetachedStillBusy,
    };
    make_dir(parent.as_fd(), name)?;
    let made = open_root(parent.as_fd(), name)?;
    let owner = Uid::from_raw(before.st_uid);
    let group = Gid::from_raw(before.st_gid);
    fchown(&made, Some(owner), Some(group)).map_err(|e| failed("fchown", e))?;
    fchmod(&made, Mode::from_raw_mode(before.st_mode)).map_err(|e| failed("fchmod", e))?;
    Ok(outcome)
}

fn must_stay(errno: Errno) -> bool {
    matches!(
        errno,
        Errno::ENOTEMPTY | Errno::EBUSY | Errno::EROFS | Errno::EPERM
    )
}
