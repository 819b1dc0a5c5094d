//! Block devices: their size and read-only flag, the dataset name of a zvol, and the lookup of a
//! device's sysfs directory and device node by its number.
//!
//! Needs read access to the device nodes, and `CAP_SYS_ADMIN` to set the read-only flag and to
//! flush. Nothing here changes the data on a device.

mod activity;
mod closings;
mod disk;
mod exports;
mod holders;
mod ioctl;
mod loops;
mod parts;
mod read_ahead;
mod requests;
mod stacked;
mod zeroing;

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::libc;
use rustix::fs::Statx;

pub use activity::{Activity, DiskStats};
pub use closings::CloseWatch;
pub use disk::Disk;
pub use exports::{Backing, Export, exports};
pub use holders::{Holder, holders, loops, swaps};
pub use loops::{Stack, loops_on_devices};
pub use parts::{Part, parts};
pub use read_ahead::lower_read_ahead;
pub use requests::{Requests, Traffic, flush_write_cache, requests, traffic};
pub use stacked::{Stacked, disks_below, stacked};
pub use zeroing::{largest_zeroing, splits_zeroing_at_chunks};

use crate::attr::{self, check_name};
use crate::error::SysError;

/// Whether writes are allowed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Reads and writes.
    ReadWrite,
    /// Reads only.
    ReadOnly,
}

/// The major and minor number of a block device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct DevId {
    /// Major number.
    pub major: u32,
    /// Minor number.
    pub minor: u32,
}

impl DevId {
    /// Parses `230:16`, the form that sysfs and `/proc` use.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (major, minor) = text.split_once(':')?;
        Some(Self {
            major: major.parse().ok()?,
            minor: minor.parse().ok()?,
        })
    }

    /// The device of the filesystem that a file is on.
    pub(crate) fn of_filesystem(file: &Statx) -> Self {
        Self {
            major: file.stx_dev_major,
            minor: file.stx_dev_minor,
        }
    }

    /// The device that a device node stands for.
    pub(crate) fn of_node(node: &Statx) -> Self {
        Self {
            major: node.stx_rdev_major,
            minor: node.stx_rdev_minor,
        }
    }
}

impl std::fmt::Display for DevId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.major, self.minor)
    }
}

/// Size in bytes (`BLKGETSIZE64`, `linux/fs.h`).
pub fn size_bytes(device: &File, path: &Path) -> Result<u64, SysError> {
    ioctl::get_size(device)
        .map_err(|errno| SysError::new("ioctl(BLKGETSIZE64)", path.display(), errno))
}

/// Whether the kernel refuses writes to the device (`BLKROGET`).
pub fn is_read_only(device: &File, path: &Path) -> Result<bool, SysError> {
    ioctl::get_read_only(device)
        .map_err(|errno| SysError::new("ioctl(BLKROGET)", path.display(), errno))
}

/// Sets or clears the read-only flag of the device (`BLKROSET`), and returns the access that the kernel then reports. A device that is
/// inherently read-only, such as a zvol with `readonly=on`, stays read-only. A filesystem that is already mounted read-write can keep
/// writing.
pub fn set_access(device: &File, path: &Path, access: Access) -> Result<Access, SysError> {
    ioctl::set_read_only(device, access == Access::ReadOnly)
        .map_err(|errno| SysError::new("ioctl(BLKROSET)", path.display(), errno))?;
    Ok(match is_read_only(device, path)? {
        true => Access::ReadOnly,
        false => Access::ReadWrite,
    })
}

/// Writes back what the page cache holds for the device, and drops the cache (`BLKFLSBUF`). If
/// there is something to write, this blocks for as long as the device does not respond.
pub fn flush(device: &File, path: &Path) -> Result<(), SysError> {
    ioctl::flush(device).map_err(|errno| SysError::new("ioctl(BLKFLSBUF)", path.display(), errno))
}

/// Size and access of a device as sysfs shows them. Reading them does not open the device, so it
/// cannot block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SizeAndAccess {
    /// Size in bytes.
    pub bytes: u64,
    /// Whether writes are allowed.
    pub access: Access,
}

/// Size and read-only flag of the device `name` (`<sys>/block/<name>/{size,ro}`); `None` when it
/// does not exist.
pub fn extent(sys: &Path, name: &str) -> Result<Option<SizeAndAccess>, SysError> {
    let directory = sys.join("block").join(check_name(name)?);
    let get = |attribute: &str| attr::read_if_present(&directory.join(attribute));
    let (Some(size), Some(ro)) = (get("size")?, get("ro")?) else {
        return Ok(None);
    };
    let unexpected =
        |attribute: &str, value: &str| attr::unexpected_value(&directory.join(attribute), value);
    // The unit is 512 bytes, whatever the block size of the device is.
    let bytes = size.parse().ok().and_then(|s: u64| s.checked_mul(512));
    Ok(Some(SizeAndAccess {
        bytes: bytes.ok_or_else(|| unexpected("size", &size))?,
        access: match ro.as_str() {
            "0" => Access::ReadWrite,
            "1" => Access::ReadOnly,
            other => return Err(unexpected("ro", other)),
        },
    }))
}

/// The node of a device in `/dev`, found by the device number.
#[derive(Debug)]
pub struct Node {
    /// Opened with `O_PATH`, which does not open the device itself.
    pub fd: OwnedFd,
    /// Path of the node.
    pub path: PathBuf,
}

impl Node {
    /// Opens this node's device for reading, even if the path now refers to another device.
    pub fn open(&self) -> Result<File, SysError> {
        let path = format!("/proc/self/fd/{}", self.fd.as_raw_fd());
        open_with(Path::new(&path), libc::O_NONBLOCK)
            .map_err(|e| SysError::io("open", &self.path, &e))
    }
}

/// Opens a device for reading.
pub fn open(path: &Path) -> Result<File, SysError> {
    open_with(path, 0).map_err(|e| SysError::io("open", path, &e))
}

fn open_with(path: &Path, flags: libc::c_int) -> io::Result<File> {
    retry_open(|| OpenOptions::new().read(true).custom_flags(flags).open(path))
}

/// An errno that the kernel normally never returns to a process (`include/linux/errno.h`).
const ERESTARTSYS: i32 = 512;
/// Each attempt takes about a second.
const OPEN_ATTEMPTS: usize = 30;

/// Retries an open that fails with `ERESTARTSYS`. The first open of a zvol needs the ZFS namespace lock, and fails that way if it cannot
/// get the lock within a second (`zvol_open_timeout_ms`). Returns `EAGAIN` if every attempt fails.
fn retry_open<T>(mut open: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    for _ in 0..OPEN_ATTEMPTS {
        match open() {
            Err(error) if error.raw_os_error() == Some(ERESTARTSYS) => {}
            outcome => return outcome,
        }
    }
    Err(io::Error::from_raw_os_error(libc::EAGAIN))
}

/// Opens the node of device `id` in `dev`, which must be the kernel's devtmpfs. A name may be reused by another device, so the node's
/// device number is checked. A mismatch fails with `ESTALE`.
pub fn node(sys: &Path, dev: &Path, id: DevId) -> Result<Node, SysError> {
    let path = dev.join(check_name(&kernel_name(sys, id)?)?);
    let opened = OpenOptions::new()
        .read(true)
        .custom_flags(libc::O_PATH | libc::O_NOFOLLOW)
        .open(&path)
        .map_err(|e| SysError::io("open(O_PATH)", &path, &e))?;
    let metadata = opened
        .metadata()
        .map_err(|e| SysError::io("fstat", &path, &e))?;
    let found = dev_id_from(metadata.rdev());
    if !metadata.file_type().is_block_device() || found != id {
        return Err(SysError::new("fstat", path.display(), Errno::ESTALE)
            .with_detail(format!("it is {found}, not {id}")));
    }
    Ok(Node {
        fd: opened.into(),
        path,
    })
}

/// The name of the dataset behind the device node of a zvol (`BLKZNAME`, OpenZFS `sys/fs/zfs.h`).
/// `ENOTTY` for a device that is not a zvol.
pub fn zvol_name(device: &File, path: &Path) -> Result<String, SysError> {
    let failed = |errno| SysError::new("ioctl(BLKZNAME)", path.display(), errno);
    let name = ioctl::get_zvol_name(device).map_err(failed)?;
    match String::from_utf8(name) {
        Ok(name) if !name.is_empty() => Ok(name),
        _ => Err(failed(Errno::EBADMSG).with_detail("the device returned no dataset name")),
    }
}

/// The device number of the node at `path` (`stat`); `ENOTBLK` if it is not a block device.
pub fn dev_id(path: &Path) -> Result<DevId, SysError> {
    let metadata = fs::metadata(path).map_err(|e| SysError::io("stat", path, &e))?;
    if !metadata.file_type().is_block_device() {
        return Err(SysError::new("stat", path.display(), Errno::ENOTBLK));
    }
    Ok(dev_id_from(metadata.rdev()))
}

fn dev_id_from(rdev: u64) -> DevId {
    DevId {
        major: rustix::fs::major(rdev),
        minor: rustix::fs::minor(rdev),
    }
}

/// The number of the device `name`, from `<sys>/block/<name>/dev`; `None` when it does not exist.
pub fn number(sys: &Path, name: &str) -> Result<Option<DevId>, SysError> {
    let path = sys.join("block").join(check_name(name)?).join("dev");
    attr::parse_if_present(&path, DevId::parse)
}

/// The kernel name of a device (`nvme0n1`, `zd16`), from the link
/// `<sys>/dev/block/<major>:<minor>`.
pub fn kernel_name(sys: &Path, id: DevId) -> Result<String, SysError> {
    let link = sys.join("dev/block").join(id.to_string());
    let target = fs::read_link(&link).map_err(|e| SysError::io("readlink", &link, &e))?;
    let name = target.file_name().and_then(|name| name.to_str());
    name.map(str::to_owned).ok_or_else(|| {
        SysError::new("readlink", link.display(), Errno::EBADMSG)
            .with_detail(target.display().to_string())
    })
}

/// Whether a filesystem, a device-mapper table or another exclusive user holds the device
/// (`open(O_EXCL)` fails with `EBUSY`).
///
/// During the check this process is the exclusive user itself: a mount at that moment fails with
/// `EBUSY`.
pub fn is_held(path: &Path) -> Result<bool, SysError> {
    let call = "open(O_EXCL)";
    match open_with(path, libc::O_EXCL | libc::O_NONBLOCK) {
        // O_EXCL has no effect on other kinds of file, so "not held" would be wrong.
        Ok(file) => match file.metadata() {
            Ok(metadata) if metadata.file_type().is_block_device() => {
                drop(file);
                crate::helper::wait_for_start();
                Ok(false)
            }
            Ok(_) => Err(SysError::new(call, path.display(), Errno::ENOTBLK)),
            Err(e) => Err(SysError::io("fstat", path, &e)),
        },
        Err(e) if e.raw_os_error() == Some(libc::EBUSY) => Ok(true),
        Err(e) => Err(SysError::io(call, path, &e)),
    }
}

/// The block devices whose kernel name starts with `prefix` (such as `zd`), from `<sys>/block`,
/// sorted. The cost grows with the number of devices: for start-up and repair only.
pub fn list(sys: &Path, prefix: &str) -> Result<Vec<String>, SysError> {
    let mut names = attr::list(&sys.join("block"))?;
    names.retain(|name| name.starts_with(prefix));
    Ok(names)
}

/// The kernel names of all block devices and their partitions, from `<sys>/class/block`, sorted.
pub fn list_with_partitions(sys: &Path) -> Result<Vec<String>, SysError> {
    attr::list(&sys.join("class/block"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn sysfs() -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for name in ["zd0", "zd16", "sda"] {
            fs::create_dir_all(root.path().join("devices/virtual/block").join(name)).unwrap();
        }
        fs::create_dir_all(root.path().join("dev/block")).unwrap();
        symlink(
            "../../devices/virtual/block/zd16",
            root.path().join("dev/block/230:16"),
        )
        .unwrap();
        fs::create_dir(root.path().join("block")).unwrap();
        for name in ["zd16", "sda", "zd0"] {
            symlink(
                format!("../devices/virtual/block/{name}"),
                root.path().join("block").join(name),
            )
            .unwrap();
        }
        root
    }

    #[test]
    fn a_device_number_leads_to_the_name() {
        let root = sysfs();
        let id = DevId {
            major: 230,
            minor: 16,
        };
        assert_eq!(kernel_name(root.path(), id).unwrap(), "zd16");
    }

    #[test]
    fn an_unknown_device_number_is_enoent_with_the_path() {
        let root = sysfs();
        let error = kernel_name(root.path(), DevId { major: 8, minor: 1 }).unwrap_err();
        assert_eq!(error.errno, Errno::ENOENT);
        assert!(error.subject.ends_with("dev/block/8:1"), "{error}");
    }

    #[test]
    fn an_open_that_fails_with_erestartsys_is_retried_a_limited_number_of_times() {
        let mut tries = 0;
        let mut busy_until = |calls: usize| {
            tries = 0;
            retry_open(|| {
                tries += 1;
                match tries > calls {
                    true => Ok(tries),
                    false => Err(io::Error::from_raw_os_error(ERESTARTSYS)),
                }
            })
        };
        assert_eq!(busy_until(2).unwrap(), 3);
        let error = busy_until(usize::MAX).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::EAGAIN));
        let missing = retry_open(|| Err::<(), _>(io::Error::from_raw_os_error(libc::ENOENT)));
        assert_eq!(
            missing.unwrap_err().raw_os_error(),
            Some(libc::ENOENT),
            "another error is returned at once"
        );
    }

    #[test]
    fn size_and_access_come_from_sysfs() {
        let root = sysfs();
        let put = |attribute: &str, value: &str| {
            fs::write(root.path().join("block/zd16").join(attribute), value).unwrap();
        };
        assert_eq!(extent(root.path(), "zd16").unwrap(), None);
        put("size", "2048\n");
        put("ro", "1\n");
        put("dev", "230:16\n");
        let id = DevId {
            major: 230,
            minor: 16,
        };
        assert_eq!(number(root.path(), "zd16").unwrap(), Some(id));
        assert_eq!(number(root.path(), "zd0").unwrap(), None);
        let expected = SizeAndAccess {
            bytes: 1 << 20,
            access: Access::ReadOnly,
        };
        assert_eq!(extent(root.path(), "zd16").unwrap(), Some(expected));
        put("size", "many\n");
        let error = extent(root.path(), "zd16").unwrap_err();
        assert!(error.to_string().contains("zd16/size"), "{error}");
        assert_eq!(extent(root.path(), "zd32").unwrap(), None);
        for name in ["", "..", "../x", "a/b", "cciss!c0d0"] {
            let errno = extent(root.path(), name).unwrap_err().errno;
            assert_eq!(errno, Errno::EINVAL, "{name:?}");
        }
    }

    #[test]
    fn a_node_of_another_device_is_refused() {
        let root = sysfs();
        let dev = tempfile::tempdir().unwrap();
        let id = DevId {
            major: 230,
            minor: 16,
        };
        let open = || node(root.path(), dev.path(), id).map(drop).unwrap_err();
        assert_eq!(open().errno, Errno::ENOENT);
        fs::write(dev.path().join("zd16"), "").unwrap();
        assert_eq!(open().errno, Errno::ESTALE);
    }

    #[test]
    fn devices_are_listed_by_prefix_in_order() {
        let root = sysfs();
        assert_eq!(list(root.path(), "zd").unwrap(), ["zd0", "zd16"]);
        assert!(list(root.path(), "nvme").unwrap().is_empty());
    }

    #[test]
    fn a_file_that_is_not_a_block_device_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert_eq!(dev_id(file.path()).unwrap_err().errno, Errno::ENOTBLK);
        assert_eq!(is_held(file.path()).unwrap_err().errno, Errno::ENOTBLK);
        assert_eq!(
            size_bytes(file.as_file(), file.path()).unwrap_err().errno,
            Errno::ENOTTY
        );
        assert_eq!(
            zvol_name(file.as_file(), file.path()).unwrap_err().errno,
            Errno::ENOTTY
        );
    }
}
