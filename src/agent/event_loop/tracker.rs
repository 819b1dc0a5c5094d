//! Tracks one object between its reconciles. Decides whether a watch event is new, and when to retry after a failure.
//!
//! The watch lags behind the agent's own writes. Acting on a state from before our last write could admit a fenced node again. Resource
//! versions are opaque, so we cannot tell which of two is newer. Instead, the tracker remembers the versions that we read or wrote until
//! the watch has delivered them all. If any other version arrives in the meantime, the reconcile reads the object from the store.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::agent::reconcile::{Outcome, StartFrom};
use crate::model::object::Object;
use crate::ops::backoff::Backoff;

/// The delay after the first failure; it doubles with each further one.
const FIRST_DELAY: Duration = Duration::from_millis(100);
const LONGEST_DELAY: Duration = Duration::from_secs(60);

/// Tracks one object.
#[derive(Debug)]
pub(crate) struct Tracker<T> {
    /// Distinguishes this tracker from those of earlier objects with the same name.
    pub(crate) id: u64,
    uid: String,
    /// The newest known state; `None` when it could not be read.
    object: Option<Arc<T>>,
    /// The state before the last reconciles failed to read it; `None` unless they did.
    outdated: Option<Arc<T>>,
    /// Versions that were read or written and that the watch has not delivered yet, oldest first.
    undelivered: Vec<String>,
    /// The version of an event that may be older or newer than `object`. If set, the next reconcile reads the object from the store.
    unordered: Option<String>,
    is_running: bool,
    /// Events that came during the running reconcile.
    queued: Vec<Arc<T>>,
    /// Another reconcile was requested during the running one.
    is_requested: bool,
    /// The object no longer exists, so any further events for it are stale.
    is_gone: bool,
    /// Failures since the last success or new event.
    failures: u32,
}

/// What to do after an event.
#[derive(Debug)]
pub(crate) enum Next<T> {
    Nothing,
    Reconcile(StartFrom<T>),
    /// Reconcile at that time, unless something else triggers it earlier.
    RetryAt(Instant),
}

impl<T: Object> Tracker<T> {
    /// Tracks an object from the initial list. The watch may still deliver `versions` of it, and older ones.
    pub(crate) fn from_list(id: u64, object: &Arc<T>, versions: Vec<String>) -> Self {
        Self {
            undelivered: versions,
            ..Self::from_watch(id, object)
        }
    }

    /// Tracks an object that the watch has delivered.
    pub(crate) fn from_watch(id: u64, object: &Arc<T>) -> Self {
        Self {
            id,
            uid: object.metadata().uid.clone(),
            object: Some(object.clone()),
            outdated: None,
            undelivered: Vec::new(),
            unordered: None,
            is_running: false,
            queued: Vec::new(),
            is_requested: false,
            is_gone: false,
            failures: 0,
        }
    }

    /// Whether this is the tracked object, and not another one of the same name.
    pub(crate) fn tracks(&self, object: &T) -> bool {
        self.uid == object.metadata().uid
    }

    /// The newest known state; `None` when it could not be read.
    pub(crate) fn latest(&self) -> Option<&T> {
        self.object.as_deref()
    }

    /// The newest state that was ever read; `None` when the object is gone. The store may have a newer one.
    pub(crate) fn last_read(&self) -> Option<&T> {
        self.latest().or(self.outdated.as_deref())
    }

    /// Whether a reconcile has found that the object no longer exists.
    pub(crate) fn is_gone(&self) -> bool {
        self.is_gone
    }

    /// Whether a reconcile runs, or waits for its turn.
    pub(crate) fn is_running(&self) -> bool {
        self.is_running
    }

    /// Handles a state that the watch has delivered.
    pub(crate) fn on_event(&mut self, object: Arc<T>) -> Next<T> {
        if self.is_gone {
            return Next::Nothing;
        }
        if self.is_running {
            self.queued.push(object);
            return Next::Nothing;
        }
        let version = &object.metadata().resource_version;
        if let Some(at) = self.undelivered.iter().position(|known| known == version) {
            self.undelivered.drain(..=at);
            return Next::Nothing;
        }
        self.failures = 0;
        if self.undelivered.is_empty() {
            self.object = Some(object);
        } else {
            self.unordered = Some(version.clone());
        }
        self.start()
    }

    /// Starts a reconcile, unless one is running.
    pub(crate) fn start(&mut self) -> Next<T> {
        if self.is_running || self.is_gone {
            return Next::Nothing;
        }
        self.is_running = true;
        let known = self.object.clone().filter(|_| self.unordered.is_none());
        Next::Reconcile(known.map_or(StartFrom::Read, StartFrom::Known))
    }

    /// Requests a reconcile because something outside the object has changed. If one is running, another one follows it.
    pub(crate) fn request(&mut self) -> Next<T> {
        self.is_requested = self.is_running;
        self.start()
    }

    /// The state that a queued reconcile should start from. If events arrived while it waited, `from` may be stale, so it reads the object
    /// from the store.
    pub(crate) fn refresh(&self, from: StartFrom<T>) -> StartFrom<T> {
        if self.queued.is_empty() {
            from
        } else {
            StartFrom::Read
        }
    }

    /// Handles the end of the running reconcile, and then the events that arrived during it.
    pub(crate) fn on_finished(&mut self, outcome: Outcome<T>) -> Next<T> {
        self.is_running = false;
        let unordered = self.unordered.take();
        for version in outcome.versions {
            if !self.undelivered.contains(&version) {
                self.undelivered.push(version);
            }
        }
        // The watch has already delivered `unordered`. If that is one of our versions, stop waiting for it and for all older ones.
        if let Some(at) =
            unordered.and_then(|delivered| self.undelivered.iter().position(|v| *v == delivered))
        {
            self.undelivered.drain(..=at);
        }
        self.is_gone = outcome.object.is_none() && !outcome.retry;
        let before = self.object.take().or(self.outdated.take());
        self.outdated = outcome
            .outdated
            .or(before)
            .filter(|_| outcome.object.is_none() && !self.is_gone);
        self.object = outcome.object;
        let mut next = Next::Nothing;
        for event in std::mem::take(&mut self.queued) {
            match self.on_event(event) {
                Next::Reconcile(from) => next = Next::Reconcile(from),
                Next::Nothing | Next::RetryAt(_) => {}
            }
        }
        if std::mem::take(&mut self.is_requested) && matches!(next, Next::Nothing) {
            next = self.start();
        }
        // Schedule a retry only if no other reconcile starts now.
        match (next, outcome.retry) {
            (Next::Nothing, true) => {
                let delay = self.retry_delay();
                self.failures = self.failures.saturating_add(1);
                Next::RetryAt(Instant::now() + delay)
            }
            (next, retry) => {
                self.failures = if retry { self.failures } else { 0 };
                next
            }
        }
    }

    fn retry_delay(&self) -> Duration {
        Backoff::new(FIRST_DELAY, LONGEST_DELAY).pause_after(self.failures)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::tests::sim::SimHost;
    use crate::agent::tests::sim::agent::SimAgent;
    use crate::model::volume::Volume;
    use crate::store::conformance::{initiator, volume};

    fn version(version: u32) -> Arc<Volume> {
        let mut volume = volume("v");
        volume.metadata.resource_version = version.to_string();
        Arc::new(volume)
    }

    fn outcome(latest: u32, versions: &[u32], retry: bool) -> Outcome<Volume> {
        Outcome {
            name: "v".into(),
            object: Some(version(latest)),
            outdated: None,
            versions: versions.iter().map(ToString::to_string).collect(),
            retry,
            effects: Default::default(),
        }
    }

    /// A rollback must end the mounts of the node that this reconcile has admitted.
    #[test]
    fn a_reconcile_that_fails_at_the_store_keeps_what_it_has_written() {
        for acts in 0.. {
            let agent = SimAgent::on(SimHost::with_pool());
            let mut wanted = volume("v");
            wanted.status.mapped_initiators = vec![initiator("node0")];
            agent.store.volumes.put(wanted);
            let stored = || agent.store.volumes.find("v").unwrap();
            let mut tracker = Tracker::from_watch(0, &Arc::new(stored()));
            agent.kill_after(acts);
            tracker.on_finished(agent.reconcile::<Volume>("v"));
            assert_eq!(tracker.last_read(), Some(&stored()), "after {acts} acts");
            if !agent.is_dead() {
                assert!(!stored().admissions().is_empty());
                break;
            }
        }
    }

    /// The version that a reconcile starts from without a read.
    fn known(next: &Next<Volume>) -> Option<&str> {
        match next {
            Next::Reconcile(StartFrom::Known(volume)) => Some(&volume.metadata.resource_version),
            _ => None,
        }
    }

    fn is_read(next: &Next<Volume>) -> bool {
        matches!(next, Next::Reconcile(StartFrom::Read))
    }

    #[test]
    fn the_agents_own_writes_start_no_reconcile() {
        let mut tracker = Tracker::from_watch(0, &version(1));
        assert_eq!(known(&tracker.start()), Some("1"));
        assert!(matches!(
            tracker.on_finished(outcome(3, &[2, 3], false)),
            Next::Nothing
        ));
        assert!(matches!(tracker.on_event(version(2)), Next::Nothing));
        assert!(matches!(tracker.on_event(version(3)), Next::Nothing));
        assert_eq!(
            known(&tracker.on_event(version(4))),
            Some("4"),
            "the watch has caught up: no read"
        );
    }

    #[test]
    fn rule_04_a_state_older_than_the_agents_own_write_is_never_acted_on() {
        let mut tracker = Tracker::from_watch(0, &version(1));
        tracker.start();
        tracker.on_finished(outcome(9, &[9], false));
        assert!(
            is_read(&tracker.on_event(version(5))),
            "a version of unknown order requires a read"
        );
        assert!(matches!(
            tracker.on_finished(outcome(9, &[9], false)),
            Next::Nothing
        ));
        assert!(matches!(tracker.on_event(version(9)), Next::Nothing));
        assert_eq!(known(&tracker.on_event(version(10))), Some("10"));
    }

    #[test]
    fn events_during_a_reconcile_are_evaluated_when_it_ends() {
        let mut tracker = Tracker::from_watch(0, &version(1));
        tracker.start();
        assert!(matches!(tracker.on_event(version(2)), Next::Nothing));
        assert!(
            matches!(tracker.on_finished(outcome(2, &[2], false)), Next::Nothing),
            "the agent's own write triggers no reconcile"
        );
        tracker.on_event(version(3));
        assert!(matches!(tracker.on_event(version(4)), Next::Nothing));
        assert!(matches!(tracker.on_event(version(5)), Next::Nothing));
        let next = tracker.on_finished(outcome(4, &[4], false));
        assert_eq!(
            known(&next),
            Some("5"),
            "an event that follows the agent's write needs no read"
        );
        tracker.on_event(version(6));
        assert!(
            is_read(&tracker.on_finished(outcome(7, &[7], false))),
            "6 may be older than 7"
        );
        assert!(matches!(
            tracker.on_finished(outcome(7, &[7], false)),
            Next::Nothing
        ));
        assert!(matches!(tracker.on_event(version(7)), Next::Nothing));
        assert_eq!(known(&tracker.on_event(version(8))), Some("8"));
    }

    #[test]
    fn events_from_before_the_list_are_not_acted_on() {
        let mut tracker = Tracker::from_list(0, &version(7), vec!["7".into()]);
        assert_eq!(known(&tracker.start()), Some("7"));
        tracker.on_finished(outcome(7, &[], false));
        assert!(is_read(&tracker.on_event(version(6))));
        tracker.on_finished(outcome(7, &[7], false));
        assert!(matches!(tracker.on_event(version(7)), Next::Nothing));
    }

    #[test]
    fn an_object_that_is_gone_is_not_reconciled_again() {
        let mut tracker = Tracker::from_watch(0, &version(1));
        tracker.start();
        tracker.on_event(version(2));
        let gone = Outcome {
            object: None,
            ..outcome(3, &[3], false)
        };
        assert!(matches!(tracker.on_finished(gone), Next::Nothing));
        assert!(matches!(tracker.on_event(version(3)), Next::Nothing));
        assert!(matches!(tracker.start(), Next::Nothing));
    }

    #[test]
    fn a_request_during_a_reconcile_starts_another_one_after_it() {
        let mut tracker = Tracker::from_watch(0, &version(1));
        assert_eq!(known(&tracker.request()), Some("1"));
        assert!(matches!(tracker.request(), Next::Nothing));
        let next = tracker.on_finished(outcome(2, &[2], false));
        assert_eq!(known(&next), Some("2"));
        assert!(matches!(
            tracker.on_finished(outcome(2, &[], false)),
            Next::Nothing
        ));
    }

    #[test]
    fn the_retry_delay_doubles_up_to_a_minute_and_starts_anew() {
        let mut tracker = Tracker::from_watch(0, &version(1));
        let mut delays = Vec::new();
        for _ in 0..40 {
            delays.push(tracker.retry_delay().as_millis());
            tracker.start();
            let next = tracker.on_finished(outcome(1, &[], true));
            assert!(matches!(next, Next::RetryAt(_)));
        }
        assert_eq!(delays[..4], [100, 200, 400, 800]);
        assert_eq!((delays[10], delays[39]), (60_000, 60_000));
        tracker.on_event(version(2));
        assert_eq!(
            tracker.retry_delay().as_millis(),
            100,
            "a new event resets the retry delay"
        );
        tracker.on_finished(outcome(2, &[], true));
        tracker.start();
        tracker.on_finished(outcome(2, &[], false));
        assert_eq!(
            tracker.retry_delay().as_millis(),
            100,
            "a success resets the retry delay"
        );
    }
}
