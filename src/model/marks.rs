//! The annotations and labels that protect data from what other tools do to Volumes and Snapshots (rules 2 and 15).
//!
//! A backup tool restores an object without its status and with a new UID, so that it looks like a request for a new volume. And an object
//! can be deleted with its namespace or its definition, although its claim still exists. The marks are not fields of the spec, because an
//! older program would drop those, and an older definition would refuse them.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::object::Metadata;
use super::snapshot::Snapshot;
use super::volume::{DeletionPolicy, Volume};

/// The value of a mark that has nothing more to say.
pub const YES: &str = "yes";

/// The annotations that zvolt knows.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Annotations {
    /// The controller of a cluster sets this once the object was Ready. For a Volume, it is the `deviceGUID` of its status.
    #[serde(
        rename = "zfs.csi.randomvariable.co.uk/had-data",
        skip_serializing_if = "Option::is_none"
    )]
    pub had_data: Option<String>,
    /// Is `yes` if whoever deletes the object means its data too.
    #[serde(
        rename = "zfs.csi.randomvariable.co.uk/destroy-data",
        skip_serializing_if = "Option::is_none"
    )]
    pub destroy_data: Option<String>,
    /// When CSI has asked for this Volume or Snapshot. An object that is restored or adopted later has no such time near its creation.
    #[serde(
        rename = "zfs.csi.randomvariable.co.uk/requested-at",
        skip_serializing_if = "Option::is_none"
    )]
    pub requested_at: Option<String>,
    /// Says that the pool is gone for good. See [`super::forgotten`].
    #[serde(
        rename = "zfs.csi.randomvariable.co.uk/forgotten",
        skip_serializing_if = "Option::is_none"
    )]
    pub forgotten: Option<String>,
    /// The copies that a Volume had in forgotten pools, as JSON.
    #[serde(
        rename = "zfs.csi.randomvariable.co.uk/forgotten-copies",
        skip_serializing_if = "Option::is_none"
    )]
    pub forgotten_copies: Option<String>,
    /// The records of [`super::deletions`], as JSON.
    #[serde(
        rename = "zfs.csi.randomvariable.co.uk/deletions",
        skip_serializing_if = "Option::is_none"
    )]
    pub deletions: Option<String>,
    /// The [`super::promotion::PromotedFrom`] of a Volume, as JSON.
    #[serde(
        rename = "zfs.csi.randomvariable.co.uk/promoted-from",
        skip_serializing_if = "Option::is_none"
    )]
    pub promoted_from: Option<String>,
    /// The PersistentVolume that a promotion has yet to create, as JSON. It is empty afterwards.
    #[serde(
        rename = "zfs.csi.randomvariable.co.uk/next-persistent-volume",
        skip_serializing_if = "Option::is_none"
    )]
    pub next_persistent_volume: Option<String>,
}

/// The labels that zvolt knows. It writes none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Labels {
    /// Velero puts this on all that it restores, so it also covers backups of objects that had no mark yet.
    #[serde(
        rename = "velero.io/restore-name",
        skip_serializing_if = "Option::is_none"
    )]
    pub velero_restore: Option<String>,
}

/// The entries of an annotation that is a list in JSON. One that cannot be parsed has none.
pub(super) fn entries_in<T: DeserializeOwned>(annotation: Option<&str>) -> Vec<T> {
    annotation
        .and_then(|text| serde_json::from_str(text).ok())
        .unwrap_or_default()
}

impl Metadata {
    /// Whether the object stood for data once, whatever its status says.
    pub fn had_data(&self) -> bool {
        self.annotations.had_data.is_some() || self.labels.velero_restore.is_some()
    }

    /// Whether the data outlives a deletion of the object. One without either annotation is not guarded, because its controller may be too
    /// old to say that it means the data.
    pub fn guards_data(&self, was_ready: bool) -> bool {
        let awaits_mark = was_ready && self.annotations.requested_at.is_some();
        (self.annotations.had_data.is_some() || awaits_mark) && !self.gives_up_data()
    }

    /// Whether whoever deletes the object has said that the data is meant too.
    pub fn gives_up_data(&self) -> bool {
        self.annotations.destroy_data.as_deref() == Some(YES)
    }
}

impl Volume {
    /// Whether the object has lost its status. An imported volume gets that back from its import.
    pub fn is_restored(&self) -> bool {
        self.metadata.had_data() && !self.status.was_ready && !self.is_imported()
    }

    /// Whether the dataset, its copies and its key stay when the object is deleted.
    pub fn keeps_data(&self) -> bool {
        self.spec.deletion_policy == DeletionPolicy::Retain
            || self.metadata.guards_data(self.status.was_ready)
    }

    /// Notes that the arrival and the resyncs in a restored spec are over. A repeated resync would destroy copies.
    pub fn settle_restored_requests(&mut self) {
        self.status.arrival.number = self.spec.arrival.as_ref().map_or(0, |last| last.number);
        self.status.resyncs = self.spec.resyncs;
    }
}

impl Snapshot {
    /// Whether the ZFS snapshots stay when the object is deleted.
    pub fn keeps_data(&self) -> bool {
        self.metadata.guards_data(self.status.was_ready)
    }

    /// Whether the object has lost its status.
    pub fn is_restored(&self) -> bool {
        self.metadata.had_data() && !self.status.was_ready
    }
}
