//! Decides which jobs run when. A volume has one job at a time. Pure.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::model::forgotten::Forgettable as _;
use crate::model::volume::copies::{CopyState, CopyStatus, DEFAULT_INTERVAL};
use crate::model::volume::{Relocation, Volume};
use crate::ops::backoff::Backoff;
use crate::ops::fault;

/// The pauses before a failed job is tried again.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// The pause before a copy that has stopped following is sent anew, so that a cause which persists makes no tight loop.
const RESEND_PAUSE: Duration = Duration::from_secs(10);

/// The kinds of jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Task {
    /// Does everything that needs no transfer.
    Settle,
    /// Updates the replica of a volume, or those of a group.
    Replicate,
    /// Brings a move as far as it can go.
    Move,
}

/// Jobs that share a limit, so that the long ones do not hold up the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Lane {
    /// A pod or a CSI call may be waiting.
    Urgent,
    Chores,
    Increments,
    FullCopies,
}

impl Lane {
    fn of(task: Task, volume: &Volume) -> Self {
        let ahead = volume
            .relocation()
            .moves_to()
            .and_then(|to| volume.copy_at(to));
        let is_copied_ahead = ahead.is_some_and(|copy| copy.as_of.is_some());
        match task {
            Task::Settle if volume.is_changing_pools() || volume.is_deleting() => Self::Urgent,
            Task::Settle => Self::Chores,
            Task::Move if volume.is_held_for_move() => Self::Urgent,
            Task::Move if volume.awaits_detach() && is_copied_ahead => Self::Increments,
            Task::Replicate if volume.status.replicated_at.is_some() => Self::Increments,
            Task::Move | Task::Replicate => Self::FullCopies,
        }
    }

    fn width(self) -> usize {
        match self {
            // The jobs that a test holds must not keep the others from reaching their steps.
            _ if fault::may_hold() => usize::MAX,
            Self::Urgent | Self::Chores | Self::Increments => 4,
            Self::FullCopies => 2,
        }
    }
}

/// A job that is to run now.
#[derive(Debug, Clone)]
pub(super) struct Order {
    pub task: Task,
    pub handles: Vec<String>,
    /// The replica group whose members they are; empty for a volume that is copied alone.
    pub group: String,
    /// Since when it was due for all its volumes.
    pub due: Instant,
    /// Set when the job should end early.
    pub stop: Arc<AtomicBool>,
    lane: Lane,
}

/// How a job has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ending {
    Done,
    /// It has made way for another job, and goes on afterwards.
    Stopped,
    Failed,
    /// It has paused the I/O of pods in vain. If that keeps happening, it is tried only rarely.
    FailedInPause,
}

#[derive(Debug)]
struct Entry {
    volume: Arc<Volume>,
    due: BTreeMap<Task, Instant>,
    failures: BTreeMap<Task, u32>,
    /// The flag that stops its running job.
    running: Option<Arc<AtomicBool>>,
}

#[derive(Debug)]
pub(super) struct Schedule {
    node: String,
    began: Instant,
    entries: BTreeMap<String, Entry>,
    running: HashMap<Lane, usize>,
}

impl Schedule {
    pub(super) fn new(node: &str, now: Instant) -> Self {
        Self {
            node: node.to_owned(),
            began: now,
            entries: BTreeMap::new(),
            running: HashMap::new(),
        }
    }

    /// Notes the newest state of a volume.
    pub(super) fn note(&mut self, volume: Arc<Volume>, now: Instant) {
        let all = [Task::Settle, Task::Replicate, Task::Move].map(|task| (task, now));
        let entry = self
            .entries
            .entry(volume.metadata.name.clone())
            .or_insert_with(|| Entry {
                volume: volume.clone(),
                due: all.into(),
                failures: BTreeMap::new(),
                running: None,
            });
        let (old, new) = (&*entry.volume, &*volume);
        let aim = |v: &Volume| {
            (
                v.metadata.uid.clone(),
                v.is_deleting(),
                v.is_forgotten(),
                v.place(),
                v.spec.replica.clone(),
                v.relocation().moves_to().cloned(),
            )
        };
        let is_outdated = aim(old) != aim(new);
        let is_detached = new.is_held_for_move() && !old.is_held_for_move();
        // A job that finds its copy gone goes on among the full copies, and without its group.
        let is_lost = |copy: &CopyStatus| {
            copy.state == CopyState::Following
                && copy.as_of.is_none()
                && old
                    .copy_at(&copy.place)
                    .is_some_and(|was| was.as_of.is_some())
        };
        if is_outdated || is_detached || new.status.copies.iter().any(is_lost) {
            entry.stop();
        }
        let states = |v: &Volume| Vec::from_iter(v.status.copies.iter().map(|c| c.state));
        let stage = |v: &Volume| {
            (
                v.metadata.generation,
                v.status.was_ready,
                v.completed_arrival(),
                // A converted volume gets this after its new format record, which the replica needs for a failover.
                v.status.filesystem_uuid,
                states(v),
            )
        };
        if is_outdated || stage(old) != stage(new) {
            entry.failures.clear();
            entry.due.extend(all);
        }
        if old.metadata.annotations.deletions != new.metadata.annotations.deletions {
            entry.due.insert(Task::Settle, now);
        }
        let has_stopped_following = |copy: &CopyStatus| {
            copy.state == CopyState::Diverged
                && old
                    .copy_at(&copy.place)
                    .is_some_and(|was| was.state == CopyState::Following)
        };
        if !is_outdated && new.status.copies.iter().any(has_stopped_following) {
            entry.due.insert(Task::Settle, now + RESEND_PAUSE);
        }
        if old.status.published_initiators != new.status.published_initiators {
            entry.due.insert(Task::Move, now);
        }
        if old.status.replicated_at.is_some() != new.status.replicated_at.is_some() {
            entry.due.insert(Task::Settle, now);
            entry
                .due
                .extend(new.replica_group().map(|_| (Task::Replicate, now)));
        }
        entry.volume = volume;
    }

    /// Stops the work on a volume that is gone, or no longer concerns this host.
    pub(super) fn forget(&mut self, handle: &str) {
        self.entries.remove(handle).inspect(Entry::stop);
    }

    /// Makes all failed jobs due, because another agent has come back.
    pub(super) fn retry_now(&mut self, now: Instant) {
        for entry in self.entries.values_mut() {
            entry
                .due
                .extend(entry.failures.keys().map(|task| (*task, now)));
        }
    }

    /// When the next job becomes due. Those that are due already wait for an event.
    pub(super) fn next_due(&self, now: Instant) -> Option<Instant> {
        self.entries
            .values()
            .flat_map(|entry| entry.due.values().copied())
            .filter(|due| *due > now)
            .min()
    }

    fn applies(&self, task: Task, volume: &Volume) -> bool {
        let is_usable = volume.spec.owner_node == self.node
            && volume.status.was_ready
            && !volume.is_forgotten()
            && !volume.is_deleting()
            && !volume.is_changing_pools();
        match task {
            Task::Settle => true,
            Task::Replicate => {
                is_usable
                    && !volume.is_held_for_move()
                    && volume
                        .replica()
                        .is_some_and(|r| r.state == CopyState::Following)
            }
            Task::Move => {
                is_usable
                    && matches!(
                        volume.relocation(),
                        Relocation::Copying(_) | Relocation::AwaitingDetach(_)
                    )
            }
        }
    }

    /// The volumes that a job covers. A volume joins its group only after its first copy, which may take hours.
    fn members(&self, task: Task, volume: &Volume) -> Vec<String> {
        let group = volume.replica_group();
        let is_member = |v: &Volume| {
            v.status.replicated_at.is_some() && v.replica_group() == group && self.applies(task, v)
        };
        if task != Task::Replicate || group.is_none() || !is_member(volume) {
            return vec![volume.metadata.name.clone()];
        }
        let members = self
            .entries
            .iter()
            .filter(|(_, entry)| is_member(&entry.volume));
        members.map(|(handle, _)| handle.clone()).collect()
    }

    /// The jobs to start now, of which those come first that have waited longest.
    pub(super) fn start(&mut self, now: Instant) -> Vec<Order> {
        let mut waiting = Vec::new();
        for entry in self
            .entries
            .values()
            .filter(|entry| entry.running.is_none())
        {
            let due = entry
                .due
                .iter()
                .filter(|(task, due)| **due <= now && self.applies(**task, &entry.volume));
            waiting.extend(due.map(|(task, due)| (*due, *task, entry.volume.clone())));
        }
        waiting.sort_by_key(|(due, task, _)| (*due, *task));
        let (mut orders, mut reserved) = (Vec::new(), HashSet::new());
        for (due, task, volume) in waiting {
            let (lane, handle) = (Lane::of(task, &volume), &volume.metadata.name);
            if self.running.get(&lane) >= Some(&lane.width())
                || (reserved.contains(handle) && task != Task::Settle && lane != Lane::Urgent)
            {
                continue;
            }
            // A group that waits for one member reserves the others, or it might never find them all free.
            let handles = self.members(task, &volume);
            reserved.extend(handles.iter().cloned());
            if handles
                .iter()
                .any(|handle| self.entries[handle].running.is_some())
            {
                continue;
            }
            let group = volume
                .status
                .replicated_at
                .as_ref()
                .map(|_| volume.spec.tuning.replica_group.clone());
            let mut order = Order {
                task,
                handles,
                group: group.unwrap_or_default(),
                due,
                stop: Arc::default(),
                lane,
            };
            for handle in &order.handles {
                if let Some(entry) = self.entries.get_mut(handle) {
                    entry.running = Some(order.stop.clone());
                    order.due = order
                        .due
                        .max(entry.due.remove(&task).unwrap_or(due).min(now));
                }
            }
            *self.running.entry(lane).or_default() += 1;
            orders.push(order);
        }
        orders
    }

    pub(super) fn finish(&mut self, order: &Order, ending: Ending, now: Instant) {
        self.running
            .entry(order.lane)
            .and_modify(|count| *count -= 1);
        for handle in &order.handles {
            let Some(entry) = self.entries.get_mut(handle) else {
                continue;
            };
            entry.running.take_if(|stop| Arc::ptr_eq(stop, &order.stop));
            let failures = entry.failures.remove(&order.task).unwrap_or(0);
            let pause = match (ending, order.task) {
                (Ending::Done, Task::Settle) => continue,
                (Ending::Done, Task::Move) => DEFAULT_INTERVAL,
                // Volumes with the same interval are due together, and so share transaction groups.
                (Ending::Done, Task::Replicate) => {
                    let interval = entry.volume.spec.tuning.interval().as_secs();
                    let rounds = now.duration_since(self.began).as_secs() / interval + 1;
                    self.began + Duration::from_secs(rounds * interval) - now
                }
                (Ending::Stopped, _) => Duration::ZERO,
                (Ending::FailedInPause, _) if failures >= 8 => DEFAULT_INTERVAL,
                (Ending::Failed | Ending::FailedInPause, _) => BACKOFF.pause_after(failures),
            };
            if matches!(ending, Ending::Failed | Ending::FailedInPause) {
                entry
                    .failures
                    .insert(order.task, failures.saturating_add(1));
            }
            entry.due.entry(order.task).or_insert(now + pause);
            if order.task == Task::Move {
                entry.due.insert(Task::Settle, now);
            }
        }
    }
}

impl Entry {
    fn stop(&self) {
        if let Some(stop) = &self.running {
            stop.store(true, Ordering::Relaxed);
        }
    }
}

impl Drop for Schedule {
    fn drop(&mut self) {
        self.entries.values().for_each(Entry::stop);
    }
}
