//! Brings the fence of an unreachable node to disk before another node is admitted (rule 4).
//!
//! A node that sees its fence drops its pending writes. One that this host does not hear may keep them, and only the pool's record keeps a
//! restored store from letting them in. The fence cannot wait for that record, because the pool may hang. So the status carries the
//! entries through crashes and moves, until the next admission has waited for them. That takes no additional write to the store.
//! Such a node can stay away for any number of later admissions, so its entry is pinned.

use std::collections::BTreeSet;
use std::time::Duration;

use super::plan::ended;
use crate::agent::export::nvme::plan::is_for_readers;
use crate::agent::host::Host;
use crate::agent::host::continuity::FenceRecord;
use crate::agent::host::ended::pinned;
use crate::agent::host::failure::Failure;
use crate::agent::host::properties::ENDED_DIGITS;
use crate::agent::reconcile::Reconciler;
use crate::agent::reconcile::pass::Pass;
use crate::agent::reconcile::steps::{Step, VolumeStep};
use crate::model::names;
use crate::model::unheard_fences::{self, CONDITION};
use crate::model::volume::{Admission, Volume, VolumeStatus, reason};
use crate::ops::clock;
use crate::store::{Store, time};

/// How long one reconcile waits for the pool.
const WAIT_LIMIT: Duration = Duration::from_secs(10);
/// How many entries the status carries. The message of a condition has at most 32 KiB.
const MOST_CARRIED: usize = 2000;

/// The entries that the status carries, newest first.
fn carried(volume: &Volume) -> impl Iterator<Item = String> {
    unheard_fences::carried(volume)
        .filter(|word| word.len() == ENDED_DIGITS)
        .map(str::to_owned)
}

impl<S: Store, H: Host> Reconciler<S, H> {
    /// Records the admissions that a new status has ended. A node may never learn that its admission was replaced, so that is pinned too.
    pub(super) fn record_ended_by_status(&self, before: &Volume, after: &Volume) {
        // Where no driver can connect, every node seems unreachable. Only the controller then knows which one has not let go.
        let pins_carried = self.site.hears_drivers || before.condition(CONDITION).is_some();
        let carried = BTreeSet::from_iter(carried(after));
        let is_full = unheard_fences::carried(after).count() == MOST_CARRIED;
        for entry in ended::by_status(before, after) {
            let is_replaced =
                |a: &Admission| after.is_published(a.host()) && ended::entry(a) == entry;
            let is_unheard = pins_carried && (is_full || carried.contains(&entry));
            let pins = is_unheard || before.admissions().iter().any(is_replaced);
            let entry = if pins { pinned(&entry) } else { entry };
            self.host.record_ended(&after.dataset(), entry);
        }
    }

    /// Has the carried entries written. An earlier agent may have died before it could.
    pub(super) fn record_unheard_fences(&self, volume: &Volume) {
        let is_wanted = !volume.status.mapped_initiators.is_empty();
        // Where no driver can connect, every detached volume has the condition, and would be written at each start.
        let can_wait = !is_wanted && (!self.site.hears_drivers || volume.is_deleting());
        if can_wait || volume.condition(CONDITION).is_none() {
            return;
        }
        // A second write would delay the admission. But the pool may hang, so we ask it only if no fence can be due.
        let dataset = volume.dataset();
        let found = (is_wanted && volume.status.published_initiators.is_empty())
            .then(|| self.host.dataset(&dataset).ok()?)
            .flatten();
        for entry in carried(volume) {
            let entry = if self.site.hears_drivers {
                pinned(&entry)
            } else {
                entry
            };
            if !found.as_ref().is_some_and(|found| found.has_ended(&entry)) {
                self.host.record_ended(&dataset, entry);
            }
        }
    }

    /// Adds the admissions that `next` ends or replaces to its condition, if one of their nodes is unreachable or has not let go.
    fn carry_unheard_fences(&self, volume: &Volume, next: &mut VolumeStatus) {
        let mut ending = volume.admissions();
        ending.retain(|admission| {
            let host = admission.host();
            let replaces = |new: &Admission| {
                new.host() == host && ended::entry(new) != ended::entry(admission)
            };
            (next.published_initiators.iter().all(|other| other != host)
                || next.admissions.iter().any(replaces))
                && host != volume.local_host()
                && !matches!(admission, Admission::Namespace(a) if is_for_readers(a))
        });
        // Each node that is away takes a while to ask, and the record of the others costs nothing more.
        let has_condition = volume.condition(CONDITION).is_some();
        let is_missed = |a: &Admission| self.host.misses_node(names::node_of(a.host()));
        if !ending.iter().any(|a| has_condition || is_missed(a)) {
            return;
        }
        let entries = ending.iter().map(ended::entry).chain(carried(volume));
        let entries: Vec<String> = entries.take(MOST_CARRIED).collect();
        unheard_fences::carry(next, &entries, volume.metadata.generation, &time::now());
    }
}

impl<S: Store, H: Host> Pass<'_, S, H> {
    /// Keeps the condition current in the statuses that these steps write. If they admit a node, it first waits for the record.
    pub(super) fn track_unheard_fences(
        &mut self,
        volume: &Volume,
        steps: &mut [VolumeStep],
    ) -> Result<(), Failure> {
        for step in steps {
            let Step::Status(next) = step else {
                continue;
            };
            let admits = || {
                next.published_initiators
                    .iter()
                    .any(|host| !volume.is_published(host))
            };
            if volume.condition(CONDITION).is_some() && admits() {
                self.await_record(volume)?;
                next.conditions
                    .retain(|condition| condition.kind != CONDITION);
            }
            self.reconciler.carry_unheard_fences(volume, next);
        }
        Ok(())
    }

    fn await_record(&mut self, volume: &Volume) -> Result<(), Failure> {
        let deadline = self.deadline.min(clock::now() + WAIT_LIMIT);
        let (host, pool) = (&self.reconciler.host, &volume.spec.pool);
        let wait = || {
            let advice = match host.await_ended(&volume.dataset(), deadline) {
                FenceRecord::Written => return Ok(()),
                FenceRecord::Pending => "see",
                FenceRecord::Refused => "free some space if it is full, or see",
            };
            let message = format!(
                "pool {pool} has not yet recorded the fence of the volume's last node: {advice} zpool status {pool}"
            );
            Err(Failure::transient(reason::BUSY, message))
        };
        self.operation.timeline.step("fence.record", wait)
    }
}
