//! What a dataset records about being *set aside*: no volume has it any more, but it may not or cannot be destroyed yet. All such datasets
//! together are the trash. One property decides that, because ZFS writes properties also in a full pool and over a quota.

use serde::{Deserialize, Serialize};
use zvolt_kernel::zfs::SnapshotAndClones;

use super::dataset::{Dataset, volume_parents};
use crate::model::names;

/// The user property with the record, as JSON. Only the agent writes it, and it counts only if it is set locally.
pub(crate) const ASIDE: &str = "aside";
/// The user property with a [`Purge`]. A command sets it, so it is no part of the record, which the agent rewrites.
pub(crate) const PURGE: &str = "purge";

/// Why a dataset was set aside.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Cause {
    /// Its volume was deleted. It has that volume's newest data.
    Deleted,
    /// It is a copy that may have data which its volume lacks. A record that cannot be read counts as this.
    #[default]
    Diverged,
    /// It is a replica that cannot take increments any more. It stays until its successor is complete.
    Outdated,
    /// It is a copy that its volume does not need any more.
    Copy,
    /// Its newest data was given up, and only its snapshots matter.
    Snapshots,
}

impl Cause {
    /// Whether the dataset can come back as a volume.
    pub(crate) fn is_restorable(self) -> bool {
        matches!(self, Self::Deleted | Self::Diverged | Self::Outdated)
    }

    /// Whether it is only a copy, whose key is deleted from its volume's pool. Any other dataset takes its key along if it is the last user.
    pub(crate) fn is_copy(self) -> bool {
        matches!(self, Self::Copy | Self::Outdated)
    }
}

/// What a person has given up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purge {
    /// The dataset.
    Data,
    /// Also the snapshots that other programs have taken of it.
    ForeignSnapshots,
}

impl Purge {
    /// The value of the property. It has the record's time, so that a request which lost against a restore does not hit the next deletion.
    pub(crate) fn to_text(self, record: &Aside) -> String {
        match self {
            Self::Data => format!("data {}", record.since),
            Self::ForeignSnapshots => format!("foreign-snapshots {}", record.since),
        }
    }

    pub(crate) fn of(dataset: &Dataset, record: &Aside) -> Option<Self> {
        let text = dataset.property(PURGE)?;
        [Self::Data, Self::ForeignSnapshots]
            .into_iter()
            .find(|purge| purge.to_text(record) == text)
    }
}

/// The record of a dataset that is set aside.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Aside {
    /// Why.
    pub cause: Cause,
    /// The handle of the volume that it belonged to.
    pub handle: String,
    /// When, in RFC 3339. No decision depends on the time of day, because a clock can jump.
    pub since: String,
    /// How long it is still kept; `None` for no limit. The agent counts this down while it has the pool.
    pub seconds_left: Option<u64>,
    /// Snapshots of later transaction groups than this were not taken of a volume.
    pub served_until_txg: u64,
}

impl Aside {
    /// The record for the dataset `name`, which has these snapshots, and is to go as soon as it can.
    pub(crate) fn new(
        cause: Cause,
        name: &str,
        snapshots: &[SnapshotAndClones],
        now: &str,
    ) -> Self {
        let last = name.rsplit('/').next().unwrap_or_default();
        Self {
            cause,
            handle: last.split('.').next().unwrap_or_default().to_owned(),
            since: now.to_owned(),
            seconds_left: Some(0),
            served_until_txg: snapshots.last().map_or(0, |newest| newest.createtxg),
        }
    }

    /// The record for the dataset of a creation that was given up. A restored store can take a used volume for a new one, so it waits for
    /// a person.
    pub(crate) fn of_unfinished(name: &str, snapshots: &[SnapshotAndClones], now: &str) -> Self {
        Self {
            seconds_left: None,
            ..Self::new(Cause::Diverged, name, snapshots, now)
        }
    }

    /// The record of a dataset, if it is set aside.
    pub(crate) fn of(dataset: &Dataset) -> Option<Self> {
        dataset.property(ASIDE).map(Self::parse)
    }

    pub(crate) fn parse(text: &str) -> Self {
        serde_json::from_str(text).unwrap_or_else(|_| Self {
            served_until_txg: u64::MAX,
            ..Self::default()
        })
    }

    pub(crate) fn to_text(&self) -> String {
        // Serializing strings and numbers cannot fail.
        serde_json::to_string(self).unwrap_or_default()
    }
}

/// Whether a dataset is in the trash. It stays below its parent, so it can be among the volumes, the replicas or the deleted volumes.
pub(crate) fn is_set_aside(dataset: &Dataset) -> bool {
    dataset.property(ASIDE).is_some()
}

/// Whether one of zvolt's datasets has given up the name of its volume. No handle contains a dot.
pub(crate) fn is_renamed(name: &str) -> bool {
    name.rsplit('/')
        .next()
        .is_some_and(|last| last.contains('.'))
}

/// The name that leaves the handle to a new volume or copy. The parent stays, because ZFS then checks neither quotas nor encryption roots.
pub(crate) fn name_aside(name: &str, guid: u64) -> String {
    format!("{name}.{:08x}", guid & 0xffff_ffff)
}

/// The datasets of a base whose children can be in the trash.
pub(crate) fn trash_parents(base: &str) -> impl Iterator<Item = String> + use<> {
    volume_parents(base)
        .into_iter()
        .chain([names::replica_parent(base)])
}

/// Whether a dataset is a child of one of those.
pub(crate) fn can_be_in_trash(name: &str) -> bool {
    let parent = name.rsplit_once('/').map_or("", |(parent, _)| parent);
    trash_parents(names::base_of(name)).any(|own| own == parent)
}

/// Parses a text as a record ([`crate::fuzz`]).
#[cfg(debug_assertions)]
pub(crate) fn fuzz(text: &str) {
    let record = Aside::parse(text);
    assert_eq!(Aside::parse(&record.to_text()), record);
}
