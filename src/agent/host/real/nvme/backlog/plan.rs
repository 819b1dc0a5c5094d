//! Decides which zvols of a pool are held back. Pure.
//!
//! The kernel does not tell the age of a request, so we infer it from a zvol's counters. These lack flushes, and the requests that wait for
//! a thread. If there is a sign of such requests, we time a *probe*, which is a request of our own.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use zvolt_kernel::block::Activity;

/// A request of this age is overdue. Noticing one can take twice as long, which is still well below Linux's default timeout of 30 s.
pub(super) const OVERDUE: Duration = Duration::from_secs(10);
/// A pool that needs this long for one transaction group may hang.
pub(super) const STUCK: Duration = Duration::from_secs(30);

/// A zvol passes through these in their order, and is held back in all but the first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Phase {
    #[default]
    Serving,
    /// Some of its namespaces may still accept requests.
    Closing,
    /// It waits for the requests that its counters show.
    Draining,
    /// A probe waits for the requests that they do not show.
    Probing,
    /// Every remaining request shows in the counters.
    Probed,
}

/// A time in which every sample has found requests in flight.
#[derive(Debug)]
struct BusyTime {
    since: Instant,
    first: Activity,
    fewest_in_flight: u64,
}

#[derive(Debug, Default)]
pub(super) struct Zvol {
    pub(super) phase: Phase,
    activity: Activity,
    busy: Option<BusyTime>,
    is_overdue: bool,
}

impl Zvol {
    /// Whether it has to be sampled in every round.
    pub(super) fn needs_samples(&self) -> bool {
        self.busy.is_some() || self.phase == Phase::Probed
    }

    pub(super) fn note(&mut self, activity: Activity, now: Instant) {
        self.activity = activity;
        if activity.in_flight == 0 {
            self.busy = None;
            self.is_overdue = false;
            if self.phase == Phase::Probed {
                self.phase = Phase::Serving;
            }
            return;
        }
        let begin = || BusyTime {
            since: now,
            first: activity,
            fewest_in_flight: activity.in_flight,
        };
        let busy = self.busy.get_or_insert_with(begin);
        busy.fewest_in_flight = busy.fewest_in_flight.min(activity.in_flight);
        let time = now - busy.since;
        if time >= OVERDUE {
            let has_old_requests =
                activity.done.wrapping_sub(busy.first.done) < busy.first.in_flight;
            // Newer requests can overtake one that hangs. Then their durations do not explain why the zvol was busy all the time.
            let explained = u128::from(activity.millis.wrapping_sub(busy.first.millis));
            let is_overtaken = 2 * explained < time.as_millis() * u128::from(busy.fewest_in_flight);
            self.is_overdue = has_old_requests || is_overtaken;
            *busy = begin();
        }
    }

    /// Whether it has requests in flight, and has not been seen to finish any.
    fn may_hang(&self) -> bool {
        let busy = self.busy.as_ref();
        busy.is_some_and(|busy| busy.first.done == self.activity.done)
    }
}

/// What a probe does with each of its zvols.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProbeKind {
    /// Reads a block, to see how long a request waits for a thread.
    Read,
    /// Flushes, to see whether the flushes of nodes hang.
    Flush,
    /// Waits for all earlier flushes, and until all earlier requests have got a thread.
    Barrier,
}

/// What the plan needs besides the counters of the pool's zvols.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Facts {
    /// The number of threads in each of ZFS' queues.
    pub(super) threads: u64,
    /// The requests in flight on the zvols of all pools.
    pub(super) in_flight: u64,
    /// How long the pool has been writing its present transaction group.
    pub(super) writing_for: Duration,
    /// How long the pool's probe has been waiting for its present zvol; `None` if no probe runs.
    pub(super) probing_for: Option<Duration>,
    /// Whether enough time has passed since the last probe that looked for hidden requests.
    pub(super) may_look_again: bool,
}

/// The exported zvols of a pool, by their kernel names.
#[derive(Debug, Default)]
pub(super) struct Zvols(pub(super) BTreeMap<String, Zvol>);

impl Zvols {
    pub(super) fn in_flight(&self) -> u64 {
        self.0.values().map(|zvol| zvol.activity.in_flight).sum()
    }

    /// Holds back the zvols that need it. Returns the probe to start, with the names of its zvols.
    pub(super) fn plan(&mut self, facts: Facts) -> Option<(ProbeKind, Vec<String>)> {
        let overdue = self.0.values().filter(|zvol| zvol.is_overdue);
        let blocked_threads: u64 = overdue.map(|zvol| zvol.activity.in_flight).sum();
        let is_stuck = facts.writing_for >= STUCK;
        let lacks_threads = 2 * facts.in_flight >= facts.threads;
        let is_probe_overdue = facts.probing_for.is_some_and(|time| time >= OVERDUE);
        // One long discard must not stop its neighbours. But in a pool that hangs, each further zvol would block further threads.
        let is_pool_overdue = (is_stuck && blocked_threads > 0)
            || blocked_threads >= facts.threads
            || (is_probe_overdue && (is_stuck || lacks_threads));
        for zvol in self.0.values_mut() {
            if is_pool_overdue || zvol.is_overdue {
                zvol.phase = match zvol.phase {
                    Phase::Serving | Phase::Closing => Phase::Closing,
                    Phase::Draining | Phase::Probing | Phase::Probed => Phase::Draining,
                };
            }
        }
        if is_pool_overdue || facts.probing_for.is_some() {
            return None;
        }
        let mut drained = Vec::new();
        // A probe that hangs keeps this process from ending, so we send none while the counters may be about to show a hang.
        let may_hang = self.0.values().any(Zvol::may_hang);
        let is_unclear = may_hang && !facts.writing_for.is_zero();
        for (name, zvol) in &mut self.0 {
            if zvol.phase == Phase::Draining && zvol.busy.is_none() && !is_unclear {
                zvol.phase = Phase::Probing;
                drained.push(name.clone());
            }
        }
        if !drained.is_empty() {
            return Some((ProbeKind::Barrier, drained));
        }
        if !facts.may_look_again {
            return None;
        }
        if is_stuck && !may_hang {
            return Some((ProbeKind::Flush, self.0.keys().cloned().collect()));
        }
        let working = self.0.iter().filter(|(_, zvol)| !zvol.may_hang());
        let (name, busiest) = working.max_by_key(|(_, zvol)| zvol.activity.in_flight)?;
        (lacks_threads && (busiest.busy.is_some() || !may_hang))
            .then(|| (ProbeKind::Read, vec![name.clone()]))
    }

    /// Notes the end of the pool's probe, which has reached the zvols in `passed`.
    pub(super) fn note_probed(&mut self, passed: &[String]) {
        for (name, zvol) in &mut self.0 {
            if zvol.phase == Phase::Probing {
                zvol.phase = if passed.contains(name) {
                    Phase::Probed
                } else {
                    Phase::Draining
                };
            }
        }
    }
}
