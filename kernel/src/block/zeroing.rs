//! The size of the requests with which a disk zeroes a range (`REQ_OP_WRITE_ZEROES`).

use std::path::Path;

use crate::attr::{self, check_name};
use crate::error::SysError;
use crate::module;

/// Whether this kernel splits such requests at `queue/chunk_sectors` (`bio_split_write_zeroes`). That is so from Linux 6.12.2 on.
/// Enterprise kernels keep the version 6.12.0 whatever they contain, and so do not count.
pub fn splits_zeroing_at_chunks(proc: &Path) -> bool {
    let release = module::release(proc).unwrap_or_default();
    let numbers = release.split(|c: char| !c.is_ascii_digit()).take(3);
    numbers
        .map_while(|number| number.parse::<u32>().ok())
        .ge([6, 12, 2])
}

/// The most bytes that the disk `name` gets in one such request. It is 0 if the kernel writes the zeros as data, or the disk is gone.
pub fn largest_zeroing(sys: &Path, proc: &Path, name: &str) -> Result<u64, SysError> {
    let queue = sys.join("block").join(check_name(name)?).join("queue");
    let read =
        |file: &str| attr::parse_if_present(&queue.join(file), |text| text.parse::<u64>().ok());
    let limit = read("write_zeroes_max_bytes")?.unwrap_or(0);
    Ok(match read("chunk_sectors")? {
        Some(sectors @ 1..) if splits_zeroing_at_chunks(proc) => {
            limit.min(sectors.saturating_mul(512))
        }
        _ => limit,
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn chunks_limit_zeroing_only_where_the_kernel_splits_at_them() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        let queue = root.join("block/dm-0/queue");
        fs::create_dir_all(&queue).unwrap();
        fs::create_dir_all(root.join("sys/kernel")).unwrap();
        fs::write(queue.join("write_zeroes_max_bytes"), "4294967296").unwrap();
        for (release, chunk, expected) in [
            ("6.12.57+deb13-amd64", "2048", 1 << 20),
            ("7.0.0-3-generic", "2048", 1 << 20),
            ("6.12.57+deb13-amd64", "0", 1 << 32),
            ("6.12.0-55.el10", "2048", 1 << 32),
            ("6.8.0-90-generic", "2048", 1 << 32),
        ] {
            fs::write(root.join("sys/kernel/osrelease"), release).unwrap();
            fs::write(queue.join("chunk_sectors"), chunk).unwrap();
            assert_eq!(
                largest_zeroing(root, root, "dm-0"),
                Ok(expected),
                "{release}"
            );
        }
    }
}
