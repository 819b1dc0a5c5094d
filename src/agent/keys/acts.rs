//! The acts on encryption keys that a plan can contain.

use zvolt_kernel::zfs::PoolState;

use super::notes;
use crate::model::encryption::KeyRef;
use crate::model::volume::Volume;
use crate::ops;

/// One act on a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyAct {
    /// Give the dataset's encryption root a new key.
    Change {
        /// Full dataset name.
        dataset: String,
        /// Its `encryptionKeyRef`.
        reference: String,
        /// The label with which the user requested the rotation. It is recorded on the dataset.
        label: String,
    },
    /// Write a note to the pool, saying that a dataset with this key is about to be destroyed.
    Note(OwnKey),
    /// Keep the key and its versions for so many seconds from now, for the backups of a deleted volume.
    Hold(OwnKey, u64),
    /// Remove the note that a failed deletion has left, because the volume is now to be retained.
    Retain {
        /// The volume's pool.
        pool: String,
        /// The uid of its Volume.
        owner: String,
    },
    /// Delete the key, unless anything else needs it.
    Shred(OwnKey, DatasetFate),
}

/// A key that zvolt created for one volume and its copies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnKey {
    pub(super) pool: String,
    /// The pool's GUID at the time when the dataset was observed.
    pub(super) pool_guid: u64,
    /// Its `encryptionKeyRef`.
    pub(super) reference: String,
    /// The name of its note.
    pub(super) note: String,
}

impl OwnKey {
    /// The key of a dataset; `None` if it is a shared key, which outlives its volumes. `owner` is the uid of the dataset's Volume, or any
    /// other text that is unique to the dataset.
    pub fn new(pool: &PoolState, reference: &str, owner: &str) -> Option<Self> {
        is_own(reference).then(|| Self {
            pool: pool.name.clone(),
            pool_guid: pool.guid,
            reference: reference.to_owned(),
            note: notes::unused_name(owner),
        })
    }
}

pub(crate) fn is_own(reference: &str) -> bool {
    KeyRef::parse(reference).is_some_and(KeyRef::is_per_volume)
}

/// What we know about the dataset of a deleted volume. This decides whether its key may be deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DatasetFate {
    /// The previous step destroyed the dataset.
    Destroyed,
    /// The previous step destroyed the dataset, but its encryption root was this other dataset, which zvolt did not create.
    ForeignRoot(String),
    /// The key was created for this volume, which was never Ready, so no data was written with it.
    NeverUsed,
    /// The dataset is missing. Only a note can prove that the agent destroyed it.
    Missing,
    /// Like `Missing`, but for a copy that was never Ready, and may never have had a dataset.
    NeverCopied,
}

impl KeyAct {
    /// The act that keeps the key of a retained volume; `None` if the volume has no key that could be deleted.
    pub fn retain(volume: &Volume) -> Option<Self> {
        let reference = volume.spec.encryption_key_ref.as_deref()?;
        is_own(reference).then(|| Self::Retain {
            pool: volume.spec.pool.clone(),
            owner: volume.metadata.uid.clone(),
        })
    }
}

impl ops::Step for KeyAct {
    fn name(&self) -> &'static str {
        match self {
            Self::Change { .. } => "zfs.change-key",
            Self::Note(_) => "key.note",
            Self::Hold(..) => "key.hold",
            Self::Retain { .. } => "key.retain",
            Self::Shred(..) => "key.shred",
        }
    }
}
