//! Discards the free blocks of a mounted ext4 or XFS (`ext4_trim_fs`, `xfs_ioc_trim`). Needs `CAP_SYS_ADMIN`.
//!
//! A trim changes neither data nor metadata, so it can end at any point. No signal interrupts it while it waits for the disk.

mod ioctl;

use std::ffi::OsStr;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::{XattrFlags, fremovexattr, fstat, fstatvfs, getxattr, makedev, setxattr, syncfs};

use self::ioctl::{FstrimRange, fitrim};
use crate::attr;
use crate::block::DevId;
use crate::error::{Errno, SysError};
use crate::format::xfs_group_bytes;
use crate::mount::open_root;

/// Shorter free extents are left out. Each costs a request, and a zvol frees only whole blocks.
const SHORTEST_EXTENT: u64 = 64 << 10;
/// An extended attribute of a disk's folder in sysfs.
const NOTE: &str = "trusted.zvolt.trim";

/// A mounted filesystem. Its mount is busy until this is dropped.
#[derive(Debug)]
pub struct Trimmer {
    root: OwnedFd,
    device: DevId,
}

impl Trimmer {
    /// Opens the filesystem of `device`, which is mounted on `name` in `parent`. Waits for as long as it is frozen. `EXDEV` if something
    /// else is there, and `EROFS` if it is read-only.
    pub fn open(parent: BorrowedFd<'_>, name: &OsStr, device: DevId) -> Result<Self, SysError> {
        let root = open_root(parent, name)?;
        let found = fstat(&root).map_err(|errno| SysError::os("fstat", device, errno))?;
        if found.st_dev != makedev(device.major, device.minor) {
            return Err(
                SysError::new("fstat", device, Errno::EXDEV).with_detail("it is no longer mounted")
            );
        }
        // FITRIM ignores both a freeze and a read-only mount. This call asks for write access first, and then fails without reaching the
        // filesystem, because there is no such namespace of attributes.
        match fremovexattr(&root, "zvolt.none") {
            Err(errno @ rustix::io::Errno::ROFS) => Err(SysError::os("FITRIM", device, errno)),
            _ => Ok(Self { root, device }),
        }
    }

    /// The size of a block, and the free space, in bytes.
    pub fn block_and_free_bytes(&self) -> Result<(u64, u64), SysError> {
        let seen = fstatvfs(&self.root).map_err(|e| SysError::os("fstatvfs", self.device, e))?;
        Ok((seen.f_frsize, seen.f_bfree.saturating_mul(seen.f_frsize)))
    }

    /// The size of an allocation group in bytes; `None` unless it is an XFS.
    pub fn xfs_group_bytes(&self) -> Option<u64> {
        xfs_group_bytes(self.root.as_fd())
    }

    /// Commits the journal. A trim skips the blocks whose release is not committed yet.
    pub fn commit(&self) -> Result<(), SysError> {
        syncfs(&self.root).map_err(|errno| SysError::os("syncfs", self.device, errno))
    }

    /// Discards what is free among these bytes. They may lie beyond the end of the filesystem. Since Linux 6.6, XFS returns before its
    /// discards have ended.
    pub fn trim(&self, bytes: Range<u64>) -> Result<(), SysError> {
        let range = FstrimRange {
            start: bytes.start,
            len: bytes.end.saturating_sub(bytes.start),
            minlen: SHORTEST_EXTENT,
        };
        match fitrim(self.root.as_fd(), range) {
            Err(Errno::EINVAL) if bytes.start > 0 => Ok(()),
            outcome => outcome.map_err(|errno| SysError::new("FITRIM", self.device, errno)),
        }
    }
}

/// How many discards the device `name` has finished.
pub fn finished_discards(sys: &Path, name: &str) -> Result<Option<u64>, SysError> {
    let path = sys.join("block").join(attr::check_name(name)?).join("stat");
    attr::parse_if_present(&path, |text| text.split_whitespace().nth(11)?.parse().ok())
}

/// Attaches a note to a disk. It is only in the kernel's memory, where it outlives this process and ends with the disk.
pub fn write_note(sys: &Path, disk: DevId, note: &[u8]) -> Result<(), SysError> {
    let path = sys.join(format!("dev/block/{disk}"));
    setxattr(&path, NOTE, note, XattrFlags::empty())
        .map_err(|errno| SysError::os("setxattr", path.display(), errno))
}

/// What [`write_note`] has attached to a disk.
pub fn read_note(sys: &Path, disk: DevId) -> Option<Vec<u8>> {
    let mut note = [0; 8192];
    let length = getxattr(sys.join(format!("dev/block/{disk}")), NOTE, &mut note[..]).ok()?;
    Some(note.get(..length)?.to_vec())
}
