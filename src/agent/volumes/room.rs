//! What a volume's reconcile does about space: it holds the limit on overcommitment, and makes room for a mount in a full pool.

use super::check;
use super::plan::Plan;
use super::plan::observed::ObservedVolume;
use super::status;
use crate::agent::host::checks::CHECKED;
use crate::agent::host::failure::Failure;
use crate::agent::host::zfs::DatasetAct;
use crate::agent::host::{Host, reserve};
use crate::agent::reconcile::error::ReconcileError;
use crate::agent::reconcile::filesystems::Known;
use crate::agent::reconcile::pass::Pass;
use crate::agent::reconcile::steps::{VolumeAct, VolumeStep};
use crate::agent::reconcile::{Reconciler, operation};
use crate::model::forgotten::Forgettable as _;
use crate::model::placement::{Claim, Commitment};
use crate::model::volume::{Volume, reason};
use crate::ops::Locked as _;
use crate::store::{Objects as _, Store};

impl<S: Store, H: Host> Reconciler<S, H> {
    /// The bytes to which the sizes of a pool's volumes may add up; `None` if there is no limit.
    pub(crate) fn commit_limit(&self, pool: &str) -> Result<Option<u64>, Failure> {
        let limit = |percent: u32| {
            let size = reserve::pool_size(&self.host, pool)?;
            Ok(size.saturating_mul(percent.into()) / 100)
        };
        self.site.overcommit_limit.map(limit).transpose()
    }

    /// Refuses a plan that creates or expands a volume beyond the limit of its pool.
    ///
    /// All other volumes count with the size that they ask for, fresh from the store. So of two requests that race, the later one sees
    /// both, whichever controllers have written them.
    pub(super) fn check_commitment(
        &self,
        volume: &Volume,
        seen: &ObservedVolume,
        operation: &str,
        steps: &[VolumeStep],
    ) -> Result<(), ReconcileError> {
        let dataset = seen.storage.as_ref().and_then(|it| it.dataset.as_ref());
        // Admissions come in a plan before that of the changes, and are never refused.
        let sets = |step: &VolumeStep| {
            matches!(
                step,
                VolumeStep::Act(VolumeAct::Dataset(DatasetAct::Set { .. }))
            )
        };
        let grows = match (operation, dataset) {
            (operation::CREATE, None) => true,
            (operation::MODIFY, Some(found)) => {
                steps.iter().any(sets)
                    && !status::is_current(volume)
                    && found.size() < Some(volume.spec.capacity)
            }
            _ => false,
        };
        if !grows {
            return Ok(());
        }
        let Some(limit) = self.commit_limit(&volume.spec.pool)? else {
            return Ok(());
        };
        let volumes = self.runtime.block_on(self.store.volumes().list())?.objects;
        let claims = Vec::from_iter(volumes.iter().map(|other| {
            let mut claim = Claim::of(other);
            // A refused expansion is tried again until it is taken back.
            if other.status.was_ready && !other.is_forgotten() {
                claim.bytes = claim.bytes.max(other.spec.capacity);
            }
            claim
        }));
        let checked = Commitment::check(volume, volume.spec.capacity, limit, claims);
        let refusal = |error| Failure::permanent(reason::NO_SPACE, format!("{error}"));
        checked.map_err(refusal).map_err(|failure| match dataset {
            Some(_) => ReconcileError::Refused(failure),
            None => ReconcileError::Failure(failure),
        })
    }

    /// The bytes that were free for a volume at the last report.
    fn reported_room(&self, volume: &Volume) -> Option<u64> {
        let report = self.last_report.locked();
        let mut pools = report.as_ref()?.status.pools.iter();
        let pool = pools.find(|pool| pool.name == volume.spec.pool && pool.is_usable())?;
        Some(pool.space_below(volume.spec.base()).0)
    }
}

impl<S: Store, H: Host> Pass<'_, S, H> {
    /// Lends the working reserve to an ext4 or XFS that a node is about to mount in a full pool, because even deleting a file writes to
    /// the journal. It asks ZFS nothing unless there is a sign that space is short.
    pub(super) fn make_room_to_mount(
        &mut self,
        volume: &Volume,
        seen: &ObservedVolume,
        next: &Plan,
    ) {
        let reconciler = self.reconciler;
        let mapped = &volume.status.mapped_initiators;
        if mapped.is_empty() {
            self.effects.has_changed_space |= reconciler.reserve.end_mount(&volume.dataset());
        }
        if volume.filesystem_on_zvol().is_none()
            || mapped
                .iter()
                .all(|node| volume.is_published(&node.initiator_id))
            || matches!(next, Plan::Run(operation::FENCE, _))
        {
            return;
        }
        let mut needed = check::room_for(volume.spec.capacity);
        let dataset = seen.storage.as_ref().and_then(|it| it.dataset.as_ref());
        let free = dataset.map(|found| found.space.unreserved());
        let free = free.or_else(|| reconciler.reported_room(volume));
        let checked = volume.condition(CHECKED);
        if free.is_none_or(|free| free >= needed)
            && checked.is_none_or(|it| it.reason != reason::NO_SPACE)
        {
            return;
        }
        let dataset = volume.dataset();
        let mut lend = || {
            let known = reconciler.filesystems.get(volume);
            let has_failed = matches!(known, Some(Known::WritesFailed(..)));
            if has_failed && let Some(found) = reconciler.host.dataset(&dataset)? {
                needed = needed.max(found.space.unreserved().saturating_mul(3) / 2);
            }
            let is_lent = reconciler
                .reserve
                .lend_to_mount(&reconciler.host, &dataset, needed)?;
            if is_lent && has_failed {
                reconciler.filesystems.set(volume, Known::Used);
            }
            Ok::<_, Failure>(is_lent)
        };
        match lend() {
            Ok(false) => {}
            Ok(true) => {
                tracing::warn!(
                    dataset,
                    "its pool or quota is full, so it gets the working reserve for half an hour: delete files, and trim"
                );
                self.effects.has_changed_space = true;
            }
            Err(error) => tracing::warn!(%error, dataset, "the working reserve cannot be lent"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::agent::tests::sim::SimHost;
    use crate::agent::tests::sim::agent::SimAgent;
    use crate::store::conformance::volume;

    const GIB: u64 = 1 << 30;

    #[test]
    fn the_agent_holds_the_limit_whatever_the_controllers_have_written() {
        let mut agent = SimAgent::on(SimHost::with_pool());
        agent
            .host
            .world
            .lock()
            .unwrap()
            .filesystems
            .insert("tank".into());
        Arc::get_mut(&mut agent.reconciler)
            .unwrap()
            .site
            .overcommit_limit = Some(150);
        let ask = |name: &str, gib: u64| {
            if agent.store.volumes.find(name).is_none() {
                agent.store.volumes.put(volume(name));
            }
            agent.store.volumes.change(name, |volume| {
                volume.spec.capacity = gib * GIB;
                volume.metadata.generation += 1;
            });
        };
        let answer = |name: &str| {
            let volume = agent.reconcile::<Volume>(name).object.unwrap();
            volume.status.actual_capacity.map(|bytes| bytes / GIB)
        };
        ask("a", 80);
        ask("b", 80);
        assert_eq!([answer("a"), answer("b")], [None, Some(80)]);
        ask("b", 151);
        assert_eq!(answer("b"), Some(80));
        let refused = agent.store.volumes.find("b").unwrap();
        assert!(
            refused
                .refusal()
                .unwrap()
                .message
                .contains("--overcommit-limit")
        );
        ask("b", 150);
        assert_eq!(answer("b"), Some(150));
    }

    #[test]
    fn a_forgotten_volume_does_not_count_in_a_new_pool_of_the_same_name() {
        let mut lost = volume("lost");
        lost.status.was_ready = true;
        lost.status.pool_guid = Some("9".into());
        lost.metadata.annotations.forgotten = Some("9/0".into());
        Commitment::check(&volume("new"), GIB, GIB, vec![Claim::of(&lost)]).unwrap();
    }
}
