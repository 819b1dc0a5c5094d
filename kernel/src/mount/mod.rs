//! Mounting with the new mount API (`fsopen(2)`, `fsmount(2)`, `move_mount(2)`, `open_tree(2)`,
//! `mount_setattr(2)`). Paths are resolved with `openat2(2)`, and mount points are recognised with
//! `statx(2)`.
//!
//! Needs Linux 5.12 (`mount_setattr`), `CAP_SYS_ADMIN`, and `/proc` for unmounts, because `umount2`
//! does not take the descriptor of a directory.
//!
//! A mount is prepared detached, and a single `move_mount` makes it visible with all its
//! attributes. A crash before that leaves nothing behind.

mod attach;
mod copies;
mod dead;
mod detach;
mod ffi;
mod info;
mod paths;
mod private;
mod selinux;
mod shutdown;
mod sync;
mod systemd;
mod usage;

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use rustix::fs::{Mode, OFlags, openat};

use crate::block::DevId;
use crate::error::SysError;

pub use crate::block::Access;
pub use attach::{attach, bind_at, bind_node_at, is_empty, mount_at, mount_detached, set_root};
pub use copies::drop_copies_at;
pub use dead::{has_ext4_shut_down_at, has_xfs_shut_down_at, is_stale_at, try_ext4_journal_at};
pub use detach::{detach_at, mount_id_at, unmount_at};
pub(crate) use info::mount_id;
pub use info::{
    Mount, MountedAt, Options, Shown, fs_type, is_shared, mounts, mounts_of, options_at,
};
pub use paths::{
    access_at, ask_server_at, filesystem_of, make_dir, make_file, open_at, open_base,
    open_dir_beneath, open_root, remove_dir, remove_file, state_at,
};
pub use private::PrivateMount;
pub use selinux::has_selinux;
pub use shutdown::shut_down;
pub use sync::Filesystem;
pub use systemd::unmount_before_network;
pub use usage::{Amount, Usage, ext4_errors, ext4_with_errors, is_mounted_from, usage_of};

/// A filesystem to mount.
#[derive(Debug, Clone)]
pub struct FsMount<'a> {
    /// `ext4`, `xfs`, …
    pub fs_type: &'a str,
    /// The device node.
    pub source: &'a Path,
    /// Access of both the filesystem and the mount.
    pub access: Access,
    /// Mount options, one in each entry, with the meaning that mount(8) gives them. They are never
    /// joined into one string. The later of two that exclude each other wins.
    ///
    /// Generic options (`noatime`, `nosuid`, `exec`, …) become mount attributes. Options that only
    /// concern mount(8) (`defaults`, `nofail`, `_netdev`, `x-…`) are skipped. All others go to
    /// `fsconfig`, as a string if they have a `=` and as a flag otherwise. `ro` and `rw` are
    /// refused, because `access` decides that. A few flags that newer kernels have dropped
    /// (`noacl`, `attr2`, …) are skipped where the kernel refuses them.
    pub options: &'a [String],
}

/// What is at a path, from a `statx` that does not follow a symbolic link and does not sync with a
/// server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PathState {
    /// Whether something is mounted exactly here (`STATX_ATTR_MOUNT_ROOT`).
    pub is_mount_root: bool,
    /// Device number of the filesystem that the path is on.
    pub dev: DevId,
    /// Type of the entry.
    pub kind: Kind,
    /// Whether `statx` succeeded. A filesystem that has lost its device may return an error, as XFS
    /// does, but it is still mounted.
    pub answers: bool,
}

impl PathState {
    /// Whether the entry is a directory.
    pub fn is_dir(&self) -> bool {
        self.kind == Kind::Directory
    }
}

/// The type of a directory entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A directory.
    Directory,
    /// An empty plain file.
    EmptyFile,
    /// The node of a block device.
    Device {
        /// Device number.
        id: DevId,
        /// Whether the node has been deleted. Then the device has gone, and another device may have
        /// its number.
        is_deleted: bool,
    },
    /// Anything else.
    Other,
}

/// How an unmount ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unmounted {
    /// The mount has been removed, and the unmount has completed.
    Clean,
    /// Nothing was mounted here.
    NotMounted,
    /// The unmount did not complete by the deadline, so the mount was detached. The filesystem
    /// stays alive in the kernel until its device responds.
    DetachedStillBusy,
}

/// Refuses a name that is not a single directory entry (rule 12 in docs/architecture.md).
fn check_entry(call: &'static str, name: &OsStr) -> Result<(), SysError> {
    let bytes = name.as_encoded_bytes();
    if matches!(bytes, b"" | b"." | b"..") || bytes.contains(&b'/') || bytes.contains(&0) {
        return Err(SysError::new(call, format!("{name:?}"), Errno::EINVAL)
            .with_detail("one name is expected, without / and not . or .."));
    }
    Ok(())
}

/// The path that a descriptor is open on, for error messages.
fn path_of(fd: impl AsFd) -> PathBuf {
    let link = info::descriptor_path(fd);
    std::fs::read_link(&link).unwrap_or(link)
}

/// The error of `call` on `name` in `parent`.
fn failed_at(
    call: &'static str,
    parent: impl AsFd,
    name: &OsStr,
    errno: impl Into<io::Error>,
) -> SysError {
    SysError::os(call, path_of(parent).join(name).display(), errno)
}

/// The error of `call` on the root directory of a detached mount.
fn failed_at_root(call: &'static str, errno: rustix::io::Errno) -> SysError {
    SysError::os(call, "the root directory", errno)
}

/// Opens the root directory of a detached mount for reading.
fn open_detached(tree: &OwnedFd) -> Result<OwnedFd, SysError> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    openat(tree, ".", flags, Mode::empty()).map_err(|e| failed_at_root("openat", e))
}
