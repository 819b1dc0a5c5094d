//! Unmounting with a deadline.

use std::ffi::OsStr;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Instant;

use sys_mount::UnmountFlags;

use super::paths::{open_entry, state_at};
use super::{Unmounted, check_entry, failed_at, info};
use crate::error::{Errno, SysError, errno_of};

/// Unmounts the top mount on `name` in `parent` by `deadline`. `umount2` runs on a thread of its
/// own. If it has not returned by the deadline, the mount is detached (`MNT_DETACH`), and the
/// result says so. Symbolic links are not followed.
///
/// The filesystem is not accessed before the unmount, because one whose device has gone would block
/// or fail. `EBUSY` when a file in it is open; `ETIMEDOUT`, with nothing done, when the deadline
/// has already passed.
pub fn unmount_at(
    parent: &OwnedFd,
    name: &OsStr,
    deadline: Instant,
) -> Result<Unmounted, SysError> {
    check_entry("umount2", name)?;
    let failed = |call, errno| failed_at(call, parent, name, errno);
    if Instant::now() >= deadline {
        return Err(failed("umount2", Errno::ETIMEDOUT)
            .with_detail("the deadline had passed before the unmount"));
    }
    // The thread may outlive this call, so it works on a descriptor of its own.
    let own_parent = parent
        .try_clone()
        .map_err(|e| SysError::io("fcntl(F_DUPFD_CLOEXEC)", &info::descriptor_path(parent), &e))?;
    let path = info::descriptor_path(&own_parent).join(name);
    let before = mount_id_at(parent, name);
    let (answer, answered) = channel();
    spawn(move || {
        crate::helper::wait_for_start();
        let outcome = unmount(&path, UnmountFlags::empty());
        drop(own_parent);
        // The receiver has gone if the deadline came first.
        let _ = answer.send(outcome);
    })?;
    match answered.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
        Ok(Ok(())) => Ok(Unmounted::Clean),
        Ok(Err(Errno::ENOENT)) => Ok(Unmounted::NotMounted),
        // EINVAL also means that the mount is locked by a user namespace and cannot be unmounted.
        Ok(Err(Errno::EINVAL)) => match state_at(parent.as_fd(), name)? {
            Some(state) if state.is_mount_root => Err(failed("umount2", Errno::EINVAL)),
            _ => Ok(Unmounted::NotMounted),
        },
        Ok(Err(errno)) => Err(failed("umount2", errno)),
        Err(RecvTimeoutError::Timeout) => {
            detach(parent, name, before)?;
            Ok(Unmounted::DetachedStillBusy)
        }
        Err(RecvTimeoutError::Disconnected) => Err(failed("umount2", Errno::ECANCELED)),
    }
}

/// Detaches the mount without waiting for its filesystem.
///
/// `umount2` first detaches a mount and then waits for the filesystem, so after a timeout the mount is
/// usually gone already. `mount` is the ID of the mount to detach. We check it, so that we never detach
/// another mount that was underneath.
fn detach(parent: &OwnedFd, name: &OsStr, mount: Option<u64>) -> Result<(), SysError> {
    if mount.is_none() || mount_id_at(parent, name) != mount {
        return Ok(());
    }
    // Keep a descriptor open, so that the call below does not shut the filesystem down, which could block. The shutdown then happens on the
    // thread that closes the descriptor.
    let held =
        open_entry(parent.as_fd(), name).map_err(|e| failed_at("openat", parent, name, e))?;
    let path = info::descriptor_path(parent).join(name);
    let outcome = unmount(&path, UnmountFlags::DETACH);
    spawn(move || drop(held))?;
    match outcome {
        Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => Ok(()),
        Err(errno) => Err(failed_at("umount2(MNT_DETACH)", parent, name, errno)),
    }
}

/// Detaches the mount on `name` in `parent`, if there is one, without waiting for its filesystem
/// (`MNT_DETACH`). It is unmounted once nobody uses it any more.
pub fn detach_at(parent: &OwnedFd, name: &OsStr) -> Result<(), SysError> {
    check_entry("umount2", name)?;
    detach(parent, name, mount_id_at(parent, name))
}

/// The ID of the mount on `name` in `parent`; `None` when nothing is mounted there. Does not access
/// the filesystem.
pub fn mount_id_at(parent: &OwnedFd, name: &OsStr) -> Option<u64> {
    let entry = open_entry(parent.as_fd(), name).ok()?;
    let id = info::mount_id(&entry)?;
    (info::mount_id(parent)? != id).then_some(id)
}

fn unmount(path: &Path, flags: UnmountFlags) -> Result<(), Errno> {
    // `UnmountFlags::NOFOLLOW` of sys-mount 3.1 has the value of `O_NOFOLLOW`, which umount2 refuses.
    let no_follow = UnmountFlags::from_bits_retain(libc::UMOUNT_NOFOLLOW);
    sys_mount::unmount(path, no_follow | flags).map_err(|error| errno_of(&error))
}

pub(super) fn spawn(work: impl FnOnce() + Send + 'static) -> Result<(), SysError> {
    std::thread::Builder::new()
        .name("umount".into())
        .spawn(work)
        .map(drop)
        .map_err(|e| SysError::os("clone3", "umount", e))
}
