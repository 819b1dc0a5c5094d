//! What the attempts to update each copy have met since its last success. A restart forgets it, which costs a few more attempts.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::ops::{Locked as _, clock};

/// For so long after its last byte, a transfer counts as under way. That covers the turn of another job, and a reboot of the receiver.
const LONGEST_BREAK: Duration = Duration::from_secs(300);

/// By the volume's handle and the copy's label.
#[derive(Default)]
pub(in crate::agent::copies) struct Attempts(Mutex<BTreeMap<String, BTreeMap<String, Tally>>>);

#[derive(Default, Clone, Copy)]
pub(super) struct Tally {
    /// When a snapshot was last taken for the copy, or a byte was sent.
    pub advanced_at: Option<Instant>,
    pub failed_at: Option<Instant>,
    pub read_errors: u32,
    /// How many snapshots were destroyed in mid-transfer, because the volume's pool ran short.
    pub restarts: u32,
    /// The free bytes with which the next attempt has a chance.
    pub wanted_free: u64,
    /// Whether this agent has seen for itself that the copy has diverged.
    pub has_diverged: bool,
    pub has_warned_of_key: bool,
}

impl Tally {
    pub(super) fn is_under_way(&self) -> bool {
        self.advanced_at
            .is_some_and(|at| clock::since(at) < LONGEST_BREAK)
    }
}

impl Attempts {
    pub(super) fn of(&self, handle: &str, label: &str) -> Tally {
        let all = self.0.locked();
        all.get(handle)
            .and_then(|copies| copies.get(label))
            .copied()
            .unwrap_or_default()
    }

    pub(super) fn note<T>(
        &self,
        handle: &str,
        label: &str,
        change: impl FnOnce(&mut Tally) -> T,
    ) -> T {
        let mut all = self.0.locked();
        change(
            all.entry(handle.to_owned())
                .or_default()
                .entry(label.to_owned())
                .or_default(),
        )
    }

    pub(in crate::agent::copies) fn forget(&self, handle: &str) {
        self.0.locked().remove(handle);
    }
}
