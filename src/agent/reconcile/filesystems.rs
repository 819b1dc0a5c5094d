//! What the agent has learned about the filesystems of its volumes. It is only a cache: without an entry, the agent looks at the zvol.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Instant;

use crate::agent::host::failure::Failure;
use crate::model::names;
use crate::model::volume::{Volume, reason};
use crate::ops::Locked as _;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Known {
    /// It needs no check.
    Sound,
    /// It may have been mounted since the last look.
    Used,
    /// e2fsck is running.
    InRepair,
    /// The writes of a check failed at this time, although this many bytes were free before it.
    WritesFailed(Instant, u64),
}

/// The entries by volume, each with the dataset that it is about. A failover gives the volume another one.
#[derive(Debug, Default)]
pub(crate) struct KnownFilesystems(Mutex<HashMap<String, (String, Known)>>);

impl KnownFilesystems {
    pub(crate) fn get(&self, volume: &Volume) -> Option<Known> {
        let entries = self.0.locked();
        let (dataset, known) = entries.get(&volume.metadata.name)?;
        (*dataset == volume.dataset()).then_some(*known)
    }

    pub(crate) fn set(&self, volume: &Volume, known: Known) {
        let name = volume.metadata.name.clone();
        self.0.locked().insert(name, (volume.dataset(), known));
    }

    /// Refuses a snapshot while e2fsck runs. It would have half a repair, and keep the check from being undone.
    pub(crate) fn allow_snapshot(&self, snapshot: &str) -> Result<(), Failure> {
        let (dataset, _) = names::split_snapshot(snapshot);
        let handle = dataset.rsplit('/').next().unwrap_or_default();
        match self.0.locked().get(handle) {
            Some((_, Known::InRepair)) => Err(Failure::transient(
                reason::BUSY,
                format!(
                    "the filesystem of {dataset} is being checked: the snapshot follows after that"
                ),
            )),
            _ => Ok(()),
        }
    }

    pub(crate) fn forget(&self, name: &str) {
        self.0.locked().remove(name);
    }
}
