//! Module `zfs` against the real kernel module; the programs `zfs` and `zpool` check the results. Every test makes a pool of
//! its own on files, and destroys it.

#![allow(
    clippy::disallowed_methods,
    reason = "zfs and zpool check the results, and a test may wait for udev"
)]

mod clones;
mod conformance;
mod counters;
mod datasets;
mod keys;
mod killed;
mod lists;
mod pools;
mod renames;
mod snapshots;
mod streams;
mod stuck;

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::MutexGuard;
use std::sync::atomic::{AtomicU32, Ordering};

use zvolt_kernel::block;
use zvolt_kernel::zfs::{Zfs, ZvolSpec};

use super::WAIT;
use super::format::host::{self, one_test_at_a_time, run};
use crate::wait::Wait;

const MIB: u64 = 1 << 20;
const HANDLE: &str = "uk.co.example.zvolt:handle";

/// Runs a program that has to succeed, and returns its standard output without the last line feed.
fn must(program: &str, args: &[&str]) -> String {
    host::must(program, args).trim().to_owned()
}

/// A pool on sparse files.
struct TestPool {
    name: String,
    directory: tempfile::TempDir,
    /// Only the first pool of a test has the lock.
    _lock: Option<MutexGuard<'static, ()>>,
}

impl TestPool {
    fn new() -> Self {
        Self::of(&[], 1, 1024 * MIB)
    }

    /// A pool on this many files of `size` bytes each; `layout` are the arguments of `zpool create` before the files.
    fn of(layout: &[&str], files: usize, size: u64) -> Self {
        let lock = one_test_at_a_time();
        // `/tmp` may be a tmpfs, and a pool on files needs a filesystem on a disk.
        let directory = tempfile::tempdir_in("/var/tmp").unwrap();
        Self::at(directory, Some(lock), layout, files, size)
    }

    fn at(
        directory: tempfile::TempDir,
        lock: Option<MutexGuard<'static, ()>>,
        layout: &[&str],
        files: usize,
        size: u64,
    ) -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let name = format!(
            "kernel-{}-{}",
            std::process::id(),
            NEXT.fetch_add(1, Ordering::Relaxed)
        );
        let pool = Self {
            name,
            directory,
            _lock: lock,
        };
        let files: Vec<_> = (0..files).map(|number| pool.file(number)).collect();
        for file in &files {
            File::create(file).unwrap().set_len(size).unwrap();
        }
        let mut arguments = vec!["create", "-O", "mountpoint=none", &pool.name];
        arguments.extend(layout);
        arguments.extend(files.iter().map(|file| file.to_str().unwrap()));
        must("zpool", &arguments);
        pool
    }

    /// The path of a file beside those of the pool, or of one of those.
    fn file(&self, number: usize) -> PathBuf {
        self.directory.path().join(format!("vdev{number}"))
    }

    fn dataset(&self, name: &str) -> String {
        format!("{}/{name}", self.name)
    }

    fn spec(&self, name: &str) -> ZvolSpec {
        ZvolSpec {
            dataset: self.dataset(name),
            volsize: 64 * MIB,
            volblocksize: 16384,
            properties: vec![
                ("volmode".into(), "dev".into()),
                ("snapdev".into(), "hidden".into()),
            ],
            user_properties: vec![(HANDLE.into(), name.into())],
        }
    }

    fn export(&self) {
        WAIT.until("the pool is exported", || {
            run("zpool", &["export", &self.name])
                .status
                .success()
                .then_some(())
        });
    }

    fn import(&self) {
        self.import_with(&[]);
    }

    fn import_with(&self, options: &[&str]) {
        let directory = self.directory.path().to_str().unwrap();
        let mut arguments = vec!["import", "-d", directory];
        arguments.extend(options);
        arguments.push(&self.name);
        must("zpool", &arguments);
    }
}

impl Drop for TestPool {
    fn drop(&mut self) {
        Wait::seconds(20).every_ms(100).repeat(
            || run("zpool", &["destroy", "-f", &self.name]),
            |output| !output.status.success(),
        );
    }
}

/// The device of a zvol, found by asking every zvol device for its name: udev may leave out a link in `/dev/zvol`.
fn device(dataset: &str) -> PathBuf {
    WAIT.until("the zvol has a device", || {
        let names = block::list(Path::new("/sys"), "zd").unwrap();
        names
            .iter()
            .map(|name| Path::new("/dev").join(name))
            .find(|path| {
                let Ok(file) = File::open(path) else {
                    return false;
                };
                block::zvol_name(&file, path).is_ok_and(|name| name == dataset)
            })
    })
}

fn get(dataset: &str, property: &str) -> String {
    must("zfs", &["get", "-Hp", "-o", "value", property, dataset])
}

/// Asserts that `zfs get` shows these values. One call for all of them: where processors are emulated, its start takes longer
/// than the rest.
#[track_caller]
fn assert_shown<'a>(dataset: &str, expected: impl IntoIterator<Item = (&'a str, &'a str)>) {
    let expected: BTreeMap<_, _> = expected.into_iter().collect();
    let names: Vec<&str> = expected.keys().copied().collect();
    let names = names.join(",");
    let shown = must(
        "zfs",
        &["get", "-Hp", "-o", "property,value", &names, dataset],
    );
    let shown: BTreeMap<_, _> = shown
        .lines()
        .filter_map(|line| line.split_once('\t'))
        .collect();
    assert_eq!(shown, expected, "{dataset}");
}

fn number(dataset: &str, property: &str) -> u64 {
    get(dataset, property).parse().unwrap()
}

/// Bytes that do not compress: always the same ones for a seed, and different in every block of 4 KiB.
fn noise(seed: u64, length: usize) -> Vec<u8> {
    const BLOCK: usize = 65536;
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let block: Vec<_> = (0..BLOCK / 8)
        .flat_map(|_| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state.to_le_bytes()
        })
        .collect();
    let mut bytes = block.repeat(length.div_ceil(BLOCK));
    for (number, block) in bytes.as_chunks_mut::<4096>().0.iter_mut().enumerate() {
        block[..8].copy_from_slice(&(number as u64).to_le_bytes());
    }
    bytes.truncate(length);
    bytes
}

/// Writes noise to the beginning of a zvol.
fn write(dataset: &str, seed: u64, length: u64) {
    let path = device(dataset);
    let file = File::options().write(true).open(&path).unwrap();
    file.write_all_at(&noise(seed, length as usize), 0).unwrap();
    file.sync_all().unwrap();
}

/// The same, and waits until ZFS counts the space that this takes.
fn write_and_count(dataset: &str, seed: u64, length: u64) {
    write(dataset, seed, length);
    must("zpool", &["sync", dataset.split('/').next().unwrap()]);
}

/// The first bytes of a zvol.
fn head(dataset: &str, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    let file = File::open(device(dataset)).unwrap();
    file.read_exact_at(&mut bytes, 0).unwrap();
    bytes
}

fn zfs() -> Zfs {
    Zfs::load().unwrap()
}
