//! Operations on directory entries. Each takes the descriptor of the parent directory and a single
//! name.

use std::ffi::OsStr;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::{
    AtFlags, CWD, FileType, Mode, OFlags, ResolveFlags, StatVfsMountFlags, Statx, StatxAttributes,
    StatxFlags, fstatvfs, mkdirat, open, openat, openat2, statx, unlinkat,
};
use rustix::io::Errno;

use super::{Access, Kind, PathState, check_entry, failed_at, info};
use crate::block::DevId;
use crate::error::SysError;

const DIRECTORY: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// Opens the directory `path`, which is relative, below the directory `base` (`openat2` with
/// `RESOLVE_BENEATH | RESOLVE_NO_SYMLINKS | RESOLVE_NO_MAGICLINKS`, `O_PATH | O_DIRECTORY |
/// O_CLOEXEC`).
///
/// `ELOOP` when a component is a symbolic link, `EXDEV` when the path leaves `base`, `ENOENT`,
/// `ENOTDIR`.
pub fn open_dir_beneath(base: BorrowedFd<'_>, path: &Path) -> Result<OwnedFd, SysError> {
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS;
    loop {
        match openat2(base, path, DIRECTORY, Mode::empty(), resolve) {
            // openat2(2) returns EAGAIN when a rename happens at the same time, and says to try
            // again.
            Err(Errno::AGAIN) => {}
            outcome => return outcome.map_err(|e| failed_at("openat2", base, path.as_os_str(), e)),
        }
    }
}

/// Opens a directory by its absolute path and follows symbolic links: for the configured base
/// directory.
pub fn open_base(path: &Path) -> Result<OwnedFd, SysError> {
    let failed = |errno| SysError::os("open", path.display(), errno);
    if !path.is_absolute() {
        return Err(failed(Errno::INVAL).with_detail("the path must be absolute"));
    }
    open(path, DIRECTORY, Mode::empty()).map_err(failed)
}

/// Creates the directory `name` in `parent` (mode 0750) unless it exists. Never follows a symbolic
/// link. `ENOTDIR` when something else has the name.
pub fn make_dir(parent: BorrowedFd<'_>, name: &OsStr) -> Result<(), SysError> {
    check_entry("mkdirat", name)?;
    match mkdirat(parent, name, Mode::from_raw_mode(0o750)) {
        Ok(()) => Ok(()),
        Err(Errno::EXIST) => match state_at(parent, name)? {
            Some(state) if state.is_dir() => Ok(()),
            Some(_) => Err(failed_at("mkdirat", parent, name, Errno::NOTDIR)),
            None => Err(failed_at("mkdirat", parent, name, Errno::EXIST)),
        },
        Err(errno) => Err(failed_at("mkdirat", parent, name, errno)),
    }
}

/// Removes the empty directory `name` from `parent`. Does nothing when it does not exist. `EBUSY`
/// when something is mounted on it in this mount namespace, `ENOTEMPTY`, `ENOTDIR`.
pub fn remove_dir(parent: BorrowedFd<'_>, name: &OsStr) -> Result<(), SysError> {
    check_entry("unlinkat", name)?;
    match unlinkat(parent, name, AtFlags::REMOVEDIR) {
        Ok(()) | Err(Errno::NOENT) => Ok(()),
        Err(errno) => Err(failed_at("unlinkat", parent, name, errno)),
    }
}

/// Fetches fresh attributes of the network filesystem mounted on `name` in `parent` from its server. Waits for the server without a time
/// limit. `ESTALE` if the server does not know the filesystem, or no longer exports it to this machine.
pub fn ask_server_at(parent: BorrowedFd<'_>, name: &OsStr) -> Result<(), SysError> {
    check_entry("statx", name)?;
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::STATX_FORCE_SYNC;
    statx(parent, name, flags, StatxFlags::BASIC_STATS)
        .map(drop)
        .map_err(|errno| failed_at("statx", parent, name, errno))
}

/// Creates the empty file `name` in `parent` (mode 0600) unless it exists, as the mount point of a
/// device node. `EEXIST` when something else has the name, or the file is not empty.
pub fn make_file(parent: BorrowedFd<'_>, name: &OsStr) -> Result<(), SysError> {
    check_entry("openat", name)?;
    let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
    match openat(parent, name, flags, Mode::from_raw_mode(0o600)) {
        Ok(_) => Ok(()),
        Err(Errno::EXIST) => match state_at(parent, name)? {
            Some(state) if state.kind == Kind::EmptyFile => Ok(()),
            _ => Err(failed_at("openat", parent, name, Errno::EXIST)),
        },
        Err(errno) => Err(failed_at("openat", parent, name, errno)),
    }
}

/// Removes the empty file `name` from `parent`. Does nothing when it does not exist. `ENOTEMPTY`
/// when the file is not empty or the entry is not a plain file, `EBUSY` when something is mounted
/// on it.
pub fn remove_file(parent: BorrowedFd<'_>, name: &OsStr) -> Result<(), SysError> {
    let failed = |errno| failed_at("unlinkat", parent, name, errno);
    match state_at(parent, name)? {
        None => return Ok(()),
        Some(state) if state.is_mount_root => return Err(failed(Errno::BUSY)),
        Some(state) if state.kind == Kind::EmptyFile => {}
        Some(_) => return Err(failed(Errno::NOTEMPTY).with_detail("it is not an empty file")),
    }
    match unlinkat(parent, name, AtFlags::empty()) {
        Ok(()) | Err(Errno::NOENT) => Ok(()),
        Err(errno) => Err(failed(errno)),
    }
}

/// What `name` in `parent` is (`statx`, `AT_SYMLINK_NOFOLLOW | AT_NO_AUTOMOUNT |
/// AT_STATX_DONT_SYNC`); `None` when there is no such entry.
///
/// A filesystem that has lost its device may fail `statx`, as XFS does, although it is still mounted.
/// In that case we fall back on mount IDs and `/proc/self/mountinfo`.
pub fn state_at(parent: BorrowedFd<'_>, name: &OsStr) -> Result<Option<PathState>, SysError> {
    check_entry("statx", name)?;
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT | AtFlags::STATX_DONT_SYNC;
    let wanted = StatxFlags::TYPE | StatxFlags::SIZE | StatxFlags::NLINK;
    match statx(parent, name, flags, wanted) {
        Ok(seen) => Ok(Some(PathState {
            is_mount_root: seen.stx_attributes.contains(StatxAttributes::MOUNT_ROOT),
            dev: DevId::of_filesystem(&seen),
            kind: kind_of(&seen),
            answers: true,
        })),
        Err(Errno::NOENT) => Ok(None),
        Err(errno) => state_without_statx(parent, name)
            .ok_or_else(|| failed_at("statx", parent, name, errno))
            .map(Some),
    }
}

fn kind_of(seen: &Statx) -> Kind {
    match FileType::from_raw_mode(seen.stx_mode.into()) {
        FileType::Directory => Kind::Directory,
        FileType::RegularFile if seen.stx_size == 0 => Kind::EmptyFile,
        FileType::BlockDevice => Kind::Device {
            id: DevId::of_node(seen),
            // devtmpfs deletes the node when the device goes; a bind mount keeps it.
            is_deleted: seen.stx_nlink == 0,
        },
        _ => Kind::Other,
    }
}

/// The state of a mount on `name`, without access to its filesystem; `None` when nothing is mounted
/// there.
fn state_without_statx(parent: BorrowedFd<'_>, name: &OsStr) -> Option<PathState> {
    let found = open_entry(parent, name).ok()?;
    let id = info::mount_id(&found)?;
    if info::mount_id(&parent)? == id {
        return None;
    }
    Some(PathState {
        is_mount_root: true,
        dev: info::device(id)?,
        // It cannot be a device node: those are bind-mounted from devtmpfs, where `statx` never fails.
        kind: Kind::Directory,
        answers: false,
    })
}

/// Opens an entry of any type with `O_PATH`. Does not follow a symbolic link and does not access
/// the filesystem.
pub(super) fn open_entry(parent: BorrowedFd<'_>, name: &OsStr) -> Result<OwnedFd, Errno> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    openat(parent, name, flags, Mode::empty())
}

/// Opens an entry for system calls that only need a reference to it (`O_PATH`). Does not follow a
/// symbolic link and does not access the filesystem.
pub fn open_at(parent: BorrowedFd<'_>, name: &OsStr) -> Result<OwnedFd, SysError> {
    check_entry("openat", name)?;
    open_entry(parent, name).map_err(|e| failed_at("openat", parent, name, e))
}

/// Opens the root directory of what is mounted on `name` in `parent`, for ioctls. Never follows a
/// symbolic link. This calls into the filesystem but not the device, because the root directory
/// stays in memory while it is mounted.
pub fn open_root(parent: BorrowedFd<'_>, name: &OsStr) -> Result<OwnedFd, SysError> {
    check_entry("openat", name)?;
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    openat(parent, name, flags, Mode::empty()).map_err(|e| failed_at("openat", parent, name, e))
}

/// The device number of the filesystem that a path is on.
pub fn filesystem_of(path: &Path) -> Result<DevId, SysError> {
    Ok(DevId::of_filesystem(&stat_path(path, StatxFlags::empty())?))
}

/// Whether the mount on `name` in `parent` allows writes (`fstatvfs`, `ST_RDONLY`).
pub fn access_at(parent: BorrowedFd<'_>, name: &OsStr) -> Result<Access, SysError> {
    check_entry("fstatvfs", name)?;
    let found = open_entry(parent, name).map_err(|e| failed_at("openat", parent, name, e))?;
    let seen = fstatvfs(&found).map_err(|e| failed_at("fstatvfs", parent, name, e))?;
    Ok(if seen.f_flag.contains(StatVfsMountFlags::RDONLY) {
        Access::ReadOnly
    } else {
        Access::ReadWrite
    })
}

/// The ID of the mount that a path is on (`STATX_MNT_ID`).
pub(super) fn mount_id_of(path: &Path) -> Result<u64, SysError> {
    Ok(stat_path(path, StatxFlags::MNT_ID)?.stx_mnt_id)
}

fn stat_path(path: &Path, wanted: StatxFlags) -> Result<Statx, SysError> {
    let flags = AtFlags::NO_AUTOMOUNT | AtFlags::STATX_DONT_SYNC;
    statx(CWD, path, flags, wanted).map_err(|errno| SysError::os("statx", path.display(), errno))
}
