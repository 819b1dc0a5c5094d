//! Unmounting with a deadline.

use std::ffi::OsStr;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use sys_mount::UnmountFlags;

use super::paths::{open_entry, state_at};
use super::{Unmounted, check_entry, failed_at, info};
use crate::error::{Errno, SysError, errno_of};

/// How long a busy mount is tried again. Even a `statfs` keeps it busy for a moment, and monitors make such calls all the time.
const BUSY_LIMIT: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// Unmounts the top mount on `name` in `parent` by `deadline`. `umount2` runs on a thread of its
/// own. If it has not returned by the deadline, the mount is detached (`MNT_DETACH`), and the
/// result says so. Symbolic links are not followed.
///
/// The filesystem is not accessed before the unmount, because one whose device has gone would block
/// or fail. `EBUSY` when a file in it stays open for a second; `ETIMEDOUT`, with nothing done, when the deadline
/// has already passed.
#[expect(
    clippy::disallowed_methods,
    reason = "no event says when a mount is no longer busy"
)]
pub fn unmount_at(
    parent: &OwnedFd,
    name: &OsStr,
    deadline: Instant,
) -> Result<Unmounted, SysError> {
    check_entry("umount2", name)?;
    let (began, mount) = (Instant::now(), mount_id_at(parent, name));
    // An attempt that runs into the deadline detaches the mount, even if it is in use. So none begins late.
    let end = began + BUSY_LIMIT.min(deadline.saturating_duration_since(began) / 2);
    loop {
        let busy = match try_unmount(parent, name, mount, deadline) {
            Err(error) if error.errno == Errno::EBUSY => error,
            outcome => return outcome,
        };
        std::thread::sleep(RETRY_DELAY);
        // If somebody else has removed the mount, the next attempt would hit the one below.
        let is_another = mount_id_at(parent, name).is_some_and(|top| Some(top) != mount);
        if is_another || Instant::now() >= end {
            return Err(busy);
        }
    }
}

/// One attempt of [`unmount_at`]. `mount` is the ID of the top mount.
fn try_unmount(
    parent: &OwnedFd,
    name: &OsStr,
    mount: Option<u64>,
    deadline: Instant,
) -> Result<Unmounted, SysError> {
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
            detach(parent, name, mount)?;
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
