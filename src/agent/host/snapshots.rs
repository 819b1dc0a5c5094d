//! The interface to ZFS snapshots, and helpers that find out who owns a snapshot and what depends on it.

use std::collections::BTreeSet;

use zvolt_kernel::zfs::{self, Destroy, SnapshotAndClones};

use super::copy_record::parse_snapshot;
use super::dataset::{Dataset, volume_parents};
use super::failure::Failure;
use super::properties::property_name;
use super::zfs::Datasets;
use crate::model::deletions::Deleted;
use crate::model::names;
use crate::ops;

/// Operations on ZFS snapshots. All calls block. If the pool is not imported, a call fails instead of reporting a missing snapshot.
pub trait Snapshots: Datasets {
    /// A dataset's snapshots, oldest first. A dataset that does not exist has none.
    fn snapshots(&self, dataset: &str) -> Result<Vec<SnapshotAndClones>, Failure>;
    /// One snapshot, by `dataset@component`; `None` when it does not exist.
    fn snapshot(&self, path: &str) -> Result<Option<zfs::Snapshot>, Failure>;
    /// The snapshots `…@component` of all volumes of this base, including deleted volumes. A copy stays with its source, so no snapshot ever
    /// moves to another base.
    fn snapshots_named(&self, base: &str, component: &str) -> Result<Vec<zfs::Snapshot>, Failure>;
    /// Takes or destroys snapshots.
    fn act_on_snapshots(&self, act: &SnapshotAct) -> Result<(), Failure>;
}

/// The snapshots of a zvol, and their clones.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Dependents {
    /// Oldest first.
    pub snapshots: Vec<SnapshotAndClones>,
    /// The clones that zvolt did not create, of the newest snapshot that has clones. One of that snapshot's clones is promoted next, so the
    /// clones of older snapshots do not matter yet.
    pub foreign_clones: BTreeSet<String>,
}

/// Who needs a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner {
    /// A Snapshot object.
    Object,
    /// A volume that is a clone of it, or is about to be.
    Clone,
    /// A copy of the volume, to which it is being sent.
    Copy,
    /// Somebody else: zvolt did not take this snapshot.
    Foreign,
}

impl Dependents {
    /// Observes the snapshots of `dataset`.
    pub fn observe(host: &impl Snapshots, dataset: &str) -> Result<Self, Failure> {
        let snapshots = host.snapshots(dataset)?;
        let mut foreign_clones = BTreeSet::new();
        let newest = snapshots.iter().rfind(|s| !s.clones.is_empty());
        for clone in newest.iter().flat_map(|s| &s.clones) {
            if !is_ours(clone, host.dataset(clone)?.as_ref()) {
                foreign_clones.insert(clone.clone());
            }
        }
        Ok(Self {
            snapshots,
            foreign_clones,
        })
    }
}

/// Whether a dataset belongs to a zvolt volume, or was kept from a deleted one.
pub fn is_ours(name: &str, dataset: Option<&Dataset>) -> bool {
    let parents = volume_parents(names::base_of(name));
    let is_placed = parents.iter().any(|parent| names::is_below(name, parent));
    // A clone that was destroyed in the meantime blocks nothing, so we do not treat it as foreign.
    is_placed && dataset.is_none_or(|d| d.handle.is_some())
}

/// One of zvolt's user properties, by its name without the prefix.
pub fn user_property<'a>(snapshot: &'a zfs::Snapshot, key: &str) -> Option<&'a str> {
    let value = snapshot.user_properties.get(&property_name(key));
    value.map(String::as_str)
}

/// Who needs `snapshot`, according to the user properties that it was taken with.
pub fn owner(snapshot: &zfs::Snapshot) -> Owner {
    let has = |key: &str| user_property(snapshot, key).is_some();
    if has("clone") {
        Owner::Clone
    } else if has("uid") {
        Owner::Object
    } else if parse_snapshot(&snapshot.name).is_some() {
        Owner::Copy
    } else {
        Owner::Foreign
    }
}

/// Whether `snapshot` was taken for the Snapshot object with this uid.
pub fn is_taken_for(snapshot: &zfs::Snapshot, uid: &str) -> bool {
    user_property(snapshot, "uid") == Some(uid)
}

/// Whether one of these records says that `snapshot` was deleted.
pub fn is_named_in(records: &[Deleted], snapshot: &zfs::Snapshot) -> bool {
    records.iter().any(|record| match record {
        Deleted::Snapshot(id) => *id == snapshot.guid.to_string() || is_taken_for(snapshot, id),
        _ => false,
    })
}

/// Whether `snapshot` was taken internally, to make the volume with this uid from another volume.
pub fn is_clone_source_for(snapshot: &zfs::Snapshot, uid: &str) -> bool {
    user_property(snapshot, "clone") == Some(uid)
}

/// What a snapshot's plan can change in the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SnapshotAct {
    /// Take snapshots of several zvols at the same moment, in one transaction group.
    Take {
        /// The snapshots, as `dataset@component`.
        names: Vec<String>,
        /// The user properties that each of them gets.
        properties: Vec<(String, String)>,
    },
    /// Set a user property of a snapshot.
    Record {
        /// `dataset@component`.
        snapshot: String,
        /// The full name of the property.
        property: String,
        /// Its value.
        value: String,
    },
    /// Bookmark a snapshot if that is possible, and destroy older bookmarks to make room.
    Bookmark {
        /// `dataset@component`.
        snapshot: String,
        /// Its CSI ID.
        id: String,
    },
    /// Destroy a snapshot, if it exists.
    Destroy {
        /// `dataset@component`.
        snapshot: String,
        /// Whether to fail while it has clones, or to let ZFS destroy it with the last of them.
        when: Destroy,
    },
}

impl ops::Step for SnapshotAct {
    fn name(&self) -> &'static str {
        match self {
            Self::Take { .. } => "zfs.snapshot",
            Self::Record { .. } => "zfs.record-snapshot",
            Self::Bookmark { .. } => "zfs.bookmark",
            Self::Destroy { .. } => "zfs.destroy-snapshot",
        }
    }
}

/// The size that a volume needs to restore this snapshot of `dataset`, which is the size that its source had. ZFS keeps that only for a
/// zvol. For a filesystem it is `known`. Earlier versions did not record it, and reported the size of the data instead.
pub fn restore_size(snapshot: &zfs::Snapshot, dataset: &str, known: Option<u64>) -> Option<u64> {
    let of_filesystem = known.unwrap_or(snapshot.referenced);
    (snapshot.volsize).or(names::is_filesystem(dataset).then_some(of_filesystem))
}
