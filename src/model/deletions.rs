//! The records of deletions that a storage host may have missed. Only such a record lets an agent remove what is left (rule 15). A missing
//! object is no evidence, because a retained volume and a restored store look the same.
//!
//! The controller writes a record before the object goes, to an annotation, which no agent may change. A record stays true for good, so
//! nobody has to confirm it. It only makes way for newer ones.

use serde::{Deserialize, Serialize};

use super::marks::entries_in;
use super::object::Metadata;
use super::volume::VolumeType;

/// What was deleted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Deleted {
    /// On a StorageNode: a volume that this host had begun to create.
    Withdrawn(Withdrawn),
    /// On a StorageNode: the volume with this UID, whose copy there may not know who has served it last.
    Volume(String),
    /// On a Volume: the snapshot with this GUID, or with this UID if it was never Ready. A copy of the volume may still have it.
    Snapshot(String),
}

/// A volume that was never Ready, and was placed again while its host was down.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Withdrawn {
    /// Its name, which its successor has too.
    pub handle: String,
    /// The UID of its Volume.
    pub uid: String,
    /// Whether it is a zvol or a filesystem.
    pub volume_type: VolumeType,
    /// Its pool or dataset.
    pub base: String,
    /// The GUID of its pool.
    pub pool_guid: String,
    /// Its `encryptionKeyRef`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
}

impl Deleted {
    /// How many bytes the records of an object may take. A Volume is read and written for each pod, so it has to stay small.
    fn room(&self) -> usize {
        match self {
            Self::Withdrawn(_) | Self::Volume(_) => 64 << 10,
            Self::Snapshot(_) => 4 << 10,
        }
    }
}

impl Metadata {
    /// The records that this object carries, oldest first.
    pub fn deletions(&self) -> Vec<Deleted> {
        entries_in(self.annotations.deletions.as_deref())
    }

    /// Adds a record. Returns false if the object has it already.
    pub fn add_deletion(&mut self, deleted: &Deleted) -> bool {
        let mut all = self.deletions();
        if all.contains(deleted) {
            return false;
        }
        all.push(deleted.clone());
        self.annotations.deletions = (0..all.len())
            .filter_map(|first| serde_json::to_string(&all[first..]).ok())
            .find(|text| text.len() <= deleted.room());
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_records_make_way() {
        let record = |number: u64| Deleted::Snapshot((u64::MAX - number).to_string());
        let mut metadata = Metadata::default();
        assert!((0..150).all(|number| metadata.add_deletion(&record(number))));
        assert!(!metadata.add_deletion(&record(50)));
        assert!(!metadata.deletions().contains(&record(0)));
    }
}
