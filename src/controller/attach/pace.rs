//! Limits how often a volume that many nodes share is reconciled. Pure.
//!
//! Each read and write carries the admissions of all its nodes. So a pause in proportion to their number bounds the bytes per second, and
//! the changes that pile up meanwhile share one write.

use std::time::Duration;

use tokio::time::Instant;

/// A volume of so many nodes never waits.
const FEW: usize = 16;
const PAUSE_PER_NODE: Duration = Duration::from_millis(3);
/// A node that shuts down waits only two seconds for the first notices of a new connection.
const LONGEST_PAUSE: Duration = Duration::from_millis(1500);
/// So many reconciles need no pause after a rest. That is enough to admit a single node.
const BURST: u32 = 4;

#[derive(Debug, Default)]
pub(super) struct Pace {
    pause: Duration,
    rested_at: Option<Instant>,
}

impl Pace {
    /// Counts a reconcile of a volume that concerns so many nodes.
    pub(super) fn count(&mut self, nodes: usize, now: Instant) {
        self.pause = LONGEST_PAUSE.min(PAUSE_PER_NODE * u32::try_from(nodes).unwrap_or(u32::MAX));
        let rested_at = self.rested_at.map_or(now, |at| at.max(now)) + self.pause;
        self.rested_at = (nodes > FEW).then(|| rested_at.min(now + BURST * self.pause));
    }

    pub(super) fn is_limited(&self) -> bool {
        self.rested_at.is_some()
    }

    /// When the next reconcile may begin.
    pub(super) fn next_turn(&self) -> Option<Instant> {
        self.rested_at?.checked_sub((BURST - 1) * self.pause)
    }

    /// When a whole burst is allowed again.
    pub(super) fn rested_at(&self) -> Option<Instant> {
        self.rested_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_busy_volume_of_many_nodes_waits_and_never_longer_than_one_pause() {
        let now = Instant::now();
        let waits = |nodes| {
            let mut pace = Pace::default();
            [(); 6].map(|()| {
                pace.count(nodes, now);
                pace.next_turn().map_or(0, |turn| (turn - now).as_millis())
            })
        };
        assert_eq!(waits(FEW), [0; 6]);
        assert_eq!(waits(100), [0, 0, 0, 300, 300, 300]);
        assert_eq!(waits(5000)[5], 1500);
    }
}
