//! The work queue for one kind of object. It tracks which reconciles are waiting, running, or due for a retry.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, timeout_at};

use super::tracker::{Next, Tracker};
use crate::agent::host::Host;
use crate::agent::reconcile::error::Error;
use crate::agent::reconcile::object::Reconciled;
use crate::agent::reconcile::{Effects, Outcome, Reconciler, Scope, StartFrom};
use crate::store::{Change, Store, Watch};

/// If a full lane has started no reconcile for this long, its pool may hang, and fences overtake the running ones.
const STALL: Duration = Duration::from_secs(3);

/// The reconciles of all objects of one kind.
pub(crate) struct Queue<T, S, H> {
    reconciler: Arc<Reconciler<S, H>>,
    watch: Watch<T>,
    /// How many reconciles run at a time in each lane.
    parallel: usize,
    /// By object name.
    trackers: BTreeMap<String, Tracker<T>>,
    /// The ID of the newest tracker.
    last_id: u64,
    /// The running reconciles, by object name.
    running: HashMap<String, RunningReconcile>,
    lanes: BTreeMap<Lane, LaneQueue<T>>,
    /// The objects that were seen to need a fence since their last reconcile began.
    fences: BTreeSet<String>,
    /// Which objects to retry, and when.
    retries: BTreeSet<(Instant, String)>,
    tasks: JoinSet<Outcome<T>>,
}

/// A group of reconciles that share one concurrency limit. Each pool has its own lanes, so that a hung pool does not delay the others.
/// Existing volumes have a separate lane, so that publishing one never waits for volumes that are being created.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Lane {
    /// The name of the pool.
    pool: String,
    /// Whether the objects exist and are not being deleted. Creating or destroying data can take much longer.
    exists: bool,
}

struct LaneQueue<T> {
    waiting: VecDeque<WaitingReconcile<T>>,
    running: usize,
    /// When the last of those began.
    moved_at: Instant,
    /// How many fences run beside them.
    overtaking: usize,
}

impl<T> Default for LaneQueue<T> {
    fn default() -> Self {
        Self {
            waiting: VecDeque::new(),
            running: 0,
            moved_at: Instant::now(),
            overtaking: 0,
        }
    }
}

struct WaitingReconcile<T> {
    object: String,
    tracker_id: u64,
    from: StartFrom<T>,
}

struct RunningReconcile {
    tracker_id: u64,
    lane: Lane,
    scope: Scope,
    /// Whether a fence was waiting for it.
    has_fence: bool,
}

/// An event that the queue has waited for.
pub(crate) enum QueueEvent<T> {
    /// The watch has delivered a change; `None` when it has ended.
    Changed(Option<Change<T>>),
    Finished(Result<Outcome<T>, JoinError>),
    RetryIsDue,
    /// A fence has waited long enough for its lane.
    LaneStalled,
}

impl<T> QueueEvent<T> {
    /// The object, if this event reports a new state of it.
    pub(crate) fn stored(&self) -> Option<&T> {
        match self {
            Self::Changed(Some(Change::Stored(object))) => Some(object),
            _ => None,
        }
    }

    /// The object's name, if this event reports its removal.
    pub(crate) fn removed(&self) -> Option<&str> {
        match self {
            Self::Changed(Some(Change::Removed(name))) => Some(name),
            _ => None,
        }
    }
}

impl<T: Reconciled, S: Store, H: Host> Queue<T, S, H> {
    /// Runs at most `parallel` reconciles at a time in each lane.
    pub(crate) fn new(
        reconciler: &Arc<Reconciler<S, H>>,
        watch: Watch<T>,
        parallel: usize,
    ) -> Self {
        Self {
            reconciler: reconciler.clone(),
            watch,
            parallel,
            trackers: BTreeMap::new(),
            last_id: 0,
            running: HashMap::new(),
            lanes: BTreeMap::new(),
            fences: BTreeSet::new(),
            retries: BTreeSet::new(),
            tasks: JoinSet::new(),
        }
    }

    /// Adds an object from the initial list, and reconciles it. `versions` are its known resource versions, which the watch may still
    /// deliver.
    pub(crate) fn add_listed(&mut self, object: &Arc<T>, versions: Vec<String>) {
        self.last_id += 1;
        let mut tracker = Tracker::from_list(self.last_id, object, versions);
        let next = tracker.start();
        let name = &object.metadata().name;
        self.trackers.insert(name.clone(), tracker);
        self.schedule(name, next);
    }

    /// Like `add_listed`, for an object that the agent has not written since it was listed.
    pub(crate) fn add_as_listed(&mut self, object: T) {
        let versions = vec![object.metadata().resource_version.clone()];
        self.add_listed(&Arc::new(object), versions);
    }

    /// Waits for the next event. No event is lost when the future is dropped.
    pub(crate) async fn next_event(&mut self) -> QueueEvent<T> {
        let retry = self.retries.first().map(|(at, _)| *at);
        let stalls = self
            .lanes
            .values()
            .filter(|queue| self.waiting_fence(queue).is_some());
        let stall = stalls.map(|queue| queue.moved_at + STALL).min();
        let timers = [
            (retry, QueueEvent::RetryIsDue),
            (stall, QueueEvent::LaneStalled),
        ];
        let timers = timers.into_iter().filter_map(|(at, due)| Some((at?, due)));
        let event = async {
            tokio::select! {
                change = self.watch.next() => QueueEvent::Changed(change),
                Some(done) = self.tasks.join_next() => QueueEvent::Finished(done),
            }
        };
        match timers.min_by_key(|(at, _)| *at) {
            None => event.await,
            Some((at, due)) => timeout_at(at, event).await.unwrap_or(due),
        }
    }

    /// Handles an event. If a reconcile has finished, returns its side effects.
    pub(crate) fn handle(&mut self, event: QueueEvent<T>) -> Result<Effects, Error> {
        match event {
            QueueEvent::Changed(None) => return Err(Error::WatchEnded),
            QueueEvent::Changed(Some(Change::Removed(name))) => self.forget(&name),
            QueueEvent::Changed(Some(Change::Stored(object))) => self.handle_change(object),
            QueueEvent::Finished(done) => return Ok(self.handle_finished(done?)),
            QueueEvent::RetryIsDue => {
                if let Some((_, name)) = self.retries.pop_first()
                    && let Some(tracker) = self.trackers.get_mut(&name)
                {
                    let next = tracker.start();
                    self.schedule(&name, next);
                }
            }
            QueueEvent::LaneStalled => {
                for lane in Vec::from_iter(self.lanes.keys().cloned()) {
                    self.start_waiting(&lane);
                }
            }
        }
        Ok(Effects::default())
    }

    /// Waits for the next reconcile to finish; `None` when none runs.
    pub(crate) async fn next_finished(&mut self) -> Result<Option<Effects>, Error> {
        match self.tasks.join_next().await {
            Some(done) => Ok(Some(self.handle_finished(done?))),
            None => Ok(None),
        }
    }

    /// Reconciles the objects that match, and those whose state could not be read.
    pub(crate) fn reconcile_where(&mut self, matches: impl Fn(&T) -> bool) {
        let names: Vec<String> = self
            .trackers
            .iter()
            .filter(|(_, tracker)| tracker.latest().is_none_or(&matches))
            .map(|(name, _)| name.clone())
            .collect();
        for name in names {
            self.reconcile(&name);
        }
    }

    /// Reconciles an object, if it is known.
    pub(crate) fn reconcile(&mut self, name: &str) {
        if let Some(tracker) = self.trackers.get_mut(name) {
            let next = tracker.request();
            self.schedule(name, next);
        }
    }

    /// The newest known state of an object.
    pub(crate) fn latest(&self, name: &str) -> Option<&T> {
        self.trackers.get(name)?.latest()
    }

    /// Like [`Self::latest`], but also while the store does not answer.
    pub(crate) fn last_read(&self, name: &str) -> Option<&T> {
        self.trackers.get(name)?.last_read()
    }

    /// The newest known states of all objects.
    pub(crate) fn all(&self) -> impl Iterator<Item = &T> {
        self.trackers.values().filter_map(Tracker::latest)
    }

    /// Like [`Self::all`], but also while the store does not answer.
    pub(crate) fn all_last_read(&self) -> impl Iterator<Item = &T> {
        self.trackers.values().filter_map(Tracker::last_read)
    }

    /// Whether the object may match. If its state could not be read, we assume that it does.
    pub(crate) fn may_match(&self, name: &str, matches: impl Fn(&T) -> bool) -> bool {
        let tracker = self.trackers.get(name).filter(|tracker| !tracker.is_gone());
        tracker.is_some_and(|tracker| tracker.latest().is_none_or(matches))
    }

    /// Whether a reconcile of this object runs, or waits for its turn.
    pub(crate) fn is_running(&self, name: &str) -> bool {
        self.trackers.get(name).is_some_and(Tracker::is_running)
    }

    /// Whether the state of any object could not be read, or an object that matches is being reconciled.
    pub(crate) fn has_unsettled(&self, matches: impl Fn(&T) -> bool) -> bool {
        // If a listed object was deleted before the watch began, its removal is never delivered, and its tracker stays.
        let mut existing = self.trackers.values().filter(|tracker| !tracker.is_gone());
        existing.any(|tracker| {
            let latest = tracker.latest();
            latest.is_none_or(|object| tracker.is_running() && matches(object))
        })
    }

    /// Whether no reconcile runs or waits.
    pub(crate) fn is_idle(&self) -> bool {
        self.tasks.is_empty() && self.lanes.values().all(|lane| lane.waiting.is_empty())
    }

    /// Stops starting reconciles, including follow-ups of those that are still running.
    pub(crate) fn close(&mut self) {
        self.parallel = 0;
    }

    fn handle_change(&mut self, object: Arc<T>) {
        let name = object.metadata().name.clone();
        if object.owner_node() != self.reconciler.site.node {
            return self.forget(&name); // Its pool may have moved to another host.
        }
        if object.needs_fence() {
            self.fences.insert(name.clone());
        }
        let next = match self.trackers.get_mut(&name) {
            Some(tracker) if tracker.tracks(&object) => tracker.on_event(object),
            _ => {
                self.last_id += 1;
                let mut tracker = Tracker::from_watch(self.last_id, &object);
                let next = tracker.start();
                self.trackers.insert(name.clone(), tracker);
                next
            }
        };
        self.schedule(&name, next);
    }

    fn forget(&mut self, name: &str) {
        T::note_forgotten(name, &*self.reconciler);
        self.trackers.remove(name);
        self.fences.remove(name);
        self.retries.retain(|(_, object)| object != name);
    }

    fn handle_finished(&mut self, outcome: Outcome<T>) -> Effects {
        let (name, effects) = (outcome.name.clone(), outcome.effects.clone());
        let finished = self.running.remove(&name);
        let id = finished.as_ref().map(|reconcile| reconcile.tracker_id);
        // Compare the IDs, because the object may have been replaced by a new one with the same name.
        let tracker = self.trackers.get_mut(&name);
        if let Some(tracker) = tracker.filter(|tracker| Some(tracker.id) == id) {
            // If the store failed, the fence may still be due, although the state that was read last needs none.
            let has_fence = finished.as_ref().is_some_and(|run| run.has_fence);
            if has_fence && outcome.object.is_none() && outcome.retry {
                self.fences.insert(name.clone());
            }
            // During the pause before a retry, the object would look settled.
            if effects.is_cut_short {
                tracker.request();
            }
            let next = tracker.on_finished(outcome);
            self.schedule(&name, next);
        }
        if let Some(RunningReconcile { lane, scope, .. }) = finished {
            if let Some(queue) = self.lanes.get_mut(&lane) {
                match scope {
                    Scope::All => queue.running -= 1,
                    Scope::Fence => queue.overtaking -= 1,
                }
            }
            self.start_waiting(&lane);
        }
        // A new object of this name, perhaps in another lane, may have waited for this reconcile.
        if let Some(lane) = self.trackers.get(&name).map(lane_of) {
            self.start_waiting(&lane);
        }
        effects
    }

    fn schedule(&mut self, name: &str, next: Next<T>) {
        match next {
            Next::Nothing => {}
            Next::RetryAt(at) => {
                self.retries.insert((at, name.to_owned()));
            }
            Next::Reconcile(from) => {
                self.retries.retain(|(_, object)| object != name);
                let Some(tracker) = self.trackers.get(name) else {
                    return;
                };
                if tracker.last_read().is_some_and(T::needs_fence) {
                    self.fences.insert(name.to_owned());
                }
                let lane = lane_of(tracker);
                let waiting = &mut self.lanes.entry(lane.clone()).or_default().waiting;
                waiting.push_back(WaitingReconcile {
                    object: name.to_owned(),
                    tracker_id: tracker.id,
                    from,
                });
                self.start_waiting(&lane);
            }
        }
    }

    /// The position of a fence that could overtake the running reconciles of this lane.
    fn waiting_fence(&self, queue: &LaneQueue<T>) -> Option<usize> {
        if self.fences.is_empty() || queue.overtaking >= self.parallel {
            return None;
        }
        queue.waiting.iter().position(|next| {
            self.fences.contains(&next.object) && !self.running.contains_key(&next.object)
        })
    }

    /// The position of the reconcile that may start now. Skips objects that are already being reconciled.
    fn next_in(&self, lane: &Lane) -> Option<(usize, Scope)> {
        let queue = self.lanes.get(lane)?;
        if queue.running < self.parallel {
            let is_free = |next: &WaitingReconcile<T>| !self.running.contains_key(&next.object);
            return Some((queue.waiting.iter().position(is_free)?, Scope::All));
        }
        if Instant::now() < queue.moved_at + STALL {
            return None;
        }
        Some((self.waiting_fence(queue)?, Scope::Fence))
    }

    /// Starts the waiting reconciles of a lane, up to the limit.
    fn start_waiting(&mut self, lane: &Lane) {
        while let Some((at, scope)) = self.next_in(lane)
            && let Some(queue) = self.lanes.get_mut(lane)
            && let Some(next) = queue.waiting.remove(at)
        {
            let (object, tracker_id) = (next.object, next.tracker_id);
            let tracker = self.trackers.get(&object);
            // Skip the entry if its object is no longer tracked, or was replaced by another one with the same name.
            let Some(tracker) = tracker.filter(|tracker| tracker.id == tracker_id) else {
                continue;
            };
            let from = tracker.refresh(next.from);
            let running = RunningReconcile {
                tracker_id,
                lane: lane.clone(),
                scope,
                has_fence: self.fences.remove(&object),
            };
            self.running.insert(object.clone(), running);
            match scope {
                Scope::All => (queue.running, queue.moved_at) = (queue.running + 1, Instant::now()),
                Scope::Fence => queue.overtaking += 1,
            }
            let reconciler = self.reconciler.clone();
            self.tasks
                .spawn_blocking(move || reconciler.reconcile(object, from, scope));
        }
        let is_idle =
            |queue: &LaneQueue<T>| queue.running + queue.overtaking + queue.waiting.len() == 0;
        if self.lanes.get(lane).is_some_and(is_idle) {
            self.lanes.remove(lane);
        }
    }
}

/// The lane of an object. A failure of the store does not change it, or the objects of a hung pool could hold up those of other pools.
fn lane_of<T: Reconciled>(tracker: &Tracker<T>) -> Lane {
    tracker
        .last_read()
        .map_or_else(Lane::default, |object| Lane {
            pool: object.pool().to_owned(),
            exists: object.was_ready() && !object.is_deleting(),
        })
}
