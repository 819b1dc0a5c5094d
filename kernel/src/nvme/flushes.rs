//! Turns the flushes of a multipath head off and on (`queue/write_cache`, `block/blk-sysfs.c`).
//!
//! While they are off, the kernel answers each flush itself, and takes the flag FUA from each write (`submit_bio_noacct`). The setting
//! lasts as long as the disk. Each write of the attribute freezes the queue. The freeze of a head does not wait for requests, so it ends
//! even if no path works. The freeze of a path waits for all its requests.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use super::queue::paths_to;
use super::sysfs::controller_dir;
use super::{Namespace, is_multipath};
use crate::attr::{self, check_name};
use crate::error::SysError;
use crate::module;

const ATTRIBUTE: &str = "queue/write_cache";
const SKIPPED: &str = "write through";
const KEPT: &str = "write back";

/// Whether this kernel is known to keep the setting through a rescan. That is so from Linux 6.12 on.
pub fn can_skip(proc: &Path) -> bool {
    let release = module::release(proc).unwrap_or_default();
    let mut numbers = release
        .split(|c: char| !c.is_ascii_digit())
        .map(|number| number.parse::<u32>().unwrap_or(0));
    (numbers.next(), numbers.next()) >= (Some(6), Some(12))
}

fn attribute_of(sys: &Path, block: &str) -> Result<PathBuf, SysError> {
    Ok(sys.join("block").join(check_name(block)?).join(ATTRIBUTE))
}

/// Whether `block` is a multipath head whose target announces a write cache. Without one, a head says `write through` whatever is written
/// to it. `queue/fua` tells the two apart, because it does not change when flushes are turned off.
fn is_head_with_cache(sys: &Path, block: &str) -> Result<bool, SysError> {
    let fua = attribute_of(sys, block)?.with_file_name("fua");
    Ok(is_multipath(sys, block)? && attr::read_if_present(&fua)?.as_deref() != Some("0"))
}

/// Whether `block` is a multipath head whose flushes were turned off.
pub fn are_skipped(sys: &Path, block: &str) -> Result<bool, SysError> {
    Ok(
        attr::read_if_present(&attribute_of(sys, block)?)?.as_deref() == Some(SKIPPED)
            && is_head_with_cache(sys, block)?,
    )
}

/// Whether `block` takes flushes, but a device above it drops them, because it was set up while `block` had no write cache.
pub fn are_lost_above(sys: &Path, block: &str, upper: &str) -> Result<bool, SysError> {
    let fua = attribute_of(sys, upper)?.with_file_name("fua");
    Ok(attr::read_if_present(&fua)?.as_deref() == Some("0")
        && attr::read_if_present(&attribute_of(sys, block)?)?.as_deref() == Some(KEPT))
}

/// Turns the flushes off. Does nothing unless `block` is a multipath head with these identifiers.
pub fn skip(sys: &Path, block: &str, uuid: Uuid, nsid: u32) -> Result<(), SysError> {
    let path = attribute_of(sys, block)?;
    // Open the file before the check. The descriptor stays with its disk, even if another disk gets the name.
    let mut file = File::options()
        .write(true)
        .open(&path)
        .map_err(|e| SysError::io("open", &path, &e))?;
    let read = |name: &str| attr::read_if_present(&sys.join("block").join(block).join(name));
    let is_meant = read("uuid")? == Some(uuid.to_string())
        && read("nsid")? == Some(nsid.cast_signed().to_string());
    // On a head without a cache, the setting would be invisible, and take effect when a move adds a path with one.
    if is_meant && is_head_with_cache(sys, block)? {
        file.write_all(SKIPPED.as_bytes())
            .map_err(|e| SysError::io("write", &path, &e))?;
    }
    Ok(())
}

/// Turns the flushes on, if they are off.
pub fn keep(sys: &Path, block: &str) -> Result<(), SysError> {
    if !are_skipped(sys, block)? {
        return Ok(());
    }
    let path = attribute_of(sys, block)?;
    attr::write_if_present(&path, KEPT)?;
    match are_skipped(sys, block)? {
        true => Err(attr::unexpected_value(&path, SKIPPED)),
        false => Ok(()),
    }
}

/// Reads the first block of a disk from its target. Blocks while the disk has no working path.
pub fn read_from_target(dev: &Path, block: &str) -> Result<(), SysError> {
    #[repr(align(4096))]
    struct Aligned([u8; 4096]);

    let (path, mut buffer) = (dev.join(check_name(block)?), Aligned([0; 4096]));
    let opened = File::options()
        .read(true)
        .custom_flags(libc::O_DIRECT)
        .open(&path);
    opened
        .and_then(|mut file| file.read_exact(&mut buffer.0))
        .map_err(|e| SysError::io("read", &path, &e))
}

/// Waits until the requests that are on a controller's path to `head` have ended, or have gone back to the head. Returns how many of them
/// were writes in flight.
pub fn drain_path(sys: &Path, controller: &str, head: &Namespace) -> Result<u32, SysError> {
    let (dir, mut writes) = (controller_dir(sys, controller)?, 0_u32);
    // The kernel prints the ID as a signed number.
    let nsid = head.nsid.cast_signed().to_string();
    for disk in paths_to(&dir, controller, &head.block, &nsid)? {
        let path = dir.join(disk);
        writes = writes.saturating_add(writes_in_flight(&path)?);
        // A path has this value already. It is written for the freeze.
        attr::write_if_present(&path.join(ATTRIBUTE), KEPT)?;
    }
    Ok(writes)
}

pub(crate) fn writes_in_flight(disk: &Path) -> Result<u32, SysError> {
    let second = |text: &str| text.split_whitespace().nth(1)?.parse::<u32>().ok();
    Ok(attr::parse_if_present(&disk.join("inflight"), second)?.unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn rule_14_only_the_namespace_that_was_meant_skips_its_flushes() {
        let (sys, uuid) = (tempfile::tempdir().unwrap(), Uuid::from_u128(1));
        let text = uuid.to_string();
        for (file, value) in [
            ("uuid", text.as_str()),
            ("nsid", "7"),
            ("device/iopolicy", "numa"),
            ("queue/fua", "1"),
            (ATTRIBUTE, KEPT),
        ] {
            let path = sys.path().join("block/nvme0n1").join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, value).unwrap();
        }
        for (uuid, nsid, is_meant) in [
            (Uuid::from_u128(2), 7, false),
            (uuid, 8, false),
            (uuid, 7, true),
        ] {
            skip(sys.path(), "nvme0n1", uuid, nsid).unwrap();
            assert_eq!(are_skipped(sys.path(), "nvme0n1"), Ok(is_meant));
        }

        // A head whose target has no write cache is left alone.
        let mode = attribute_of(sys.path(), "nvme0n1").unwrap();
        fs::write(mode.with_file_name("fua"), "0").unwrap();
        assert_eq!(are_skipped(sys.path(), "nvme0n1"), Ok(false));
        fs::write(&mode, "").unwrap();
        skip(sys.path(), "nvme0n1", uuid, 7).unwrap();
        assert_eq!(fs::read_to_string(mode).unwrap(), "");
    }
}
