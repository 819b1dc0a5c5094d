//! The volumes whose `sync` or write-cache record the next reconcile has to read (rule 14).
//!
//! A record may predate the agent's start or its pool's arrival. It is updated right away, so that no publish has to wait for that write.

use std::collections::HashMap;
use std::sync::Mutex;

use crate::ops::Locked as _;

/// How often a check of each volume was requested.
#[derive(Debug, Default)]
pub(crate) struct UncheckedVolumes(Mutex<HashMap<String, u64>>);

impl UncheckedVolumes {
    pub(crate) fn request_check(&self, name: &str) {
        *self.0.locked().entry(name.to_owned()).or_default() += 1;
    }

    /// `None` if the volume needs no check.
    pub(crate) fn requests(&self, name: &str) -> Option<u64> {
        self.0.locked().get(name).copied()
    }

    /// Ends a check that began after these `requests`. A later request stays, because the check may have read the dataset too early.
    pub(crate) fn note_checked(&self, name: &str, requests: u64) {
        let mut all = self.0.locked();
        if all.get(name) == Some(&requests) {
            all.remove(name);
        }
    }
}
