//! Passes a change that somebody has made to a dataset on to its volume. If the agent has never read that Volume, the change waits for it.

use std::collections::{BTreeSet, HashMap};

use super::{AgentLoop, report_schedule};
use crate::agent::host::Host;
use crate::agent::host::dataset::pool_of;
use crate::agent::reconcile::Reconciler;
use crate::agent::volumes::plan::changes::wants_write_through;
use crate::model::names;
use crate::model::volume::Volume;
use crate::store::Store;

/// The volumes that have been unreadable since the agent's start. Each has the datasets of its name that were rolled back since then.
pub(super) type UnreadVolumes = HashMap<String, BTreeSet<String>>;

impl<S: Store, H: Host> AgentLoop<S, H> {
    pub(super) fn handle_sync_relaxed(&mut self, dataset: &str) {
        // The `sync` of a write-through zvol matters from its creation on. A new write-back zvol causes this event by itself.
        let matters = |agent: &Self, volume: &Volume| {
            wants_write_through(volume) || agent.may_be_in_use(volume)
        };
        // Even if the volume looks write-back: a running reconcile may have applied a newer spec.
        self.recheck(dataset, matters, |reconciler, volume| {
            reconciler.unchecked.request_check(&volume.metadata.name);
        });
    }

    pub(super) fn handle_rollback(&mut self, dataset: &str) {
        // Any dataset may be imported later, and the next agent must not end its new mounts.
        self.reconciler
            .progress
            .request_rise(Some(pool_of(dataset)));
        let name = names::handle_of_any_dataset(dataset);
        if self.recheck(dataset, Self::may_be_in_use, Reconciler::note_rolled_back) {
            self.report_within(report_schedule::SOON);
        } else if let Some(rolled_back) = self.unread_volumes.get_mut(&name) {
            rolled_back.insert(dataset.to_owned());
        }
    }

    /// Notes the changes that have waited for this volume. Call it before its first reconcile, which may admit other nodes.
    pub(super) fn note_waiting_changes(&mut self, volume: &Volume) {
        let Some(rolled_back) = self.unread_volumes.remove(&volume.metadata.name) else {
            return;
        };
        if self.owns(volume) && self.may_be_in_use(volume) {
            self.reconciler.note_sync_relaxed(volume);
            if rolled_back.contains(&volume.dataset()) {
                self.reconciler.note_rolled_back(volume);
            }
        }
        // The check of its pool may have waited for it.
        self.report_within(report_schedule::SOON);
    }

    /// Notes a change of a dataset, and reconciles its volume. Returns whether it has one for which the change `matters`.
    fn recheck(
        &mut self,
        dataset: &str,
        matters: fn(&Self, &Volume) -> bool,
        note: fn(&Reconciler<S, H>, &Volume),
    ) -> bool {
        self.report_within(report_schedule::PERIOD);
        let name = names::handle_of_any_dataset(dataset);
        if let Some(volume) = self.volumes.last_read(&name)
            && self.owns(volume)
            && matters(self, volume)
            && volume.dataset() == dataset
        {
            note(&self.reconciler, volume);
            self.volumes.reconcile(&name);
            return true;
        }
        false
    }

    fn owns(&self, volume: &Volume) -> bool {
        volume.spec.owner_node == self.reconciler.site.node
    }

    /// A volume that was last read as new can be in use already, because the reconcile that creates it can go on to admit a node.
    fn may_be_in_use(&self, volume: &Volume) -> bool {
        let sent = &self.reconciler.sent_admissions;
        volume.status.was_ready || sent.admits_anybody(&volume.metadata.name)
    }
}
