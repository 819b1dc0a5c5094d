//! Reads the zvols in use once after the agent's start, and after each gap in ZFS' events, because their `sync` may have changed.
//!
//! That is done while there is no other work, so that no fence, admission or held port waits behind it. The other zvols are read when
//! a node asks for them.

use std::collections::{HashMap, HashSet, VecDeque};

use super::AgentLoop;
use crate::agent::host::Host;
use crate::model::volume::Volume;
use crate::store::Store;

#[derive(Debug, Default)]
pub(super) struct Rechecks {
    /// The pools whose volumes were queued since the last gap.
    begun: HashSet<String>,
    /// The names of the volumes that were read anyway, when their exports were built.
    left_out: HashSet<String>,
    /// The names of the volumes, by pool.
    waiting: HashMap<String, VecDeque<String>>,
}

impl Rechecks {
    pub(super) fn note_gap(&mut self) {
        self.begun.clear();
        self.left_out.clear();
    }

    pub(super) fn leave_out(&mut self, volume: &Volume) {
        self.left_out.insert(volume.metadata.name.clone());
    }
}

impl<S: Store, H: Host> AgentLoop<S, H> {
    /// Queues the volumes of these pools, unless that was done since the last gap.
    pub(super) fn begin_rechecks(&mut self, pools: &[String]) {
        for pool in pools {
            if !self.rechecks.begun.insert(pool.clone()) {
                continue;
            }
            let may_have_changed = |volume: &&Volume| {
                volume.spec.owner_node == self.reconciler.site.node
                    && volume.spec.pool == *pool
                    && volume.is_zvol()
                    && !self.rechecks.left_out.contains(&volume.metadata.name)
            };
            // Those that still wait keep their place. Otherwise frequent gaps would never let the last ones have their turn.
            let waiting = self.rechecks.waiting.entry(pool.clone()).or_default();
            let queued: HashSet<String> = waiting.iter().cloned().collect();
            for volume in self.volumes.all_last_read().filter(may_have_changed) {
                let name = &volume.metadata.name;
                let is_in_use = !volume.status.published_initiators.is_empty()
                    || self.reconciler.sent_admissions.admits_anybody(name);
                if is_in_use {
                    self.reconciler.note_sync_relaxed(volume);
                    if !queued.contains(name) {
                        waiting.push_back(name.clone());
                    }
                } else {
                    self.reconciler.unchecked.request_check_at_next_use(name);
                }
            }
        }
    }

    /// Starts the next one in each pool, if no volume is being reconciled.
    pub(super) fn advance_rechecks(&mut self) {
        let waiting = &mut self.rechecks.waiting;
        // A volume that is gone starts nothing.
        while !waiting.is_empty() && self.volumes.is_idle() {
            for name in waiting.values_mut().filter_map(VecDeque::pop_front) {
                self.volumes.reconcile(&name);
            }
            waiting.retain(|_, names| !names.is_empty());
        }
    }
}
