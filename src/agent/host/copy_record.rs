//! What a dataset records about being one of several copies of a volume. This record, and not the store, decides whether the dataset may be
//! served (rule 16). It is one property, so that it changes atomically.

use serde::{Deserialize, Serialize};

use super::aside::is_set_aside;
use super::dataset::Dataset;
use crate::model::names;
use crate::model::volume::copies::Place;

/// The user property with the record, as JSON. A volume that was never copied has none.
pub(crate) const COPY: &str = "copy";

/// Whether a copy is served, or why it is not.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// It is the volume.
    Served,
    /// It has nothing but what it has received.
    Replica,
    /// It was the volume, which has moved on with all its data.
    Released,
    /// It may have data that no other copy has. A record that cannot be read counts as this.
    #[default]
    Diverged,
}

/// The record of one copy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CopyRecord {
    /// Whether the copy is served.
    pub role: Role,
    /// The same in all copies of a volume, and different for another volume of the same name.
    pub lineage: String,
    /// Rises whenever another copy becomes the volume. If two copies say that they are served, the higher epoch is right.
    pub epoch: u64,
    /// Where the volume was served when this copy last heard of it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<Place>,
    /// A replica has everything that was written before this time, in milliseconds since the Unix epoch. It is not updated while the
    /// volume is idle.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub as_of: Option<i64>,
    /// The group whose volumes were all copied as of that time.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub group: String,
    /// The GUID of a snapshot that is being received, and the record of the key that the dataset needs once it has that snapshot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_key: Option<(u64, String)>,
}

impl CopyRecord {
    /// The record of a dataset, if it has one.
    pub(crate) fn of(dataset: &Dataset) -> Option<Self> {
        dataset.property(COPY).map(Self::parse)
    }

    pub(crate) fn parse(text: &str) -> Self {
        serde_json::from_str(text).unwrap_or_default()
    }

    pub(crate) fn to_text(&self) -> String {
        // Serializing strings and numbers cannot fail.
        serde_json::to_string(self).unwrap_or_default()
    }
}

/// Whether a dataset in the place of a volume may be served, snapshotted and cloned.
pub(crate) fn is_served(dataset: &Dataset) -> bool {
    !is_set_aside(dataset)
        && CopyRecord::of(dataset).is_none_or(|record| record.role == Role::Served)
}

/// The name, after the `@`, of the snapshot that is taken at this moment to be sent. A received snapshot has no properties at first, so
/// its name says all. `label` tells volumes and destinations apart.
pub(crate) fn snapshot_name(moment: i64, label: &str) -> String {
    format!("copy.{moment}.{label}")
}

/// The moment and the label in the full name of such a snapshot; `None` for any other snapshot.
pub(crate) fn parse_snapshot(path: &str) -> Option<(i64, &str)> {
    let (moment, label) = names::split_snapshot(path)
        .1
        .strip_prefix("copy.")?
        .split_once('.')?;
    let is_label = label.len() == 16 && label.bytes().all(|b| b.is_ascii_hexdigit());
    moment.parse().ok().zip(is_label.then_some(label))
}

/// The label of the snapshots and bookmarks that are kept for the copy of a volume in this place.
pub(crate) fn label(handle: &str, place: &Place) -> String {
    let tag = names::tag(&format!("{handle} {} {}", place.base, place.node));
    format!("{:016x}", u64::from_be_bytes(tag))
}
