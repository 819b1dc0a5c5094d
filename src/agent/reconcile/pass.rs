//! The reconcile of one object: observe, plan and run the steps, until nothing is left to do. Blocking.

use std::slice;
use std::sync::Arc;
use std::time::Instant;

use super::error::ReconcileError;
use super::object::Reconciled;
use super::running_operation::RunningOperation;
use super::steps::{Finalize, Step, VolumeAct, Work};
use super::{DEADLINE, Effects, Outcome, Reconciler, Scope};
use crate::agent::host::Host;
use crate::agent::host::aside::is_renamed;
use crate::agent::host::failure::Failure;
use crate::agent::host::locks::PoolLock;
use crate::agent::host::snapshots::SnapshotAct;
use crate::agent::host::zfs::DatasetAct;
use crate::agent::keys::acts::KeyAct;
use crate::model::names;
use crate::model::object::Object;
use crate::model::volume::reason;
use crate::ops;
use crate::ops::clock;
use crate::store::{Objects, Store, time};
use crate::zvols::Opened;

/// The most plans that one reconcile carries out. The rest is left to the next reconcile, so that other objects get their turn.
const MAX_PLANS: usize = 32;

/// The state of one running reconcile.
pub(crate) struct Pass<'a, S, H> {
    pub(crate) reconciler: &'a Reconciler<S, H>,
    pub(crate) operation: RunningOperation,
    pub(crate) deadline: Instant,
    /// The lock of the object's pool. It is taken when it is first needed, and kept to the end.
    pool_lock: Option<PoolLock>,
    /// The lock of the object, if it is a volume.
    pub(crate) volume_lock: Option<PoolLock>,
    /// Zvols of deleted volumes that may no longer be needed after this pass.
    pub(crate) to_collect: Vec<String>,
    /// Keeps the zvol of a volume open while it is formatted or a node is admitted to it: a first open and a last close are slow.
    pub(crate) held_zvol: Option<Opened>,
    /// Whether a plan has put work off, so that the object is tried again although nothing has failed.
    pub(crate) needs_retry: bool,
    pub(crate) effects: Effects,
    /// The resource versions that were read or written, oldest first.
    pub(crate) versions: Vec<String>,
}

impl<'a, S: Store, H: Host> Pass<'a, S, H> {
    pub(crate) fn start(reconciler: &'a Reconciler<S, H>, object: &str) -> Self {
        Self {
            reconciler,
            operation: RunningOperation::start(object),
            deadline: clock::now() + DEADLINE,
            pool_lock: None,
            volume_lock: None,
            to_collect: Vec::new(),
            held_zvol: None,
            needs_retry: false,
            effects: Effects::default(),
            versions: Vec::new(),
        }
    }

    /// Locks the pool for the rest of this pass, waiting for it if necessary.
    pub(crate) fn lock_pool(&mut self, pool: &str) -> Result<(), Failure> {
        if self.pool_lock.is_none() {
            let (locks, deadline) = (&self.reconciler.pool_locks, self.deadline);
            let timeline = &mut self.operation.timeline;
            self.pool_lock = Some(timeline.step("pool.turn", || locks.lock(pool, deadline))?);
        }
        Ok(())
    }

    pub(crate) fn has_pool_lock(&self) -> bool {
        self.pool_lock.is_some()
    }

    /// Plans and runs until nothing is left to do. Returns whether to try again later. `object` has the newest state, even after an error.
    pub(super) fn converge<T: Reconciled>(
        &mut self,
        object: &mut Arc<T>,
        scope: Scope,
    ) -> Result<bool, ReconcileError> {
        // Skip the object while its pool's gate is closed. No retry is needed: all volumes are reconciled when the gate opens.
        let Some(_entered) = self.reconciler.pool_gates.enter(object.pool()) else {
            return Ok(false);
        };
        for _ in 0..MAX_PLANS {
            if object.owner_node() != self.reconciler.site.node {
                return Ok(false);
            }
            if scope == Scope::Fence && !object.needs_fence() {
                self.effects.is_cut_short = true;
                return Ok(true);
            }
            match self.plan_and_run(object) {
                Ok(true) => return Ok(self.needs_retry),
                Ok(false) => {}
                Err(ReconcileError::Conflict) => *object = self.read(&object.metadata().name)?,
                Err(ReconcileError::Vanished) => return Err(ReconcileError::Vanished),
                Err(error) => match self.record_failure(object, &error) {
                    Ok(written) => {
                        let is_needed = written.was_ready() || Object::is_deleting(&*written);
                        *object = written;
                        return Ok(error.is_transient() || is_needed);
                    }
                    Err(ReconcileError::Conflict) => {
                        *object = self.read(&object.metadata().name)?;
                    }
                    Err(error) => return Err(error),
                },
            }
        }
        Ok(true)
    }

    /// Carries out one plan. Returns whether there was nothing left to do.
    fn plan_and_run<T: Reconciled>(&mut self, object: &mut Arc<T>) -> Result<bool, ReconcileError> {
        let journal = &self.reconciler.journal;
        // Close the zvol, because the next plan may have to destroy it.
        self.held_zvol = None;
        match object.plan(self)? {
            None => return Ok(true),
            Some(Work::Run(operation, steps)) => {
                self.operation.switch_to(operation, journal);
                match self.run(object, &steps) {
                    Err(ReconcileError::Failure(failure)) if T::is_modification(operation) => {
                        return Err(ReconcileError::Refused(failure));
                    }
                    ran => ran?,
                }
            }
            Some(Work::Finish(operation, acts)) => {
                self.operation.switch_to(operation, journal);
                let steps: Vec<_> = acts.into_iter().map(Step::Act).collect();
                self.run(object, &steps)?;
                T::before_finalize(self);
                self.finalize(object)?;
                if let Some(event) = object.kept_data() {
                    // The Event may be lost with its namespace.
                    tracing::warn!(object = event.subject.name, "{}", event.note);
                    self.reconciler.store.publish_event(event);
                }
                if object.metadata().finalizers.is_empty() {
                    return Err(ReconcileError::Vanished);
                }
            }
        }
        Ok(false)
    }

    /// Gives the reconcile its whole time again. Call it after work that can take all of that time, so that its result
    /// is still recorded. The work might otherwise be repeated for ever.
    pub(crate) fn renew_deadline(&mut self) {
        self.deadline = clock::now() + DEADLINE;
    }

    /// Observes by a listing of datasets or snapshots. That may take minutes, so its time does not count towards the deadline.
    pub(crate) fn list<T>(
        &mut self,
        list: impl FnOnce() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let begin = clock::now();
        let found = self.operation.timeline.step("zfs.observe", list);
        self.deadline += clock::now() - begin;
        found
    }

    /// Runs the steps in order. Updates `object` after each write, so it is current even if a later step fails.
    fn run<T: Reconciled>(
        &mut self,
        object: &mut Arc<T>,
        steps: &[Step<T::Status, T::Act>],
    ) -> Result<(), ReconcileError> {
        steps
            .iter()
            .try_for_each(|step| self.run_step(object, step))
    }

    fn run_step<T: Reconciled>(
        &mut self,
        object: &mut Arc<T>,
        step: &Step<T::Status, T::Act>,
    ) -> Result<(), ReconcileError> {
        let mut can_take_long = false;
        let (reconciler, deadline) = (self.reconciler, self.deadline);
        let (effects, to_collect) = (&mut self.effects, &mut self.to_collect);
        let (versions, held_zvol) = (&mut self.versions, &mut self.held_zvol);
        let run = |step: &Step<T::Status, T::Act>| match step {
            Step::Act(act) => {
                let act: VolumeAct = act.clone().into();
                // Keep the zvol open until its format is recorded. The last close of a written zvol waits for transaction groups.
                // Recording the format syncs the pool anyway, so a close after that has nothing left to write.
                if let VolumeAct::Dataset(DatasetAct::Format { dataset, .. }) = &act {
                    *held_zvol = reconciler.host.hold_zvol(dataset);
                }
                can_take_long = matches!(
                    act,
                    VolumeAct::Dataset(DatasetAct::Format { .. } | DatasetAct::CheckEnd { .. })
                        | VolumeAct::Key(KeyAct::Change { .. })
                );
                object.before_act(&act, reconciler, deadline)?;
                reconciler.act(&act, deadline, effects)?;
                object.note_done(&act, &reconciler.host);
                if let VolumeAct::Snapshot(SnapshotAct::Destroy { snapshot, .. }) = &act {
                    let (dataset, _) = names::split_snapshot(snapshot);
                    to_collect.extend(is_renamed(dataset).then(|| dataset.to_owned()));
                }
                Ok(())
            }
            Step::Status(status) => {
                let mut wanted = T::clone(object);
                wanted.status_mut().clone_from(status);
                wanted.note_sent(reconciler);
                let write = T::objects(&*reconciler.store).update_status(wanted);
                let written = reconciler.runtime.block_on(write)?;
                written.note_stored(object, reconciler);
                reconciler.send_events(&**object, &written);
                replace(object, written, versions);
                Ok::<_, ReconcileError>(())
            }
        };
        let timeline = &mut self.operation.timeline;
        ops::run(timeline, deadline, slice::from_ref(step), run)?;
        if can_take_long {
            self.renew_deadline();
        }
        Ok(())
    }

    /// Removes the agent's finalizer from a deleted object.
    fn finalize<T: Reconciled>(&mut self, object: &mut Arc<T>) -> Result<(), ReconcileError> {
        let (reconciler, versions) = (self.reconciler, &mut self.versions);
        let timeline = &mut self.operation.timeline;
        let finalize = |_: &Finalize| {
            let mut wanted = T::clone(object);
            let finalizers = &mut wanted.metadata_mut().finalizers;
            finalizers.retain(|f| f != T::FINALIZER);
            let write = T::objects(&*reconciler.store).update_spec(wanted);
            replace(object, reconciler.runtime.block_on(write)?, versions);
            Ok::<_, ReconcileError>(())
        };
        Ok(ops::run(timeline, self.deadline, &[Finalize], finalize)?)
    }

    /// Writes a failure into the object's status, unless the status already shows it.
    fn record_failure<T: Reconciled>(
        &mut self,
        object: &Arc<T>,
        error: &ReconcileError,
    ) -> Result<Arc<T>, ReconcileError> {
        let (status, failure) = match error {
            ReconcileError::Refused(failure) => {
                (object.refused_status(failure, &time::now()), failure)
            }
            ReconcileError::Failure(failure) => {
                (object.failed_status(failure, &time::now()), failure)
            }
            ReconcileError::Conflict => return Err(ReconcileError::Conflict),
            ReconcileError::Vanished => return Err(ReconcileError::Vanished),
        };
        self.effects.lacks_key |= [reason::KEY_SOURCE, reason::KEY_REFUSED, reason::NODE_SECRET]
            .contains(&failure.reason);
        let reconciler = self.reconciler;
        let mut wanted = T::clone(object);
        *wanted.status_mut() = status;
        let mut recorded = Ok(object.clone());
        if wanted != **object {
            self.operation.name_if_unnamed(object.likely_operation());
            recorded = self.operation.timeline.step("store.status", || {
                let write = T::objects(&*reconciler.store).update_status(wanted);
                Ok(Arc::new(reconciler.runtime.block_on(write)?))
            });
            if let Ok(written) = &recorded {
                self.versions
                    .push(written.metadata().resource_version.clone());
                reconciler.send_events(&**object, &**written);
            }
        }
        if !matches!(recorded, Err(ReconcileError::Conflict)) {
            let error = format!("{}: {failure}", failure.reason);
            self.operation
                .finish_and_restart(Err(error), &reconciler.journal);
        }
        recorded
    }

    pub(super) fn read<T: Reconciled>(&mut self, name: &str) -> Result<Arc<T>, ReconcileError> {
        let get = T::objects(&*self.reconciler.store).get(name);
        let object = self.reconciler.runtime.block_on(get)?;
        let object = object.ok_or(ReconcileError::Vanished)?;
        self.versions
            .push(object.metadata().resource_version.clone());
        Ok(Arc::new(object))
    }

    /// Ends a reconcile after the store failed to read or write the object. Its state is now unknown, so the next reconcile reads it from
    /// the store.
    pub(super) fn finish_unread<T>(
        self,
        name: String,
        outdated: Option<Arc<T>>,
        error: &ReconcileError,
    ) -> Outcome<T> {
        tracing::warn!(object = name, %error, "the object could not be read or written, and is tried again");
        let journal = &self.reconciler.journal;
        self.operation.finish(Err(error.to_string()), journal);
        Outcome {
            name,
            object: None,
            outdated,
            versions: self.versions,
            retry: true,
            effects: self.effects,
        }
    }
}

/// Replaces `object` with the state that was just written, and records the new resource version.
fn replace<T: Object>(object: &mut Arc<T>, written: T, versions: &mut Vec<String>) {
    versions.push(written.metadata().resource_version.clone());
    *object = Arc::new(written);
}
