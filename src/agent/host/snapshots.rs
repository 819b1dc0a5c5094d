//! ZFS' snapshots, and who needs them.

use std::collections::BTreeSet;

use zvolt_kernel::zfs::{self, Destroy, SnapshotAndClones};

use super::dataset::{Dataset, pool_of, volume_parents};
use super::failure::Failure;
use super::properties::property_name;
use super::zfs::Datasets;
use crate::model::names;
use crate::ops;

/// ZFS' snapshots. All calls block. A snapshot is only said to be missing while its pool is imported; otherwise the call fails.
pub trait Snapshots: Datasets {
    /// A dataset's snapshots, oldest first. A dataset that does not exist has none.
    fn snapshots(&self, dataset: &str) -> Result<Vec<SnapshotAndClones>, Failure>;
    /// One snapshot, by `dataset@component`; `None` when it does not exist.
    fn snapshot(&self, path: &str) -> Result<Option<zfs::Snapshot>, Failure>;
    /// The snapshots `…@component` of all zvols of volumes in this pool, also of deleted volumes.
    fn snapshots_named(&self, pool: &str, component: &str) -> Result<Vec<zfs::Snapshot>, Failure>;
    /// Takes or destroys snapshots.
    fn act_on_snapshots(&self, act: &SnapshotAct) -> Result<(), Failure>;
}

/// The snapshots of a zvol, and their clones.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Dependents {
    /// Oldest first.
    pub snapshots: Vec<SnapshotAndClones>,
    /// Clones that zvolt has not made, of the newest snapshot that has clones. One of that snapshot's clones is promoted
    /// next, so those of the others do not matter yet.
    pub foreign_clones: BTreeSet<String>,
}

/// Who needs a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner {
    /// A Snapshot object.
    Object,
    /// A volume that is a clone of it, or is about to be.
    Clone,
    /// Somebody else: zvolt has not taken it.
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

/// Whether a dataset is the zvol of a volume, or was kept of a deleted one.
pub fn is_ours(name: &str, dataset: Option<&Dataset>) -> bool {
    let parents = volume_parents(pool_of(name));
    let is_placed = parents.iter().any(|parent| names::is_below(name, parent));
    // A clone that has gone meanwhile is in nobody's way, so it does not count as foreign.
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
    } else {
        Owner::Foreign
    }
}

/// Whether `snapshot` was taken for the Snapshot object with this uid.
pub fn is_taken_for(snapshot: &zfs::Snapshot, uid: &str) -> bool {
    user_property(snapshot, "uid") == Some(uid)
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
            Self::Destroy { .. } => "zfs.destroy-snapshot",
        }
    }
}

/// The size that a volume needs to be restored from this snapshot of `dataset`: that of the zvol, or that of a filesystem's data.
pub fn restore_size(snapshot: &zfs::Snapshot, dataset: &str) -> Option<u64> {
    let data = names::is_filesystem(dataset).then_some(snapshot.referenced);
    snapshot.volsize.or(data)
}
