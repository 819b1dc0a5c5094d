//! A model of one ZFS pool, with the types and errors of [`zvolt_kernel::zfs`]. No call waits, and the caller supplies the time.
//!
//! Data consists of numbered blocks of [`BLOCK`] bytes. The model has no metadata, compression, discards, `quota` or `reservation`, and it
//! checks only the values of those properties that limit space.

mod change;
pub mod conformance;
mod datasets;
mod errors;
mod io;
mod keys;
mod properties;
mod snapshots;
mod space;
mod streams;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use zvolt_kernel::zfs::{Error, Properties};

pub use self::change::Change;
pub use self::io::Handle;
pub use self::keys::Key;
pub use self::space::full_reservation;
pub use self::streams::Stream;

/// The size of a block, in bytes.
pub const BLOCK: u64 = 1 << 20;

/// For each block, the number of its last write.
pub type Blocks = BTreeMap<u64, u64>;

/// A pool.
#[derive(Debug, Default)]
pub struct Pool {
    size: u64,
    /// The bytes of datasets that the model does not show.
    foreign_bytes: u64,
    datasets: BTreeMap<String, Dataset>,
    is_imported: bool,
    power_cuts: u64,
    /// Orders the births of blocks and snapshots, as the numbers of transaction groups do in ZFS.
    sequence: u64,
    /// What was born up to this number is on disk.
    synced: u64,
    now: Duration,
    /// When the open transaction group got its first write.
    dirty_since: Option<Duration>,
    /// The bytes that were written since the import.
    written: u64,
    last_guid: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Block {
    write: u64,
    birth: u64,
}

type Data = BTreeMap<u64, Block>;

/// The sizes of a zvol, in bytes.
#[derive(Debug, Clone, Copy)]
struct Geometry {
    volsize: u64,
    volblocksize: u64,
}

#[derive(Debug, Default)]
struct Dataset {
    guid: u64,
    /// `None` for a filesystem.
    geometry: Option<Geometry>,
    local: Properties,
    data: Data,
    /// What is on disk, if the open transaction group has changed the data.
    synced: Option<Data>,
    /// The writes of the open transaction group that are in the intent log.
    logged: Blocks,
    /// What the intent log has kept over a power cut.
    unreplayed: Blocks,
    origin: Option<Moment>,
    /// Oldest first.
    snapshots: Vec<Snapshot>,
    bookmarks: BTreeMap<String, Moment>,
    /// The GUID of its encryption root.
    root: Option<u64>,
    /// Only an encryption root has this.
    keys: Option<keys::RootKeys>,
    partial: Option<streams::Partial>,
    openers: u32,
}

/// Identifies a snapshot in its pool. The GUID alone does not, because a received snapshot has that of its source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Moment {
    guid: u64,
    txg: u64,
}

#[derive(Debug)]
struct Snapshot {
    component: String,
    moment: Moment,
    creation: i64,
    geometry: Option<Geometry>,
    data: Data,
    local: Properties,
    holds: BTreeSet<String>,
    is_deferred: bool,
    senders: u32,
}

impl Pool {
    /// An imported pool with `size` bytes for data. Pools that exchange streams need different seeds for their GUIDs.
    pub fn new(name: &str, size: u64, seed: u64) -> Self {
        let mut pool = Self {
            size,
            is_imported: true,
            last_guid: seed,
            ..Self::default()
        };
        let root = Dataset {
            guid: pool.new_guid(),
            ..Dataset::default()
        };
        pool.datasets.insert(name.to_owned(), root);
        pool
    }

    /// The names of all filesystems and zvols, sorted.
    pub fn datasets(&self) -> impl Iterator<Item = &String> {
        self.datasets.keys()
    }

    /// Whether a filesystem or zvol exists.
    pub fn exists(&self, name: &str) -> bool {
        self.datasets.contains_key(name)
    }

    /// The datasets directly below `parent`.
    pub fn children(&self, parent: &str) -> Vec<String> {
        self.datasets()
            .filter(|name| parent_of(name) == Some(parent))
            .cloned()
            .collect()
    }

    /// Knuth's linear congruential generator, which repeats no number.
    fn new_guid(&mut self) -> u64 {
        self.last_guid = self
            .last_guid
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        self.last_guid
    }

    fn next_birth(&mut self) -> u64 {
        self.sequence += 1;
        self.sequence
    }

    fn dataset(&self, name: &str) -> Result<&Dataset, Error> {
        self.datasets
            .get(name)
            .ok_or_else(|| errors::not_found(name))
    }

    fn dataset_mut(&mut self, name: &str) -> Result<&mut Dataset, Error> {
        self.datasets
            .get_mut(name)
            .ok_or_else(|| errors::not_found(name))
    }

    fn with_guid(&self, guid: u64) -> Option<(&String, &Dataset)> {
        self.datasets
            .iter()
            .find(|(_, dataset)| dataset.guid == guid)
    }
}

fn parent_of(name: &str) -> Option<&str> {
    name.rsplit_once('/').map(|(parent, _)| parent)
}

fn is_within(name: &str, ancestor: &str) -> bool {
    name.strip_prefix(ancestor)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// The dataset and the component of a snapshot or bookmark.
fn split(name: &str) -> (&str, &str) {
    name.split_once(['@', '#']).unwrap_or((name, ""))
}

/// The blocks that were born after `txg`, each with the number of its write.
fn born_after(data: &Data, txg: u64) -> impl Iterator<Item = (u64, u64)> {
    data.iter()
        .filter(move |(_, block)| block.birth > txg)
        .map(|(at, block)| (*at, block.write))
}

fn bytes_after(data: &Data, txg: u64) -> u64 {
    born_after(data, txg).count() as u64 * BLOCK
}
