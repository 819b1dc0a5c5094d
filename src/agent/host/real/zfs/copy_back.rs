//! Gives a zvol the content of one of its snapshots without a rollback, which would destroy the newer snapshots.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::Instant;

use rustix::fs::OFlags;
use zvolt_kernel::block;
use zvolt_kernel::probe::{self, Content};

use crate::agent::host::failure::Failure;
use crate::model::names;
use crate::zvols::Zvols;

/// The unit in which the two are compared. The first one has the superblock.
const BLOCK: usize = 4096;
const CHUNK: usize = 4 << 20;

/// Reads all of both devices, and writes what differs. The snapshot needs a device, and nobody may use the zvol.
pub(super) fn copy_back(zvols: &Zvols, snapshot: &str, deadline: Instant) -> Result<(), Failure> {
    // While these two are open, no other zvol can take the names of their devices.
    let source = zvols.appear(snapshot, deadline)?;
    let zvol = zvols.appear(names::split_snapshot(snapshot).0, deadline)?;
    let failed = |error| Failure::kernel(format!("{snapshot} was not copied back: {error}"));
    let from = block::open(&source.device)?;
    let mut options = OpenOptions::new();
    options.read(true).write(true);
    options.custom_flags(OFlags::EXCL.bits().cast_signed());
    let to = options.open(&zvol.device).map_err(failed)?;
    // The page cache may have blocks that never reached the zvol.
    block::flush(&to, &zvol.device)?;
    let size = block::size_bytes(&from, &source.device)?;
    let keeps_stamp = mount_stamp(&from, &source.device)? == mount_stamp(&to, &zvol.device)?;
    copy(&from, &to, size, keeps_stamp).map_err(failed)
}

fn mount_stamp(file: &File, device: &Path) -> Result<Option<u64>, Failure> {
    Ok(match probe::superblock(file, device)? {
        Content::Filesystem(found) => Some(found.mount_stamp),
        Content::Zeros | Content::Foreign(_) => None,
    })
}

/// The superblock comes first, so that half a copy never claims to be clean. But if that changes the mount stamp, it comes last: the
/// check's record would no longer hold, and an interrupted copy would not be resumed.
fn copy(from: &File, to: &File, size: u64, keeps_stamp: bool) -> io::Result<()> {
    let head = size.min(BLOCK as u64);
    let mut parts = [(0, head), (head, size)];
    if !keeps_stamp {
        parts.reverse();
    }
    for (start, end) in parts {
        copy_range(from, to, start, end)?;
        to.sync_all()?;
    }
    Ok(())
}

fn copy_range(from: &File, to: &File, start: u64, end: u64) -> io::Result<()> {
    let (mut wanted, mut found) = (vec![0; CHUNK], vec![0; CHUNK]);
    for at in (start..end).step_by(CHUNK) {
        let length = (end - at).min(CHUNK as u64) as usize;
        from.read_exact_at(&mut wanted[..length], at)?;
        to.read_exact_at(&mut found[..length], at)?;
        let blocks = wanted[..length]
            .chunks(BLOCK)
            .zip(found[..length].chunks(BLOCK));
        for ((wanted, found), at) in blocks.zip((at..).step_by(BLOCK)) {
            if wanted != found {
                to.write_all_at(wanted, at)?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: usize = 2 * CHUNK + BLOCK + 512;

    fn file(content: &[u8]) -> File {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(content, 0).unwrap();
        file
    }

    #[test]
    fn a_grown_zvol_gets_every_byte_of_its_snapshot_and_keeps_its_end() {
        let wanted = Vec::from_iter((0..=250).cycle().take(SIZE + BLOCK));
        let mut found = wanted.clone();
        for at in [
            0,
            BLOCK - 1,
            BLOCK,
            CHUNK + BLOCK - 1,
            CHUNK + BLOCK,
            SIZE - 1,
        ] {
            found[at] = 255;
        }
        let to = file(&found);
        copy(&file(&wanted[..SIZE]), &to, SIZE as u64, false).unwrap();
        to.read_exact_at(&mut found, 0).unwrap();
        assert!(found == wanted);
    }

    #[test]
    fn a_copy_that_fails_has_written_the_superblock_only_if_the_stamp_stays() {
        for (keeps_stamp, head) in [(true, 1), (false, 2)] {
            let (unreadable_at_its_end, to) = (file(&vec![1; SIZE - 1]), file(&vec![2; SIZE]));
            copy(&unreadable_at_its_end, &to, SIZE as u64, keeps_stamp).unwrap_err();
            let mut found = [0; BLOCK + 1];
            to.read_exact_at(&mut found, 0).unwrap();
            assert_eq!((&found[..BLOCK], found[BLOCK]), (&[head; BLOCK][..], 1));
        }
    }
}
