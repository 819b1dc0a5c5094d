//! Remembers the holes that scans have found in snapshots, with one file for each snapshot.
//!
//! This is only a cache. A snapshot never changes, so a file is never out of date, and a hole that is forgotten only makes a delta
//! larger. The files are therefore not synced or locked, and a damaged one counts as missing.

use std::cmp::Reverse;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use uuid::Uuid;

use crate::agent::host::changed_blocks::KnownHoles;

const ROOT: &str = "/var/lib/zvolt/holes";
const VERSION: u64 = 1;
/// How many holes a file has at most. That is 1 MiB.
const MAX_HOLES: usize = 65_536;
/// How many files a zvol has at most.
const MAX_FILES: usize = 16;

/// The folder for the snapshots of one zvol. Snapshots are named by their GUIDs.
#[derive(Debug)]
pub(crate) struct Holes(PathBuf);

impl Holes {
    /// The folder of the zvol with this GUID.
    pub(crate) fn of(zvol: u64) -> Self {
        Self(Path::new(ROOT).join(zvol.to_string()))
    }

    fn file(&self, snapshot: u64) -> PathBuf {
        self.0.join(snapshot.to_string())
    }

    pub(super) fn has(&self, snapshot: u64) -> bool {
        self.file(snapshot).exists()
    }

    /// Removes the folder, if there is one.
    pub(super) fn remove(&self) {
        drop(fs::remove_dir_all(&self.0));
    }
}

impl KnownHoles for Holes {
    fn load(&self, snapshot: u64) -> Option<Vec<(u64, u64)>> {
        let path = self.file(snapshot);
        let holes = decode(snapshot, &fs::read(&path).ok()?)?;
        // The files that were used last are those that stay.
        drop(File::open(path).and_then(|file| file.set_modified(SystemTime::now())));
        Some(holes)
    }

    fn store(&self, snapshot: u64, mut holes: Vec<(u64, u64)>) -> io::Result<()> {
        if holes.len() > MAX_HOLES {
            holes.sort_unstable_by_key(|(start, end)| Reverse(end - start));
            holes.truncate(MAX_HOLES);
            holes.sort_unstable();
        }
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.0)?;
        let temporary = self.0.join(Uuid::new_v4().to_string());
        fs::write(&temporary, encode(snapshot, &holes))
            .and_then(|()| fs::rename(&temporary, self.file(snapshot)))
            .inspect_err(|_| drop(fs::remove_file(&temporary)))?;
        // In time, this also removes a temporary file that a crash has left.
        let mut files: Vec<_> = fs::read_dir(&self.0)?
            .flatten()
            .filter_map(|entry| Some((entry.metadata().ok()?.modified().ok()?, entry.path())))
            .collect();
        files.sort_unstable();
        for (_, path) in files.iter().rev().skip(MAX_FILES) {
            drop(fs::remove_file(path));
        }
        Ok(())
    }
}

/// A file has pairs of 64-bit numbers: first the version and the GUID, and then the holes. It ends with a checksum.
fn encode(snapshot: u64, holes: &[(u64, u64)]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (first, second) in [(VERSION, snapshot)].iter().chain(holes) {
        bytes.extend(first.to_le_bytes());
        bytes.extend(second.to_le_bytes());
    }
    let sum = checksum(&bytes);
    bytes.extend(sum);
    bytes
}

/// The holes in a file; `None` if it is damaged, or is not that of this snapshot.
pub(crate) fn decode(snapshot: u64, bytes: &[u8]) -> Option<Vec<(u64, u64)>> {
    let (content, sum) = bytes.split_last_chunk::<4>()?;
    let mut numbers = content
        .as_chunks::<8>()
        .0
        .iter()
        .copied()
        .map(u64::from_le_bytes);
    let mut pairs = std::iter::from_fn(|| numbers.next().zip(numbers.next()));
    if *sum != checksum(content) || pairs.next()? != (VERSION, snapshot) {
        return None;
    }
    let holes: Vec<_> = pairs.collect();
    let is_ascending = holes
        .iter()
        .flat_map(|&(start, end)| [start, end])
        .is_sorted_by(|a, b| a < b);
    is_ascending.then_some(holes)
}

fn checksum(bytes: &[u8]) -> [u8; 4] {
    let mut crc = flate2::Crc::new();
    crc.update(bytes);
    crc.sum().to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_blocks_keep_a_bounded_cache_and_ignore_damaged_files() {
        let root = tempfile::tempdir().unwrap();
        let folder = Holes(root.path().join("1"));
        let mut holes = Vec::from_iter((0..=MAX_HOLES as u64).map(|n| (4 * n, 4 * n + 2)));
        holes[5].1 -= 1;
        folder.store(7, holes.clone()).unwrap();
        holes.remove(5);
        assert!(
            folder.load(7) == Some(holes),
            "only the smallest is forgotten"
        );
        for snapshot in 10..30 {
            folder.store(snapshot, Vec::new()).unwrap();
        }
        assert_eq!(fs::read_dir(&folder.0).unwrap().count(), MAX_FILES);

        let bytes = encode(7, &[(0, 512), (1024, u64::MAX)]);
        assert_eq!(decode(8, &bytes), None);
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert_eq!(decode(7, &damaged).or(decode(7, &bytes[..at])), None);
        }
    }
}
