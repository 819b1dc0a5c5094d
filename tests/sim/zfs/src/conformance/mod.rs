//! What both the model and ZFS must do. The unit tests run these cases on the model, and `tests/vm/kernel/zfs/conformance.rs` on ZFS.

#![allow(clippy::unwrap_used, reason = "these are tests")]

mod datasets;
mod streams;

use std::panic::{AssertUnwindSafe, catch_unwind};

use zvolt_kernel::zfs::{
    Bookmark, CloneSpec, DatasetProperties, Error, FilesystemSpec, ResumePoint, SnapshotAndClones,
    ZvolSpec,
};

use crate::{BLOCK, Blocks, Change, Key};

/// The size of each zvol, in blocks.
pub const ZVOL_BLOCKS: u64 = 16;

/// An empty pool of about 1 GiB. All names are full names.
pub trait Subject {
    /// The name of the pool.
    fn name(&self) -> &str;
    /// Makes a change.
    fn apply(&self, change: Change) -> Result<(), Error>;
    /// Makes a change while a zvol is open.
    fn apply_while_open(&self, zvol: &str, change: Change) -> Result<(), Error>;
    /// The properties of a dataset.
    fn properties(&self, dataset: &str) -> Result<DatasetProperties, Error>;
    /// Its snapshots, oldest first.
    fn snapshots(&self, dataset: &str) -> Vec<SnapshotAndClones>;
    /// Its bookmarks, oldest first.
    fn bookmarks(&self, dataset: &str) -> Vec<Bookmark>;
    /// Where its unfinished receive stands.
    fn resume_point(&self, dataset: &str) -> Option<ResumePoint>;
    /// Writes to a zvol, and ends the transaction group. No write has the number 0.
    fn write(&self, zvol: &str, blocks: &Blocks) -> Result<(), Error>;
    /// The blocks of a zvol that were written.
    fn read(&self, zvol: &str) -> Blocks;
    /// Sends a snapshot within the pool, and returns the outcome of the receive.
    fn transfer(&self, transfer: &Transfer) -> Result<(), Error>;
}

/// One send and its receive.
#[derive(Debug, Clone)]
pub struct Transfer {
    /// What is sent.
    pub snapshot: String,
    /// The base of an increment.
    pub from: Option<String>,
    /// The snapshot that is to arrive.
    pub to: String,
    /// Where the send begins.
    pub resume: Option<ResumePoint>,
    /// Whether only the first half of the stream arrives.
    pub is_cut: bool,
}

type Case = fn(&Scene<'_>);

/// Runs each case on a new pool, and then panics if any has failed. So one run on ZFS, which takes minutes, shows all that fail.
pub fn run<S: Subject>(new_pool: impl Fn() -> S) {
    let cases = datasets::CASES.iter().chain(streams::CASES);
    let failed = cases
        .filter(|case| catch_unwind(AssertUnwindSafe(|| case(&Scene(&new_pool())))).is_err())
        .count();
    assert!(failed == 0, "{failed} cases have failed, as shown above");
}

/// A subject whose datasets are named without their pool.
struct Scene<'a>(&'a dyn Subject);

fn key(secret: &str) -> Key {
    Key {
        secret: secret.into(),
        location: format!("file:///{secret}"),
    }
}

/// The first `count` blocks, all from one write.
fn blocks(count: u64, write: u64) -> Blocks {
    (0..count).map(|at| (at, write)).collect()
}

/// Rounds to whole blocks, which hides the metadata.
fn in_blocks(bytes: u64) -> u64 {
    (bytes + BLOCK / 2) / BLOCK
}

/// Asserts that a call has failed with this variant of [`Error`], or with this errno.
#[track_caller]
fn assert_refused(outcome: Result<(), Error>, expected: &str) {
    let found = match outcome.unwrap_err() {
        Error::Sys(error) => format!("{:?}: {error}", error.errno),
        error => format!("{error:?}"),
    };
    assert!(
        found.starts_with(expected),
        "expected {expected}, found {found}"
    );
}

impl Scene<'_> {
    fn full(&self, name: &str) -> String {
        format!("{}/{name}", self.0.name())
    }

    fn apply(&self, change: Change) -> Result<(), Error> {
        self.0.apply(change)
    }

    #[track_caller]
    fn must(&self, change: Change) {
        self.apply(change).unwrap();
    }

    /// Creates a zvol whose first four blocks are from write 1.
    #[track_caller]
    fn zvol(&self, name: &str, key: Option<Key>) {
        let spec = ZvolSpec {
            dataset: self.full(name),
            volsize: ZVOL_BLOCKS * BLOCK,
            volblocksize: 16384,
            properties: Vec::new(),
            user_properties: Vec::new(),
        };
        self.must(Change::CreateZvol(spec, key));
        self.write(name, 4, 1);
    }

    fn filesystem(&self, name: &str) -> Result<(), Error> {
        let spec = FilesystemSpec {
            dataset: self.full(name),
            properties: Vec::new(),
            user_properties: Vec::new(),
        };
        self.apply(Change::CreateFilesystem(spec, None))
    }

    fn clone_of(&self, origin: &str, name: &str) -> Result<(), Error> {
        self.apply(Change::Clone(CloneSpec {
            dataset: self.full(name),
            origin: self.full(origin),
            properties: Vec::new(),
            user_properties: Vec::new(),
        }))
    }

    fn snapshot(&self, name: &str) -> Result<(), Error> {
        self.apply(Change::Snapshot(vec![self.full(name)], Vec::new()))
    }

    /// Gives a snapshot a bookmark of the same name.
    fn bookmark(&self, snapshot: &str) -> Result<(), Error> {
        self.apply(Change::Bookmark(
            self.full(snapshot),
            self.full(snapshot).replace('@', "#"),
        ))
    }

    fn set(&self, name: &str, property: &str, value: impl ToString) -> Result<(), Error> {
        self.apply(Change::set(&self.full(name), property, &value.to_string()))
    }

    /// Empty if the dataset lacks the property.
    #[track_caller]
    fn get(&self, name: &str, property: &str) -> String {
        self.0
            .properties(&self.full(name))
            .unwrap()
            .properties
            .remove(property)
            .unwrap_or_default()
    }

    #[track_caller]
    fn space(&self, name: &str, property: &str) -> u64 {
        in_blocks(self.get(name, property).parse().unwrap())
    }

    /// Reserves all free space but so many blocks.
    fn leave_free(&self, blocks: u64) {
        self.filesystem("filler").unwrap();
        self.set(
            "filler",
            "refreservation",
            (self.space("filler", "available") - blocks) * BLOCK,
        )
        .unwrap();
    }

    #[track_caller]
    fn write(&self, name: &str, count: u64, write: u64) {
        self.0
            .write(&self.full(name), &blocks(count, write))
            .unwrap();
    }

    fn read(&self, name: &str) -> Blocks {
        self.0.read(&self.full(name))
    }

    fn snapshots(&self, name: &str) -> Vec<SnapshotAndClones> {
        self.0.snapshots(&self.full(name))
    }
}
