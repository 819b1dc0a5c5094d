//! Making, growing and repairing filesystems. ext4 is made with libext2fs, XFS with `mkfs.xfs`;
//! both are grown by ioctl. ext4 is repaired with `e2fsck`, and a mount replays the journals of
//! both.
//!
//! Only the agent formats, and only a zvol that it has just created and that was never mounted (rule 1
//! in docs/architecture.md). Before a mkfs writes anything but zeros, we write an "unfinished" marker
//! with the UUID to stable storage. The last write of the mkfs replaces the marker. So
//! [`probe::find_unfinished_mkfs`] recognises a mkfs that was interrupted by a crash, and the next
//! [`make`] starts over.

mod child;
mod ext4;
mod ffi;
mod fork_lock;
mod ioctl;
mod options;
mod repair;
mod replay;
mod xfs;

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use nix::errno::Errno;
use nix::libc;
use uuid::Uuid;

use crate::error::SysError;
use crate::probe::{self, Content, FsKind};

pub(crate) use child::kill_with_parent;
pub(crate) use fork_lock::FORK_LOCK;
pub(crate) use ioctl::xfs_group_bytes;
pub use options::{Ext4Options, Inodes, Options, XfsSetting, XfsValues};
pub use repair::{Repair, repair_ext4};
pub use replay::{Replay, replay_journal};

/// Why a filesystem could not be made, grown or repaired.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A system call failed.
    #[error(transparent)]
    Sys(#[from] SysError),
    /// A library or program is not installed. The text names the package that contains it.
    #[error("{what} is not installed: install the package {package}")]
    Missing {
        /// Library or program.
        what: &'static str,
        /// The Debian package.
        package: &'static str,
    },
    /// A function of libext2fs failed.
    #[error("{call} {device}: {message} (libext2fs {code})")]
    Ext2 {
        /// Library function.
        call: &'static str,
        /// Device.
        device: String,
        /// `errcode_t`.
        code: i64,
        /// The text of `error_message` for the code.
        message: String,
    },
    /// A program failed.
    #[error("{name} {device}: {status}: {output}")]
    Program {
        /// Its name.
        name: &'static str,
        /// Device.
        device: String,
        /// Exit status in words.
        status: String,
        /// The end of its output.
        output: String,
    },
}

/// What a device holds before a mkfs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OldContent {
    /// Only zeros, because nothing was ever written to it, as on a new zvol. Blocks that must be
    /// zero are then not written.
    Zeros,
    /// Anything: all blocks that must be zero are written.
    Unknown,
}

/// Makes a filesystem with the given UUID on `device`, a block device of at least a few MiB or a
/// plain file. Nothing is discarded (TRIM), and initialisation is lazy. The root directory is empty
/// and belongs to root, mode 0755. All earlier data is lost. On return the filesystem is on stable
/// storage.
///
/// ext4 gets blocks of 4 KiB, no blocks reserved for root, and only features that both e2fsprogs
/// 1.47 and Linux 3.18 know. XFS gets the defaults of `mkfs.xfs` (which refuses less than 300 MB)
/// without the features that Linux 5.10 does not know.
///
/// `EBUSY` when something holds the device.
pub fn make(kind: FsKind, device: &Path, uuid: Uuid) -> Result<(), Error> {
    make_with(&Options::plain(kind), device, OldContent::Unknown, uuid)
}

/// Like [`make`], but with options, and with a hint whether the device is all zeros. Invalid ext4 options fail with `EINVAL`. Conflicting
/// XFS settings are rejected by `mkfs.xfs` itself.
pub fn make_with(
    options: &Options,
    device: &Path,
    old_content: OldContent,
    uuid: Uuid,
) -> Result<(), Error> {
    let exclusive_open = FORK_LOCK.delay_forks();
    if let Options::Ext4(options) = options {
        ext4::check(options, device)?;
    }
    let size = wipe(device, &probe::unfinished_head(options.kind(), uuid))?;
    match options {
        Options::Ext4(options) => ext4::make(options, device, size, old_content, uuid),
        Options::Xfs(settings) => {
            drop(exclusive_open);
            xfs::make(settings, device, uuid)
        }
    }
}

/// How much of each end of a device is wiped: the labels and superblocks of all other formats are
/// there.
const WIPED_BYTES: u64 = 64 << 10;

/// Zeroes both ends of the device, so that no older signature is found beside the new filesystem,
/// writes `head` at the start, and returns the size of the device in bytes. `O_EXCL` ensures that
/// nothing uses the device.
fn wipe(device: &Path, head: &[u8; 4096]) -> Result<u64, SysError> {
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(libc::O_EXCL)
        .open(device)
        .map_err(|e| SysError::io("open(O_EXCL)", device, &e))?;
    let size = rustix::fs::seek(&file, rustix::fs::SeekFrom::End(0))
        .map_err(|e| SysError::io("lseek", device, &e.into()))?;
    if size < 2 * WIPED_BYTES {
        return Err(SysError::new("lseek", device.display(), Errno::ENOSPC)
            .with_detail(format!("{size} bytes are too small for a filesystem")));
    }
    let mut edge = vec![0_u8; usize::try_from(WIPED_BYTES).unwrap_or(usize::MAX)];
    file.write_all_at(&edge, size - WIPED_BYTES)
        .map_err(|e| SysError::io("pwrite", device, &e))?;
    edge[..head.len()].copy_from_slice(head);
    file.write_all_at(&edge, 0)
        .map_err(|e| SysError::io("pwrite", device, &e))?;
    file.sync_data()
        .map_err(|e| SysError::io("fdatasync", device, &e))?;
    Ok(size)
}

/// The type of the filesystem that an open descriptor is on (`fstatfs`); `EUCLEAN` when it is
/// neither ext4 nor XFS.
pub fn mounted_kind(mount_root: BorrowedFd<'_>, path: &Path) -> Result<FsKind, SysError> {
    let failed = |errno| SysError::os("fstatfs", path.display(), errno);
    let stat = rustix::fs::fstatfs(mount_root).map_err(failed)?;
    // linux/magic.h, EXT4_SUPER_MAGIC; fs/xfs/libxfs/xfs_format.h, XFS_SB_MAGIC.
    match stat.f_type {
        0xEF53 => Ok(FsKind::Ext4),
        0x5846_5342 => Ok(FsKind::Xfs),
        other => Err(failed(rustix::io::Errno::UCLEAN).with_detail(format!(
            "the filesystem is neither ext4 nor XFS: type {other:#x}"
        ))),
    }
}

/// Grows a mounted filesystem to fill its device (`EXT4_IOC_RESIZE_FS`, `XFS_IOC_FSGROWFSDATA`).
/// `mount_root` is an open descriptor of its root directory, not `O_PATH`. `device` is the filesystem's
/// device, and `device_bytes` is the device's size. Never shrinks, and does nothing when the filesystem
/// is large enough already.
///
/// Reads back and returns the new size of the filesystem in bytes. This can be less than the device's
/// size, because a last group that is too small is left unused. Needs `CAP_SYS_RESOURCE` (ext4) or
/// `CAP_SYS_ADMIN` (XFS), and a writable mount.
pub fn grow(
    kind: FsKind,
    mount_root: BorrowedFd<'_>,
    device: &Path,
    device_bytes: u64,
) -> Result<u64, Error> {
    let size = match kind {
        FsKind::Ext4 => grow_ext4(mount_root, device, device_bytes),
        FsKind::Xfs => grow_xfs(mount_root, device, device_bytes),
    }?;
    Ok(size)
}

/// The size of a mounted ext4 in bytes. No ioctl returns it, and `statfs` subtracts the overhead. So we read the superblock from the
/// device. That read is up to date, because the kernel keeps the live superblock in the device's page cache.
fn ext4_size(device: &Path) -> Result<u64, SysError> {
    let file = File::open(device).map_err(|e| SysError::io("open", device, &e))?;
    match probe::superblock(&file, device)? {
        Content::Filesystem(superblock) if superblock.kind == FsKind::Ext4 => {
            Ok(superblock.size_bytes)
        }
        other => Err(SysError::new("pread", device.display(), Errno::EUCLEAN)
            .with_detail(format!("expected an ext4, found {other:?}"))),
    }
}

fn grow_ext4(
    mount_root: BorrowedFd<'_>,
    device: &Path,
    device_bytes: u64,
) -> Result<u64, SysError> {
    let stat =
        rustix::fs::fstatfs(mount_root).map_err(|e| SysError::io("fstatfs", device, &e.into()))?;
    let block_size = u64::try_from(stat.f_bsize)
        .ok()
        .filter(|&size| size > 0)
        .ok_or_else(|| SysError::new("fstatfs", device.display(), Errno::EBADMSG))?;
    let size = ext4_size(device)?;
    let blocks = device_bytes / block_size;
    if blocks <= size / block_size {
        return Ok(size);
    }
    rustix::fs::ext4_ioc_resize_fs(mount_root, blocks)
        .map_err(|errno| resize_failed("ioctl(EXT4_IOC_RESIZE_FS)", device, errno))?;
    ext4_size(device)
}

fn grow_xfs(mount_root: BorrowedFd<'_>, device: &Path, device_bytes: u64) -> Result<u64, SysError> {
    let failed = |errno| SysError::new("ioctl(XFS_IOC_FSGEOMETRY)", device.display(), errno);
    let geometry = || ioctl::xfs_geometry(mount_root).map_err(failed);
    let current = geometry()?;
    let block_size = u64::from(current.blocksize);
    if block_size == 0 {
        return Err(failed(Errno::EBADMSG));
    }
    let blocks = device_bytes / block_size;
    if blocks <= current.datablocks {
        return Ok(current.datablocks * block_size);
    }
    ioctl::xfs_grow(mount_root, blocks, current.imaxpct)
        .map_err(|errno| resize_failed("ioctl(XFS_IOC_FSGROWFSDATA)", device, errno))?;
    Ok(geometry()?.datablocks * block_size)
}

fn resize_failed(call: &'static str, device: &Path, errno: impl Into<io::Error>) -> SysError {
    let error = SysError::os(call, device.display(), errno);
    let hint = match error.errno {
        Errno::EROFS => "the filesystem is mounted read-only",
        Errno::EPERM => {
            "the filesystem has errors and needs e2fsck, or CAP_SYS_RESOURCE or CAP_SYS_ADMIN is missing"
        }
        Errno::EBUSY | Errno::EWOULDBLOCK => {
            "another resize of this filesystem is running: try again"
        }
        _ => "",
    };
    error.with_detail(hint)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wipe_writes_only_the_mark_and_zeros_at_both_ends() {
        let size = (1 << 20) + 512;
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), vec![0xff; size]).unwrap();
        let head = probe::unfinished_head(FsKind::Ext4, Uuid::from_u128(1));
        assert_eq!(wipe(file.path(), &head).unwrap(), size as u64);
        let bytes = std::fs::read(file.path()).unwrap();
        let edge = WIPED_BYTES as usize;
        assert_eq!(bytes[..head.len()], head);
        assert!(bytes[head.len()..edge].iter().all(|&b| b == 0));
        assert!(bytes[size - edge..].iter().all(|&b| b == 0));
        assert!(bytes[edge..size - edge].iter().all(|&b| b == 0xff));
    }

    #[test]
    fn a_device_that_is_too_small_is_refused_and_not_written_to() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), [0xff; 4096]).unwrap();
        let error = make(FsKind::Ext4, file.path(), Uuid::nil()).unwrap_err();
        assert!(
            matches!(&error, Error::Sys(e) if e.errno == Errno::ENOSPC),
            "{error}"
        );
        assert_eq!(std::fs::read(file.path()).unwrap(), [0xff; 4096]);
    }

    #[test]
    fn a_missing_device_is_enoent() {
        let error = make(FsKind::Xfs, Path::new("/dev/no/such"), Uuid::nil()).unwrap_err();
        assert!(
            matches!(&error, Error::Sys(e) if e.errno == Errno::ENOENT),
            "{error}"
        );
    }
}
