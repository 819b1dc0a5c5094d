//! Keeps a user's snapshot until it has been sent, because a retention schedule deletes just the one with which a first copy begins.
//!
//! ZFS refuses even a deferred destroy during a send. So the transfer stops for the deletion, and then resumes. A hold ends with the agent.

use std::collections::BTreeMap;
use std::sync::Mutex;

use zvolt_kernel::zfs::Snapshot;

use super::route::Route;
use crate::agent::copies::{Copies, plan};
use crate::agent::host::copies::{CopyHost, HoldGuard, ZfsCalls as _};
use crate::agent::host::copy_record::label;
use crate::ops::Locked as _;
use crate::store::Store;

/// By the label of the copy.
#[derive(Default)]
pub(in crate::agent::copies) struct Holds(Mutex<BTreeMap<String, Hold>>);

#[derive(Clone)]
struct Hold {
    handle: String,
    snapshot: String,
    _guard: HoldGuard,
}

impl Holds {
    pub(in crate::agent::copies) fn is_empty(&self) -> bool {
        self.0.locked().is_empty()
    }

    /// The snapshot that is held for this copy.
    pub(super) fn of(&self, label: &str) -> Option<String> {
        Some(self.0.locked().get(label)?.snapshot.clone())
    }
}

fn tag(label: &str) -> String {
    format!("zvolt-send.{label}")
}

impl<S: Store, H: CopyHost> Copies<S, H> {
    /// A transfer also works without its hold, so this does not fail.
    pub(super) fn hold_for(&self, route: &Route, snapshot: &Snapshot) {
        if self.holds.of(&route.label).as_ref() != Some(&snapshot.name) {
            self.release_hold(&route.label);
        }
        if self.holds.of(&route.label).is_some() {
            return;
        }
        match self
            .zfs()
            .hold_temporarily(&snapshot.name, &tag(&route.label))
        {
            Ok(guard) => {
                let hold = Hold {
                    handle: route.subject.handle.clone(),
                    snapshot: snapshot.name.clone(),
                    _guard: guard,
                };
                self.holds.0.locked().insert(route.label.clone(), hold);
            }
            Err(error) => tracing::debug!(%error, snapshot.name, "it is sent without a hold"),
        }
    }

    pub(super) fn release_hold(&self, label: &str) {
        // The clone keeps the guard's end, which may wait for the pool, out of the lock.
        let Some(hold) = self.holds.0.locked().get(label).cloned() else {
            return;
        };
        match self.zfs().release(&hold.snapshot, &tag(label)) {
            Ok(()) => drop(self.holds.0.locked().remove(label)),
            Err(error) => tracing::debug!(%error, hold.snapshot, "it is released later"),
        }
    }

    /// Releases the snapshots whose transfers do not go on, and the deleted ones whose pools need the space. Blocks.
    pub(in crate::agent::copies) fn release_idle_holds(&self) {
        let all = self.holds.0.locked().clone();
        for (own, hold) in all {
            let is_wanted = self
                .volumes
                .locked()
                .get(&hold.handle)
                .is_some_and(|volume| {
                    !volume.is_deleting()
                        && plan::destinations(volume).any(|place| label(&hold.handle, place) == own)
                });
            if !is_wanted
                || !self.attempts.of(&hold.handle, &own).is_under_way()
                || self.is_burden(&hold.snapshot)
            {
                self.release_hold(&own);
            }
        }
    }
}
