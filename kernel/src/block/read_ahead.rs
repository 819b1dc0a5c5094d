//! The read-ahead of a disk (`bdi/read_ahead_kb`). Unlike a write to `queue/read_ahead_kb`, a write to this file does not freeze the queue.
//!
//! Linux sets it to twice the disk's optimal I/O size whenever the limits of the queue are updated (`blk_apply_bdi_limits`). A file keeps
//! the value that its disk had when the file was opened.

use std::path::Path;

use super::Disk;
use crate::attr;
use crate::error::SysError;

/// Lowers the read-ahead to `kib` if the kernel has chosen more. Does nothing to any other value, or if the disk is gone.
pub fn lower_read_ahead(sys: &Path, disk: Disk, kib: u64) -> Result<(), SysError> {
    let dir = sys.join(format!("dev/block/{}", disk.id));
    let read = |path: &Path| attr::parse_if_present(path, |text| text.parse::<u64>().ok());
    let path = dir.join("bdi/read_ahead_kb");
    if let Some(found) = read(&path)?.filter(|found| *found > kib)
        && read(&dir.join("queue/optimal_io_size"))?.is_some_and(|bytes| bytes / 512 == found)
        && disk.exists(sys)
    {
        attr::write_if_present(&path, &kib.to_string())?;
    }
    Ok(())
}
