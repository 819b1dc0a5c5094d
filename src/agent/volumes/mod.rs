//! Reconciles Volume objects. [`plan`] decides what to do, and this module makes the observations that it asks for.

mod check;
mod collect;
mod conversion;
pub(crate) mod existing;
mod flushes;
mod observe;
pub(crate) mod plan;
mod promotion;
mod replays;
pub(crate) mod restore;
mod room;
mod sole_user;
pub(crate) mod startup_pools;
pub(crate) mod status;
mod trash;
mod unheard_fences;

use std::time::Instant;

use self::plan::{Plan, ended};
use crate::agent::host::Host;
use crate::agent::host::failure::Failure;
use crate::agent::reconcile::error::ReconcileError;
use crate::agent::reconcile::object::{Planned, Reconciled};
use crate::agent::reconcile::pass::Pass;
use crate::agent::reconcile::steps::{VolumeAct, Work};
use crate::agent::reconcile::{Reconciler, operation};
use crate::model::event::{self, Event};
use crate::model::forgotten::Forgettable as _;
use crate::model::volume::{FINALIZER, Volume, VolumeMode, VolumeStatus};
use crate::store::{Objects, Store};

/// The limit on planning rounds. Up to three rounds ask for another observation, the fourth returns the steps, and one is spare.
const MAX_OBSERVATIONS: usize = 5;

impl Reconciled for Volume {
    type Status = VolumeStatus;
    type Act = VolumeAct;
    const FINALIZER: &'static str = FINALIZER;

    fn objects<S: Store>(store: &S) -> &impl Objects<Self> {
        store.volumes()
    }

    fn owner_node(&self) -> &str {
        &self.spec.owner_node
    }

    fn pool(&self) -> &str {
        &self.spec.pool
    }

    fn status_mut(&mut self) -> &mut VolumeStatus {
        &mut self.status
    }

    fn was_ready(&self) -> bool {
        self.status.was_ready || self.is_restored()
    }

    fn needs_fence(&self) -> bool {
        let (mapped, local) = (&self.status.mapped_initiators, self.local_consumer());
        let leaves = |host: &String| mapped.iter().all(|m| m.initiator_id != *host);
        let mut published = self.status.published_initiators.iter();
        published.any(|host| leaves(host) && Some(host) != local.as_ref())
    }

    fn failed_status(&self, failure: &Failure, now: &str) -> VolumeStatus {
        status::failed(self, failure, now)
    }

    fn refused_status(&self, failure: &Failure, now: &str) -> VolumeStatus {
        status::refused(self, failure, now)
    }

    fn is_modification(operation: &str) -> bool {
        operation == operation::MODIFY
    }

    fn events(&self, before: &Self) -> Vec<Event> {
        event::of_volume(before, self)
    }

    fn kept_data(&self) -> Option<Event> {
        event::kept_data::of_volume(self)
    }

    fn note_sent<S: Store, H: Host>(&self, reconciler: &Reconciler<S, H>) {
        reconciler.sent_admissions.note(self);
    }

    fn note_stored<S: Store, H: Host>(&self, before: &Self, reconciler: &Reconciler<S, H>) {
        reconciler.record_ended_by_status(before, self);
        reconciler.note_sole_user(self);
    }

    fn before_act<S: Store, H: Host>(
        &self,
        act: &VolumeAct,
        reconciler: &Reconciler<S, H>,
        deadline: Instant,
    ) -> Result<(), ReconcileError> {
        match reconciler.serves_failed_replay(self, act, deadline)? {
            // The plan is outdated, as after another's write.
            true => Err(ReconcileError::Conflict),
            false => Ok(()),
        }
    }

    fn note_done(&self, act: &VolumeAct, host: &impl Host) {
        if let Some(entry) = ended::by_act(act) {
            host.record_ended(&self.dataset(), entry);
        }
    }

    fn note_forgotten<S: Store, H: Host>(name: &str, reconciler: &Reconciler<S, H>) {
        reconciler.filesystems.forget(name);
        reconciler.sent_admissions.forget(name);
        reconciler.stale_mounts.forget(name);
        reconciler.new_volumes.forget(name);
        if let Some(access) = &reconciler.access {
            access.forget_volume(name);
            access.note_attached(name, None);
        }
    }

    fn before_finalize<S: Store, H: Host>(pass: &mut Pass<'_, S, H>) {
        pass.collect();
    }

    fn likely_operation(&self) -> &'static str {
        plan::likely_operation(self)
    }

    fn plan<S: Store, H: Host>(
        &self,
        pass: &mut Pass<'_, S, H>,
    ) -> Result<Planned<Self>, ReconcileError> {
        if self.is_forgotten() {
            return Ok(None);
        }
        let reconciler = pass.reconciler;
        if self.status.was_ready {
            reconciler.new_volumes.forget(&self.metadata.name);
        }
        reconciler.note_volume_io(self);
        reconciler.note_attached(self);
        // `agent::copies` has the volume meanwhile.
        if self.is_changing_pools() {
            return Ok(None);
        }
        if pass.volume_lock.is_none() {
            pass.volume_lock = Some(reconciler.lock_volume(&self.metadata.name, pass.deadline)?);
        }
        reconciler.note_sole_user(self);
        reconciler.record_unheard_fences(self);
        reconciler.drop_spoiled_admissions(self);
        let check_requests = reconciler.unchecked.requests(self);
        let mut seen = reconciler.observe_export(self, &mut pass.operation.timeline)?;
        for round in 0..MAX_OBSERVATIONS {
            let next = plan::plan(self, &seen, &reconciler.site)?;
            pass.make_room_to_mount(self, &seen, &next);
            if round == 0
                && let Some(work) = pass.follow_conversion(self, &next)?
            {
                return Ok(Some(work));
            }
            if round == 0
                && let Some(work) = pass.check_filesystem(self, &seen, &next)?
            {
                return Ok(Some(work));
            }
            // A change that is refused again and again must not hold up the first mount.
            if matches!(next, Plan::Refuse(_) | Plan::Run(operation::MODIFY, _))
                && let Some(work) = pass.answer_probe(self)?
            {
                return Ok(Some(work));
            }
            match next {
                Plan::Nothing => {
                    if let Some(requests) = check_requests {
                        let name = &self.metadata.name;
                        reconciler.unchecked.note_checked(name, requests);
                    }
                    return Ok(pass.answer_probe(self)?);
                }
                Plan::Run(operation, mut steps) => {
                    if let Some(storage) = seen
                        .storage
                        .as_ref()
                        .filter(|_| operation == operation::CREATE)
                    {
                        reconciler.begin_creation(self, storage)?;
                    }
                    reconciler.check_commitment(self, &seen, operation, &steps)?;
                    pass.track_unheard_fences(self, &mut steps)?;
                    let allowed = pass
                        .restore_flushes_before(steps, self, &seen)
                        .map_err(ReconcileError::Refused)?;
                    return Ok(allowed.map(|steps| Work::Run(operation, steps)));
                }
                Plan::Finish(acts) => {
                    return Ok(Some(Work::Finish(operation::DELETE, acts)));
                }
                Plan::Refuse(failure) => {
                    pass.operation
                        .switch_to(operation::MODIFY, &reconciler.journal);
                    return Err(ReconcileError::Refused(failure));
                }
                Plan::ObserveStorage => {
                    let timeline = &mut pass.operation.timeline;
                    seen = reconciler.observe_for_admission(self, seen, timeline)?;
                    if let Some(work) = pass.promote(self, &seen)? {
                        return Ok(Some(work));
                    }
                    if pass.take_from_trash(self, &seen)? {
                        return Ok(Some(Work::Run(operation::CONVERGE, Vec::new())));
                    }
                    // Open the zvol only after observing its pool: if that pool hangs, the first open of a zvol blocks all pools. Skip raw
                    // volumes, because the check that nobody on this host uses the zvol would find the agent itself.
                    if !seen.export.pending.is_empty()
                        && self.spec.volume_mode == VolumeMode::Filesystem
                    {
                        let open = || Ok::<_, Failure>(reconciler.host.hold_zvol(&self.dataset()));
                        pass.held_zvol = pass.operation.timeline.step("zvol.open", open)?;
                    }
                }
                Plan::AllocateNamespaceIds(count) => {
                    let pool = seen.storage.as_ref().and_then(|s| s.pool.as_ref());
                    let pool = pool.ok_or_else(|| Failure::kernel("the plan has no pool"))?;
                    let allocate = |_| reconciler.host.allocate_namespace_id(&pool.name, pool.guid);
                    seen.new_namespace_ids = (0..count).map(allocate).collect::<Result<_, _>>()?;
                }
                Plan::ObserveSource => seen.source = Some(pass.observe_source(self, &seen)?),
                Plan::ObserveSnapshots => {
                    seen = pass.observe_snapshots(self, seen)?;
                }
            }
        }
        Err(Failure::kernel("the plan asks for the same observations again").into())
    }
}
