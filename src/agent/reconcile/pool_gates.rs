//! A gate for each pool, which lets reconciles run only while it is open. The gate is closed while the pool is not served here or is about
//! to leave. Its volumes are then skipped, and no failure is reported for them.

use std::collections::HashMap;
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Instant;

use crate::ops::Locked as _;
use crate::ops::clock;

/// The gates of all pools. A pool without one is open.
#[derive(Debug, Default)]
pub(crate) struct PoolGates {
    gates: Mutex<HashMap<String, Gate>>,
    /// Signals that work on a pool has ended.
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Gate {
    running: usize,
    is_closed: bool,
    /// Whether it is closed because another host has taken over the pool, which is still imported here.
    is_lost: bool,
}

/// A guard for work on a pool. The pool cannot leave this host until the guard is dropped.
#[derive(Debug)]
pub(crate) struct GateGuard<'a> {
    gates: &'a PoolGates,
    pool: String,
}

impl PoolGates {
    /// Begins work on a pool; `None` while its gate is closed.
    pub(crate) fn enter(&self, pool: &str) -> Option<GateGuard<'_>> {
        let mut gates = self.gates.locked();
        let gate = gates.entry(pool.to_owned()).or_default();
        if gate.is_closed {
            return None;
        }
        gate.running += 1;
        Some(GateGuard {
            gates: self,
            pool: pool.to_owned(),
        })
    }

    /// Whether the pool's gate is closed.
    pub(crate) fn is_closed(&self, pool: &str) -> bool {
        self.gates
            .locked()
            .get(pool)
            .is_some_and(|gate| gate.is_closed)
    }

    /// Whether another host has taken over the pool, which is still imported here.
    pub(crate) fn is_lost(&self, pool: &str) -> bool {
        self.gates
            .locked()
            .get(pool)
            .is_some_and(|gate| gate.is_lost)
    }

    /// Closes the gate of a pool that is not served here. Does not wait for running work, which may be stuck on a hung pool.
    pub(crate) fn shut(&self, pool: &str, is_lost: bool) {
        let mut gates = self.gates.locked();
        let gate = gates.entry(pool.to_owned()).or_default();
        (gate.is_closed, gate.is_lost) = (true, is_lost);
    }

    pub(crate) fn open(&self, pool: &str) {
        self.gates
            .locked()
            .entry(pool.to_owned())
            .or_default()
            .is_closed = false;
    }

    /// Closes the gate, and waits for running work. Returns whether all of it finished by the deadline.
    pub(crate) fn close(&self, pool: &str, deadline: Instant) -> bool {
        let mut gates = self.gates.locked();
        gates.entry(pool.to_owned()).or_default().is_closed = true;
        let left = clock::until(deadline);
        let is_busy = |gates: &mut HashMap<String, Gate>| gates[pool].running > 0;
        let waited = self.changed.wait_timeout_while(gates, left, is_busy);
        let (gates, _) = waited.unwrap_or_else(PoisonError::into_inner);
        gates[pool].running == 0
    }
}

impl Drop for GateGuard<'_> {
    fn drop(&mut self) {
        if let Some(gate) = self.gates.gates.locked().get_mut(&self.pool) {
            gate.running -= 1;
        }
        self.gates.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn closing_a_gate_blocks_new_work_and_waits_for_running_work() {
        let gates = PoolGates::default();
        let working = gates.enter("tank").unwrap();
        assert!(
            !gates.close("tank", Instant::now()),
            "the gate cannot close while work is running"
        );
        assert!(gates.enter("tank").is_none() && gates.is_closed("tank"));
        assert!(gates.enter("other").is_some());
        let soon = Instant::now() + Duration::from_secs(20);
        std::thread::scope(|scope| {
            scope.spawn(move || drop(working));
            assert!(gates.close("tank", soon));
        });
        gates.open("tank");
        assert!(gates.enter("tank").is_some());
    }
}
