//! The interface to the keys of encrypted datasets.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use zvolt_kernel::zfs::{KeyUser, Properties};

use super::failure::Failure;
use super::locks::{PoolLock, PoolLocks};
use crate::model::encryption::KeyRef;
use crate::model::volume::reason;

/// The keys of the storage host's datasets. All calls block.
pub trait KeyHost {
    /// One lock for each key, by `encryptionKeyRef`.
    fn key_locks(&self) -> &PoolLocks;
    /// All datasets in the pool that refer to this key, including the ones that zvolt did not create.
    fn key_users(&self, pool: &str, reference: &str) -> Result<Vec<KeyUser>, Failure>;
    /// Whether the pool has a checkpoint. After a rewind to it, datasets would need the keys that they had at that time.
    fn has_checkpoint(&self, pool: &str) -> Result<bool, Failure>;
    /// The pool's key notes, by name. They record unfinished work on keys (see `agent::keys::notes`).
    fn key_notes(&self, pool: &str) -> Result<Properties, Failure>;
    /// Writes a note; `None` removes it, if it exists.
    fn write_key_note(&self, pool: &str, name: &str, text: Option<&str>) -> Result<(), Failure>;
    /// Gives the dataset's encryption root a new data key, and copies the new record to all datasets of that root. A retry with the same
    /// label need not change the key again. The caller must hold the key's lock.
    fn rotate_key(
        &self,
        dataset: &str,
        reference: &str,
        label: &str,
        deadline: Instant,
    ) -> Result<(), Failure>;
    /// Records the label with which the user requested the dataset's current key.
    fn label_key(&self, dataset: &str, label: &str) -> Result<(), Failure>;
    /// Destroys the versions of a key that are older than the one in this record, except for those that are `kept`.
    fn retire_key(
        &self,
        record: &str,
        kept: BTreeSet<u64>,
        deadline: Instant,
    ) -> Result<(), Failure>;
    /// Deletes a key at its source.
    fn shred_key(&self, reference: &str, deadline: Instant) -> Result<(), Failure>;
    /// Gives each dataset the record of the key that opens it, where a crash, a timeout or an older version of zvolt has left another.
    fn complete_key_records(&self, pool: &str) -> Result<(), Failure>;
    /// Loads the keys of these datasets. If one key fails, the others are still tried.
    fn load_keys(&self, datasets: Vec<String>, deadline: Instant) -> Result<(), Failure>;
}

/// The kind of source that a key comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SourceKind {
    File,
    OpenBao,
}

impl SourceKind {
    pub(crate) fn of(reference: &str) -> Self {
        match KeyRef::parse(reference) {
            Some(KeyRef::File(_)) => Self::File,
            _ => Self::OpenBao,
        }
    }
}

/// Locks a key. Hold this lock to rotate the key, destroy its versions, write its record, or promote one of its datasets. If you also need
/// the pool's lock, take the pool's lock first.
pub(crate) fn lock_key(
    host: &impl KeyHost,
    reference: &str,
    deadline: Instant,
) -> Result<PoolLock, Failure> {
    host.key_locks().lock(reference, deadline).map_err(|_| {
        let message = format!("the key {reference} is still being changed: it is tried again");
        Failure::transient(reason::BUSY, message)
    })
}

/// The time limit for key operations that get no deadline from a reconcile.
pub(crate) const KEY_WORK_LIMIT: Duration = Duration::from_secs(60);

/// The dataset that stores a pool's key notes. It has no children, so nothing inherits them.
pub(crate) fn notes_dataset(pool: &str) -> String {
    format!("{}/keys", crate::model::names::container(pool))
}
