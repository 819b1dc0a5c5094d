//! Space, inodes and error counts of mounted filesystems.

use std::os::fd::AsFd;
use std::path::Path;

use rustix::fs::fstatvfs;

use super::{check_entry, path_of};
use crate::attr;
use crate::error::SysError;

/// An amount of bytes or of inodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Amount {
    /// The total.
    pub total: u64,
    /// The part that is in use.
    pub used: u64,
    /// The part that users other than root can still use. Space that is reserved for root is
    /// neither used nor available.
    pub available: u64,
}

/// How full a filesystem is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    /// Bytes.
    pub bytes: Amount,
    /// Inodes. XFS creates them when they are needed, so the total is how many would still fit.
    pub inodes: Amount,
}

/// The usage of the filesystem that an open descriptor is on (`fstatvfs`; `O_PATH` is enough). Can
/// block for as long as the filesystem does.
pub fn usage_of(opened: impl AsFd) -> Result<Usage, SysError> {
    let seen = fstatvfs(&opened)
        .map_err(|errno| SysError::os("fstatvfs", path_of(&opened).display(), errno))?;
    let bytes = |blocks: u64| blocks.saturating_mul(seen.f_frsize);
    Ok(Usage {
        bytes: Amount {
            total: bytes(seen.f_blocks),
            used: bytes(seen.f_blocks.saturating_sub(seen.f_bfree)),
            available: bytes(seen.f_bavail),
        },
        inodes: Amount {
            total: seen.f_files,
            used: seen.f_files.saturating_sub(seen.f_ffree),
            available: seen.f_favail,
        },
    })
}

/// The number of errors that an ext4 has recorded since its last check
/// (`<sys>/fs/ext4/<block>/errors_count`); `None` when no ext4 is mounted from the device `block`.
pub fn ext4_errors(sys: &Path, block: &str) -> Result<Option<u64>, SysError> {
    check_entry("open", block.as_ref())?;
    let path = sys.join("fs/ext4").join(block).join("errors_count");
    attr::parse_if_present(&path, |text| text.parse().ok())
}

/// Whether an ext4 or XFS is mounted from the device `block`, in any mount namespace. These entries of `<sys>/fs` appear only when the
/// mount has dealt with its journal (`ext4_register_sysfs`, `xfs_log_mount`).
pub fn is_mounted_from(sys: &Path, block: &str) -> Result<bool, SysError> {
    Ok(ext4_errors(sys, block)?.is_some() || sys.join("fs/xfs").join(block).join("log").exists())
}

/// Whether the last error that an ext4 has recorded is that it found its journal aborted, or the `EROFS` that a call got for it. That may
/// have been in an earlier mount.
pub(super) fn has_ext4_recorded_an_abort(sys: &Path, block: &str) -> Result<bool, SysError> {
    /// `EXT4_ERR_EROFS` (`fs/ext4/ext4.h`).
    const READ_ONLY: &str = "8";
    check_entry("open", block.as_ref())?;
    let has = |name: &str, value: &str| {
        let path = sys.join("fs/ext4").join(block).join(name);
        let found = attr::parse_if_present(&path, |text| Some(text == value))?;
        Ok::<_, SysError>(found == Some(true))
    };
    Ok(
        has("last_error_func", "ext4_journal_check_start")?
            || has("last_error_errcode", READ_ONLY)?,
    )
}

/// The device name and error count of each mounted ext4 that has recorded errors (`<sys>/fs/ext4`). This needs one small read for each
/// mounted ext4, because the mount table of Linux 6.12 does not show errors.
pub fn ext4_with_errors(sys: &Path) -> Result<Vec<(String, u64)>, SysError> {
    let mut found = Vec::new();
    for block in attr::list(&sys.join("fs/ext4")).unwrap_or_default() {
        // This also skips `features`, a directory that is not a device and has no error count.
        if let Some(count) = ext4_errors(sys, &block)?.filter(|count| *count > 0) {
            found.push((block, count));
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_counts_of_ext4_are_read_from_sysfs() {
        let sys = tempfile::tempdir().unwrap();
        let dir = sys.path().join("fs/ext4/nvme0n1");
        std::fs::create_dir_all(&dir).unwrap();
        std::fs::write(dir.join("errors_count"), "3\n").unwrap();
        assert_eq!(ext4_errors(sys.path(), "nvme0n1").unwrap(), Some(3));
        assert_eq!(ext4_errors(sys.path(), "nvme1n1").unwrap(), None);
        std::fs::create_dir(sys.path().join("fs/ext4/features")).unwrap();
        let all = ext4_with_errors(sys.path()).unwrap();
        assert_eq!(all, [("nvme0n1".to_owned(), 3)]);
        assert!(ext4_errors(sys.path(), "../x").is_err());
        std::fs::write(dir.join("errors_count"), "").unwrap();
        assert!(ext4_errors(sys.path(), "nvme0n1").is_err());
    }
}
