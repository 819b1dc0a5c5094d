//! The volumes whose `sync` or write-cache record the next reconcile has to read (rule 14).
//!
//! A record may predate the agent's start or its pool's arrival. It is updated right away, so that no publish has to wait for that write.

use std::collections::HashMap;
use std::sync::Mutex;

use crate::model::volume::Volume;
use crate::ops::Locked as _;

#[derive(Debug, Default)]
pub(crate) struct UncheckedVolumes(Mutex<HashMap<String, Requests>>);

#[derive(Debug, Default)]
struct Requests {
    count: u64,
    /// Whether the check is due even if no node asks for the volume.
    is_urgent: bool,
}

impl UncheckedVolumes {
    pub(crate) fn request_check(&self, name: &str) {
        self.request(name, true);
    }

    /// The check waits until a node asks for the volume. Otherwise a held port or a fence could wait for the reads of all unused volumes.
    pub(crate) fn request_check_at_next_use(&self, name: &str) {
        self.request(name, false);
    }

    fn request(&self, name: &str, is_urgent: bool) {
        let mut all = self.0.locked();
        let requests = all.entry(name.to_owned()).or_default();
        requests.count += 1;
        requests.is_urgent |= is_urgent;
    }

    /// How often a check was requested; `None` if none is due.
    pub(crate) fn requests(&self, volume: &Volume) -> Option<u64> {
        let all = self.0.locked();
        let requests = all.get(&volume.metadata.name)?;
        let is_wanted = !volume.status.mapped_initiators.is_empty();
        (requests.is_urgent || is_wanted).then_some(requests.count)
    }

    /// Ends a check that began after `count` requests. A later request stays, because the check may have read the dataset too early.
    pub(crate) fn note_checked(&self, name: &str, count: u64) {
        let mut all = self.0.locked();
        if all
            .get(name)
            .is_some_and(|requests| requests.count == count)
        {
            all.remove(name);
        }
    }
}
