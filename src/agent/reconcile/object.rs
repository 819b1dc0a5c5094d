//! The trait that each kind of object implements so that the agent can reconcile it.

use std::fmt;
use std::time::Instant;

use super::Reconciler;
use super::error::ReconcileError;
use super::pass::Pass;
use super::steps::{VolumeAct, Work};
use crate::agent::host::Host;
use crate::agent::host::failure::Failure;
use crate::model::event::Event;
use crate::model::object::Object;
use crate::ops;
use crate::store::{Objects, Store};

/// What to do for an object; `None` when nothing is left to do.
pub(crate) type Planned<T> = Option<Work<<T as Reconciled>::Status, <T as Reconciled>::Act>>;

/// A kind of object that the agent reconciles.
pub(crate) trait Reconciled: Object {
    type Status: Clone + PartialEq + fmt::Debug;
    /// The kernel changes that its plans can make. Each converts to a `VolumeAct`, which covers all possible changes.
    type Act: ops::Step + Clone + Into<VolumeAct>;
    /// The agent's finalizer. It keeps a deleted object in the store until the agent has cleaned up after it.
    const FINALIZER: &'static str;

    /// The objects of this kind in the store.
    fn objects<S: Store>(store: &S) -> &impl Objects<Self>;
    /// The node whose agent reconciles the object.
    fn owner_node(&self) -> &str;
    /// The name of the object's pool.
    fn pool(&self) -> &str;
    fn status_mut(&mut self) -> &mut Self::Status;
    /// Whether the object has ever been Ready. Such an object is retried after any failure, even a permanent one.
    fn was_ready(&self) -> bool;
    /// Whether another machine has to be cut off from it.
    fn needs_fence(&self) -> bool {
        false
    }
    /// The status after a failure.
    fn failed_status(&self, failure: &Failure, now: &str) -> Self::Status;
    /// The status after a spec change was refused. The object remains usable as it was.
    fn refused_status(&self, failure: &Failure, now: &str) -> Self::Status {
        self.failed_status(failure, now)
    }
    /// Whether this operation applies a change of the spec, so that its failure means that the change is refused.
    fn is_modification(_operation: &str) -> bool {
        false
    }
    /// The Kubernetes events that describe the changes since `before`.
    fn events(&self, before: &Self) -> Vec<Event>;
    /// The event that says that this deleted object has left its data behind, although that was not its policy.
    fn kept_data(&self) -> Option<Event> {
        None
    }
    /// Called on the new state before its status is sent to the store. Others can act on it from then on, even if no reply comes.
    fn note_sent<S: Store, H: Host>(&self, _reconciler: &Reconciler<S, H>) {}
    /// Called after a status change was stored, so that the host can record what it needs of that change.
    fn note_stored<S: Store, H: Host>(&self, _before: &Self, _reconciler: &Reconciler<S, H>) {}
    /// Called before an act, which is not carried out if this fails.
    fn before_act<S: Store, H: Host>(
        &self,
        _act: &VolumeAct,
        _reconciler: &Reconciler<S, H>,
        _deadline: Instant,
    ) -> Result<(), ReconcileError> {
        Ok(())
    }
    /// Called after an act was carried out, so that the host can record what it needs of that act.
    fn note_done(&self, _act: &VolumeAct, _host: &impl Host) {}
    /// Called when the object is gone, or belongs to another host. It must not block.
    fn note_forgotten<S: Store, H: Host>(_name: &str, _reconciler: &Reconciler<S, H>) {}
    /// Cleans up what was kept only for this deleted object. This is the last chance, since an object that is gone is not reconciled.
    fn before_finalize<S: Store, H: Host>(_pass: &mut Pass<'_, S, H>) {}
    /// The operation under which a failure is reported if the reconcile has no plan yet.
    fn likely_operation(&self) -> &'static str;
    /// Observes and plans.
    fn plan<S: Store, H: Host>(
        &self,
        pass: &mut Pass<'_, S, H>,
    ) -> Result<Planned<Self>, ReconcileError>;
}
