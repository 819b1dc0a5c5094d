//! Records the name, start, duration and outcome of every step. Recording is always on. The `Journal`, a ring buffer in memory, keeps the
//! most recent operations.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::clock;
use super::fault::{self, Side};
use super::totals::Totals;
use crate::ops::Locked as _;

/// An operation that has ended. Times are in nanoseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Operation {
    /// `CreateVolume`, `NodeStageVolume`, `agent.reconcile`, …
    pub name: Cow<'static, str>,
    /// Volume handle.
    pub volume: String,
    /// Nanoseconds since the Unix epoch.
    pub started: u64,
    /// Duration of the whole operation in nanoseconds.
    pub total: u64,
    /// Why it failed; absent if it succeeded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The steps, in the order in which they ran.
    pub steps: Vec<StepRecord>,
    /// For `pod.wait` only: the pod, as `namespace/name`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod: Option<String>,
    /// For `pod.wait` only: what the wait is measured from. Either `binding` (the pod was bound to the node) or `directory` (kubelet
    /// created the pod's directory).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<String>,
}

/// One step of an operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StepRecord {
    /// The step's stable name.
    pub name: Cow<'static, str>,
    /// Nanoseconds from the operation's start.
    pub offset: u64,
    /// Duration in nanoseconds.
    pub duration: u64,
    /// Why it failed; absent if it succeeded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// An operation that is running. If it is dropped before it has ended, the journal keeps it with the error "cut short".
#[derive(Debug)]
pub struct Timeline {
    operation: Operation,
    began: Instant,
    journal: Option<Journal>,
}

impl Timeline {
    /// Starts an operation. `journal` receives it when it ends.
    pub fn start(name: &'static str, volume: &str, journal: Option<&Journal>) -> Self {
        Self {
            operation: Operation {
                name: Cow::Borrowed(name),
                volume: volume.to_owned(),
                started: unix_nanos(clock::wall()),
                steps: Vec::with_capacity(12),
                ..Operation::default()
            },
            began: clock::now(),
            journal: journal.cloned(),
        }
    }

    /// Runs one step and records it.
    pub fn step<T, E: fmt::Display>(
        &mut self,
        name: &'static str,
        act: impl FnOnce() -> Result<T, E>,
    ) -> Result<T, E> {
        self.reach(name, Side::Before);
        let begin = clock::since(self.began);
        let outcome = act();
        self.record(name, begin, &outcome);
        outcome
    }

    /// Runs one asynchronous step, such as a wait for the store, and records it.
    pub async fn wait<T, E: fmt::Display>(
        &mut self,
        name: &'static str,
        act: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        self.reach(name, Side::Before);
        let begin = clock::since(self.began);
        let outcome = act.await;
        self.record(name, begin, &outcome);
        outcome
    }

    /// Records a wait that has lasted from the end of the last step until now.
    pub fn record_wait(&mut self, name: &'static str) {
        let last = self.operation.steps.last();
        let begin = last.map_or(0, |step| step.offset + step.duration);
        self.record(name, Duration::from_nanos(begin), &Ok::<(), &str>(()));
    }

    /// Here a test may kill the process.
    fn reach(&self, step: &str, side: Side) {
        #[cfg(test)]
        crate::tests::simulation::steps::reach(&self.operation.volume, step, side);
        fault::kill_point(step, side);
    }

    fn record<T, E: fmt::Display>(
        &mut self,
        name: &'static str,
        begin: Duration,
        outcome: &Result<T, E>,
    ) {
        let end = clock::since(self.began);
        self.operation.steps.push(StepRecord {
            name: Cow::Borrowed(name),
            offset: nanos(begin),
            duration: nanos(end - begin),
            error: outcome.as_ref().err().map(ToString::to_string),
        });
        if outcome.is_ok() {
            self.reach(name, Side::After);
            fault::hold_point(&self.operation.volume, name);
        }
    }

    /// Ends the operation and adds it to the journal.
    pub fn finish(mut self, outcome: Result<(), String>) {
        let journal = self.journal.take();
        let operation = self.end(outcome);
        if let Some(journal) = journal {
            journal.push(operation);
        }
    }

    /// Ends the operation and returns it, without adding it to the journal.
    pub fn end(mut self, outcome: Result<(), String>) -> Operation {
        self.journal = None;
        self.operation.total = nanos(clock::since(self.began));
        self.operation.error = outcome.err();
        std::mem::take(&mut self.operation)
    }
}

impl Drop for Timeline {
    fn drop(&mut self) {
        if let Some(journal) = self.journal.take() {
            self.operation.total = nanos(clock::since(self.began));
            self.operation.error = Some("cut short".into());
            journal.push(self.operation.clone());
        }
    }
}

/// A moment in nanoseconds since the Unix epoch.
pub fn unix_nanos(moment: SystemTime) -> u64 {
    nanos(moment.duration_since(UNIX_EPOCH).unwrap_or_default())
}

/// A duration in nanoseconds.
pub fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// The last operations of this process, and duration histograms of all its operations.
#[derive(Debug, Clone)]
pub struct Journal {
    ring: Arc<Mutex<VecDeque<Operation>>>,
    capacity: usize,
    totals: Totals,
    /// Number of operations that have ended.
    ended: watch::Sender<u64>,
}

impl Journal {
    /// A journal that keeps the last `capacity` operations.
    pub fn new(capacity: usize) -> Self {
        Self {
            ring: Arc::new(Mutex::new(VecDeque::with_capacity(capacity))),
            capacity,
            totals: Totals::default(),
            ended: watch::Sender::new(0),
        }
    }

    /// Duration histograms of all operations, including those that the journal has dropped.
    pub fn totals(&self) -> &Totals {
        &self.totals
    }

    /// Adds an operation, and drops the oldest one if the ring buffer is full.
    pub fn push(&self, operation: Operation) {
        self.totals.add(&operation);
        let mut ring = self.ring.locked();
        if ring.len() == self.capacity {
            ring.pop_front();
        }
        ring.push_back(operation);
        // Update the counter while the ring is still locked, so that readers see both change together.
        self.ended.send_modify(|ended| *ended += 1);
    }

    /// Returns the operations that ended after the cursor `after` and are still in the ring, oldest first, and the next cursor. A cursor is
    /// the number of operations that have ended so far.
    pub fn since(&self, after: u64) -> (Vec<Operation>, u64) {
        let ring = self.ring.locked();
        let ended = *self.ended.borrow();
        let new = usize::try_from(ended.saturating_sub(after)).unwrap_or(usize::MAX);
        let already_seen = ring.len().saturating_sub(new);
        (ring.iter().skip(already_seen).cloned().collect(), ended)
    }

    /// Operations that ended before this time (nanoseconds since the Unix epoch) may have been dropped. Returns 0 until the ring is full.
    pub fn forgotten_until(&self) -> u64 {
        let ring = self.ring.locked();
        let oldest = ring.front().filter(|_| ring.len() == self.capacity);
        oldest.map_or(0, |oldest| oldest.started + oldest.total)
    }

    /// Returns once more than `after` operations have ended.
    pub async fn wait_for_more_than(&self, after: u64) {
        let mut ended = self.ended.subscribe();
        // This cannot fail, because `self` keeps the sender alive.
        let _ = ended.wait_for(|ended| *ended > after).await;
    }

    /// The operations that are kept, oldest first; only those of `volume` if it is given.
    pub fn operations(&self, volume: Option<&str>) -> Vec<Operation> {
        let ring = self.ring.locked();
        ring.iter()
            .filter(|o| volume.is_none_or(|v| o.volume == v))
            .cloned()
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ring_keeps_the_last_operations() {
        let journal = Journal::new(2);
        for volume in ["a", "b", "c"] {
            Timeline::start("op", volume, Some(&journal)).finish(Ok(()));
        }
        let kept: Vec<_> = journal
            .operations(None)
            .into_iter()
            .map(|o| o.volume)
            .collect();
        assert_eq!(kept, ["b", "c"]);
        let oldest = journal.operations(None).remove(0);
        assert_eq!(journal.forgotten_until(), oldest.started + oldest.total);
        assert_eq!(journal.operations(Some("c")).len(), 1);
    }

    #[tokio::test]
    async fn a_follower_misses_no_operation_that_is_kept() {
        let journal = Journal::new(2);
        let end = |volume| Timeline::start("op", volume, Some(&journal)).finish(Ok(()));
        let volumes = |after| {
            let (operations, ended) = journal.since(after);
            let volumes: Vec<_> = operations.into_iter().map(|o| o.volume).collect();
            (volumes.concat(), ended)
        };
        assert_eq!(volumes(0), (String::new(), 0));
        let followed = async {
            journal.wait_for_more_than(0).await;
            volumes(0)
        };
        let ((), heard) = tokio::join!(async { end("a") }, followed);
        assert_eq!(heard, ("a".into(), 1));
        for volume in ["b", "c", "d"] {
            end(volume);
        }
        journal.wait_for_more_than(1).await;
        assert_eq!(volumes(1), ("cd".into(), 4), "b is not kept any more");
        assert_eq!(volumes(3), ("d".into(), 4));
        // A cursor from an earlier process returns nothing.
        assert_eq!(volumes(9), (String::new(), 4), "of another process");
    }

    #[test]
    fn an_operation_that_is_dropped_is_kept_as_cut_short() {
        let journal = Journal::new(2);
        drop(Timeline::start("op", "a", Some(&journal)));
        assert_eq!(
            journal.operations(None)[0].error.as_deref(),
            Some("cut short")
        );
    }
}
