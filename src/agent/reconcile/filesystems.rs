//! What the agent has learned about the filesystems of its volumes. It is only a cache: without an entry, the agent looks at the zvol.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Instant;

use crate::model::volume::Volume;
use crate::ops::Locked as _;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Known {
    /// It needs no check.
    Sound,
    /// It may have been mounted since the last look.
    Used,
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

    pub(crate) fn forget(&self, name: &str) {
        self.0.locked().remove(name);
    }
}
