//! The reconcile of one object: observe, plan and run the steps, until nothing is left to do. Blocking.

use std::fmt;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use tokio::runtime::Handle;

use super::export::nvme::Namespaces;
use super::observe::{Class, Failure, Host};
use super::plan::Site;
use super::pool_locks::{PoolLock, PoolLocks};
use super::pools::{Claims, PoolGates};
use super::report::LastReport;
use super::running_operation::RunningOperation;
use super::snapshot_moves::SnapshotMoves;
use super::steps::{Finalize, SnapshotAct, Step, VolumeAct, Work, ZvolAct};
use super::write_caches::UncheckedRecords;
use super::zvols::Opened;
use crate::model::event::Event;
use crate::model::names;
use crate::model::object::Object;
use crate::model::volume::reason;
use crate::ops::{self, Journal, RunError, Step as _};
use crate::store::{self, Objects, Store, time};

/// How many plans one reconcile carries out. The rest is left to the next one, so that others have their turn.
const MAX_PLANS: usize = 32;
/// The time that one reconcile has. The rest is left to the next one.
pub(super) const DEADLINE: Duration = Duration::from_secs(60);

/// The state that a reconcile starts from.
#[derive(Debug, Clone)]
pub(super) enum StartFrom<T> {
    /// This state, which is the newest that the agent knows.
    Known(Arc<T>),
    /// The state in the store, since what the watch has delivered may be older than the agent's own last write.
    Read,
}

/// The result of a reconcile.
#[derive(Debug)]
pub(super) struct Outcome<T> {
    /// The object's name.
    pub(super) name: String,
    /// The object's newest state; `None` when it is gone, or could not be read.
    pub(super) object: Option<Arc<T>>,
    /// The resource versions that were read or written, oldest first. The watch will deliver them, too.
    pub(super) versions: Vec<String>,
    /// Whether to try again later without a new event.
    pub(super) retry: bool,
    pub(super) effects: Effects,
}

/// What a reconcile has changed for other objects.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Effects {
    /// The datasets from which snapshots were moved.
    pub(super) moved_from: Vec<String>,
    /// Whether the space of a pool may have changed.
    pub(super) has_changed_space: bool,
    /// Whether a source of keys does not answer, or refuses.
    pub(super) lacks_key: bool,
}

/// Why a reconcile could not carry out its plan.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReconcileError {
    #[error(transparent)]
    Failure(#[from] Failure),
    #[error("a change was refused: {0}")]
    Refused(Failure),
    #[error("somebody else wrote the object first")]
    Conflict,
    #[error("the object has vanished")]
    Vanished,
}

impl ReconcileError {
    /// Whether the next try may succeed although nobody has changed anything.
    fn is_transient(&self) -> bool {
        !matches!(self, Self::Failure(failure) if failure.class == Class::Permanent)
    }
}

impl From<store::Error> for ReconcileError {
    fn from(error: store::Error) -> Self {
        match error {
            store::Error::Conflict(..) => Self::Conflict,
            store::Error::NotFound(..) => Self::Vanished,
            error => Self::Failure(Failure::kernel(format!("the store: {error}"))),
        }
    }
}

impl<E: fmt::Display + Into<ReconcileError>> From<RunError<E>> for ReconcileError {
    fn from(stopped: RunError<E>) -> Self {
        match stopped {
            RunError::Failed { error, .. } => error.into(),
            RunError::Deadline { .. } => Failure::kernel(stopped).into(),
        }
    }
}

/// What to do for an object; `None` when nothing is left to do.
pub(super) type Planned<T> = Option<Work<<T as Reconciled>::Status, <T as Reconciled>::Act>>;

/// A kind of object that the agent reconciles.
pub(super) trait Reconciled: Object {
    type Status: Clone + PartialEq + fmt::Debug;
    /// What its plans can change in the kernel. A volume's plan can do all that there is.
    type Act: ops::Step + Clone + Into<VolumeAct>;
    /// The agent's finalizer: it keeps a deleted object until everything that the object stands for is gone.
    const FINALIZER: &'static str;

    /// The objects of this kind in the store.
    fn objects<S: Store>(store: &S) -> &impl Objects<Self>;
    /// The node whose agent reconciles the object.
    fn owner_node(&self) -> &str;
    /// The name of the object's pool.
    fn pool(&self) -> &str;
    fn status_mut(&mut self) -> &mut Self::Status;
    /// Whether the object was Ready once. Such an object is retried after any failure.
    fn was_ready(&self) -> bool;
    /// The status after a failure.
    fn failed_status(&self, failure: &Failure, now: &str) -> Self::Status;
    /// The status after a change of the spec was refused. The object goes on as it was.
    fn refused_status(&self, failure: &Failure, now: &str) -> Self::Status {
        self.failed_status(failure, now)
    }
    /// Whether this operation applies a change of the spec, so that its failure means that the change is refused.
    fn is_modification(_operation: &str) -> bool {
        false
    }
    /// The events for people, about what differs from the state `before`.
    fn events(&self, before: &Self) -> Vec<Event>;
    /// Tells the host what it has to keep of a change of the status, once that is stored.
    fn note_stored(&self, _before: &Self, _host: &impl Host) {}
    /// The same for an act that was carried out.
    fn note_done(&self, _act: &VolumeAct, _host: &impl Host) {}
    /// The operation to name when a reconcile fails before it has a plan.
    fn likely_operation(&self) -> &'static str;
    /// Observes and plans.
    fn plan<S: Store, H: Host>(
        &self,
        pass: &mut Pass<'_, S, H>,
    ) -> Result<Planned<Self>, ReconcileError>;
}

/// Reconciles all objects. Everything in it is shared by reconciles that run in parallel.
#[derive(Debug)]
pub(super) struct Reconciler<S, H> {
    pub(super) store: Arc<S>,
    pub(super) host: H,
    pub(super) site: Site,
    pub(super) journal: Journal,
    pub(super) runtime: Handle,
    pub(super) pool_locks: PoolLocks,
    pub(super) pool_gates: PoolGates,
    pub(super) claims: Claims,
    /// What tells the store from others; empty until it is known.
    pub(super) store_identity: OnceLock<String>,
    pub(super) snapshot_moves: SnapshotMoves,
    pub(super) namespaces: Namespaces,
    pub(super) unchecked_records: UncheckedRecords,
    pub(super) last_report: LastReport,
    /// Whether the zvol of a deleted volume was left that has to be collected later.
    pub(super) full_collection_requested: AtomicBool,
}

impl<S: Store, H: Host> Reconciler<S, H> {
    pub(super) fn new(
        store: Arc<S>,
        host: H,
        site: Site,
        journal: Journal,
        namespaces: Namespaces,
    ) -> Self {
        Self {
            store,
            host,
            site,
            journal,
            runtime: Handle::current(),
            pool_locks: PoolLocks::default(),
            pool_gates: PoolGates::default(),
            claims: Claims::default(),
            store_identity: OnceLock::new(),
            snapshot_moves: SnapshotMoves::default(),
            namespaces,
            unchecked_records: UncheckedRecords::default(),
            last_report: LastReport::default(),
            full_collection_requested: AtomicBool::new(false),
        }
    }

    /// Brings one object as close to its spec as is possible at the moment.
    pub(super) fn reconcile<T: Reconciled>(&self, name: String, from: StartFrom<T>) -> Outcome<T> {
        let mut pass = Pass::start(self, &name);
        let settled = match from {
            StartFrom::Known(object) => pass.converge(object),
            StartFrom::Read => pass.read(&name).and_then(|object| pass.converge(object)),
        };
        let (object, retry) = match settled {
            Ok((object, retry)) => (Some(object), retry),
            Err(ReconcileError::Vanished) => (None, false),
            Err(error) => return pass.finish_unread(name, &error),
        };
        pass.operation.finish(Ok(()), &self.journal);
        Outcome {
            name,
            object,
            versions: pass.versions,
            retry,
            effects: pass.effects,
        }
    }

    /// Sends the events about a change of an object's status.
    fn send_events<T: Reconciled>(&self, before: &T, after: &T) {
        for event in after.events(before) {
            self.store.publish_event(event);
        }
    }

    /// Carries out an act, and records what it has changed for other objects.
    pub(super) fn act(
        &self,
        act: &VolumeAct,
        deadline: Instant,
        effects: &mut Effects,
    ) -> Result<(), Failure> {
        match act {
            VolumeAct::Nvme(act) => self.host.act_on_target(act, deadline)?,
            VolumeAct::Nfs(act) => self.host.act_on_shares(act)?,
            VolumeAct::Zvol(act) => self.host.act_on_zvol(act, deadline)?,
            VolumeAct::Snapshot(act) => self.host.act_on_snapshots(act)?,
            VolumeAct::Key(act) => self.act_on_key(act, deadline)?,
        }
        effects.has_changed_space |= act.name().starts_with("zfs.");
        if let VolumeAct::Zvol(
            ZvolAct::Promote { from, clone: to } | ZvolAct::KeepDeleted { from, to },
        ) = act
        {
            self.snapshot_moves.record(from, to);
            effects.moved_from.push(from.clone());
        }
        Ok(())
    }
}

/// One reconcile that runs.
pub(super) struct Pass<'a, S, H> {
    pub(super) reconciler: &'a Reconciler<S, H>,
    pub(super) operation: RunningOperation,
    pub(super) deadline: Instant,
    /// The lock of the object's pool. It is taken when it is first needed, and kept to the end.
    pool_lock: Option<PoolLock>,
    /// Zvols of deleted volumes that this pass may have made unnecessary.
    pub(super) to_collect: Vec<String>,
    /// Keeps the zvol of a volume open while it is formatted or a node is admitted to it: a first open and a last close are slow.
    pub(super) held_zvol: Option<Opened>,
    pub(super) effects: Effects,
    /// The resource versions that were read or written, oldest first.
    pub(super) versions: Vec<String>,
}

impl<'a, S: Store, H: Host> Pass<'a, S, H> {
    pub(super) fn start(reconciler: &'a Reconciler<S, H>, object: &str) -> Self {
        Self {
            reconciler,
            operation: RunningOperation::start(object),
            deadline: Instant::now() + DEADLINE,
            pool_lock: None,
            to_collect: Vec::new(),
            held_zvol: None,
            effects: Effects::default(),
            versions: Vec::new(),
        }
    }

    /// Locks the pool for the rest of this pass, waiting for it if necessary.
    pub(super) fn lock_pool(&mut self, pool: &str) -> Result<(), Failure> {
        if self.pool_lock.is_none() {
            let (locks, deadline) = (&self.reconciler.pool_locks, self.deadline);
            let timeline = &mut self.operation.timeline;
            self.pool_lock = Some(timeline.step("pool.turn", || locks.lock(pool, deadline))?);
        }
        Ok(())
    }

    pub(super) fn has_pool_lock(&self) -> bool {
        self.pool_lock.is_some()
    }

    /// Plans and runs until nothing is left to do. Returns the newest state, and whether to try again later.
    fn converge<T: Reconciled>(
        &mut self,
        mut object: Arc<T>,
    ) -> Result<(Arc<T>, bool), ReconcileError> {
        // A pool that comes has all its volumes reconciled.
        let Some(_entered) = self.reconciler.pool_gates.enter(object.pool()) else {
            return Ok((object, false));
        };
        for _ in 0..MAX_PLANS {
            if object.owner_node() != self.reconciler.site.node {
                return Ok((object, false));
            }
            match self.plan_and_run(&mut object) {
                Ok(true) => return Ok((object, false)),
                Ok(false) => {}
                Err(ReconcileError::Conflict) => object = self.read(&object.metadata().name)?,
                Err(ReconcileError::Vanished) => return Err(ReconcileError::Vanished),
                Err(error) => match self.record_failure(&object, &error) {
                    Ok(written) => {
                        let is_needed = written.was_ready() || Object::is_deleting(&*written);
                        return Ok((written, error.is_transient() || is_needed));
                    }
                    Err(ReconcileError::Conflict) => object = self.read(&object.metadata().name)?,
                    Err(error) => return Err(error),
                },
            }
        }
        Ok((object, true))
    }

    /// Carries out one plan. Returns whether there was nothing left to do.
    fn plan_and_run<T: Reconciled>(&mut self, object: &mut Arc<T>) -> Result<bool, ReconcileError> {
        let journal = &self.reconciler.journal;
        // An open zvol could not be destroyed.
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
                // Before the object goes: without it, no reconcile would come back for what was kept for it.
                self.collect();
                self.finalize(object)?;
                if object.metadata().finalizers.is_empty() {
                    return Err(ReconcileError::Vanished);
                }
            }
        }
        Ok(false)
    }

    /// Runs steps in order. `object` becomes its newest state, also when a step fails.
    fn run<T: Reconciled>(
        &mut self,
        object: &mut Arc<T>,
        steps: &[Step<T::Status, T::Act>],
    ) -> Result<(), ReconcileError> {
        let (reconciler, deadline) = (self.reconciler, self.deadline);
        let (effects, to_collect) = (&mut self.effects, &mut self.to_collect);
        let (versions, held_zvol) = (&mut self.versions, &mut self.held_zvol);
        let run = |step: &Step<T::Status, T::Act>| match step {
            Step::Act(act) => {
                let act: VolumeAct = act.clone().into();
                // The last close of a zvol that was written to waits for a transaction group. After the record of the format, which
                // waits for one anyway, it finds nothing left to write.
                if let VolumeAct::Zvol(ZvolAct::Format { dataset, .. }) = &act {
                    *held_zvol = reconciler.host.hold_zvol(dataset);
                }
                reconciler.act(&act, deadline, effects)?;
                object.note_done(&act, &reconciler.host);
                if let VolumeAct::Snapshot(SnapshotAct::Destroy { snapshot, .. }) = &act {
                    to_collect.extend(deleted_zvol_of(snapshot));
                }
                Ok(())
            }
            Step::Status(status) => {
                let mut wanted = T::clone(object);
                wanted.status_mut().clone_from(status);
                let write = T::objects(&*reconciler.store).update_status(wanted);
                let written = reconciler.runtime.block_on(write)?;
                written.note_stored(object, &reconciler.host);
                reconciler.send_events(&**object, &written);
                replace(object, written, versions);
                Ok::<_, ReconcileError>(())
            }
        };
        Ok(ops::run(
            &mut self.operation.timeline,
            deadline,
            steps,
            run,
        )?)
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

    /// Writes a failure into the object's status, unless the status has it already.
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
        self.effects.lacks_key |=
            [reason::KEY_SOURCE, reason::KEY_REFUSED].contains(&failure.reason);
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

    fn read<T: Reconciled>(&mut self, name: &str) -> Result<Arc<T>, ReconcileError> {
        let get = T::objects(&*self.reconciler.store).get(name);
        let object = self.reconciler.runtime.block_on(get)?;
        let object = object.ok_or(ReconcileError::Vanished)?;
        self.versions
            .push(object.metadata().resource_version.clone());
        Ok(Arc::new(object))
    }

    /// Ends a reconcile that does not know the object's state, because the store could not read or write it. The next
    /// one reads it.
    fn finish_unread<T>(self, name: String, error: &ReconcileError) -> Outcome<T> {
        tracing::warn!(object = name, %error, "the object could not be read or written, and is tried again");
        let journal = &self.reconciler.journal;
        self.operation.finish(Err(error.to_string()), journal);
        Outcome {
            name,
            object: None,
            versions: self.versions,
            retry: true,
            effects: self.effects,
        }
    }
}

/// Replaces an object by its newest state, and keeps the version.
fn replace<T: Object>(object: &mut Arc<T>, written: T, versions: &mut Vec<String>) {
    versions.push(written.metadata().resource_version.clone());
    *object = Arc::new(written);
}

/// The dataset of this snapshot, if it is the zvol of a deleted volume.
fn deleted_zvol_of(snapshot: &str) -> Option<String> {
    let (dataset, _) = names::split_snapshot(snapshot);
    let pool = dataset.split('/').next().unwrap_or_default();
    names::is_below(dataset, &names::deleted_parent(pool)).then(|| dataset.to_owned())
}

#[cfg(test)]
mod tests {
    use super::super::sim::{SimHost, site, store::MemoryStore};
    use super::*;
    use crate::model::volume::Volume;

    #[tokio::test]
    async fn an_operation_that_the_store_refuses_has_the_stores_reason() {
        let host = SimHost::with_pool();
        let store = Arc::new(MemoryStore::on(host.clone()));
        let journal = Journal::new(1);
        let reconciler = Reconciler::new(store, host, site(), journal.clone(), Namespaces::new(1));
        let mut pass = Pass::start(&reconciler, "v");
        pass.operation.switch_to("agent.publish", &journal);
        let refused = store::Error::Refused {
            verb: "PUT".into(),
            path: "/volumes/v/status".into(),
            code: 422,
            reason: "Invalid".into(),
            message: "status.portal: too long".into(),
        };
        let outcome = pass.finish_unread::<Volume>("v".into(), &refused.into());
        assert!(outcome.retry && outcome.object.is_none());
        let error = journal.operations(None).remove(0).error.unwrap();
        assert!(error.contains("422 Invalid: status.portal"), "{error}");
    }
}
