//! Stops an ext4 or XFS that is in use, as `xfs_io -c shutdown` does.

use std::os::fd::{AsFd, AsRawFd};
use std::path::Path;

use nix::errno::Errno;
use nix::libc::Ioctl;
use rustix::fs::{AtFlags, StatxFlags, statx};

use super::{failed_at_root, open_base, open_detached, open_dir_beneath};
use crate::block::DevId;
use crate::error::SysError;

/// `XFS_IOC_GOINGDOWN` and `EXT4_IOC_SHUTDOWN`, which are both `_IOR('X', 125, __u32)`.
const SHUTDOWN: Ioctl = nix::request_code_read!(b'X', 125, size_of::<u32>());
/// Neither data nor the journal is written first.
const NO_LOG_FLUSH: u32 = 2;

/// Makes all further I/O fail in the filesystem of `device`, which a process sees at `path`. `process` is `/proc/<pid>`. `EXDEV` if
/// another filesystem is there by now.
///
/// XFS writes nothing more. ext4 waits for a write of its journal's superblock, and later writes the metadata that it had committed.
pub fn shut_down(process: &Path, path: &Path, device: DevId) -> Result<(), SysError> {
    let base = open_base(&process.join("root"))?;
    let below = Path::new(".").join(path.strip_prefix("/").unwrap_or(path));
    let root = open_detached(&open_dir_beneath(base.as_fd(), &below)?)?;
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    let found = statx(&root, "", flags, StatxFlags::empty());
    if DevId::of_filesystem(&found.map_err(|errno| failed_at_root("statx", errno))?) != device {
        let error = SysError::new("statx", path.display(), Errno::EXDEV);
        return Err(error.with_detail("another filesystem is mounted there"));
    }
    let how = NO_LOG_FLUSH;
    // SAFETY: the kernel reads one u32, whose size the request number carries.
    let code = unsafe { nix::libc::ioctl(root.as_raw_fd(), SHUTDOWN, &raw const how) };
    let failed = |errno| SysError::new("FS_IOC_SHUTDOWN", path.display(), errno);
    Errno::result(code).map(drop).map_err(failed)
}
