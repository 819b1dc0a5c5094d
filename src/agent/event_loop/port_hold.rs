//! Tracks which ports of the NVMe target are *held*. A held port drops its replies, so nodes get no answer from it.
//!
//! If a reconnecting node does not find its subsystem, it stops retrying and its mounts are lost. If it gets no answer, it keeps trying. So
//! we hold a port until every volume is linked to it.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::agent::host::port_group::PortGroup;

/// The longest time that a port whose address has just appeared is held.
const NEW_PORT_LIMIT: Duration = Duration::from_secs(10);

/// Whether ports are held, and what has to happen before they are opened.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) enum PortHold {
    /// All ports answer.
    #[default]
    Open,
    /// The ports are held until all reconciles have finished and none of these volumes is awaited any more, or until the deadline.
    Held {
        deadline: Instant,
        awaited_volumes: Vec<String>,
        /// Whether the deadline has been extended since the last awaited volume arrived.
        is_last: bool,
        /// Whether an awaited volume has failed over to another host. Its old pods hang until the ports answer.
        has_failover: bool,
    },
}

impl PortHold {
    /// Records that the ports are held for attached volumes that could not be exported yet.
    pub(crate) fn hold_for_volumes(&mut self, awaited_volumes: Vec<String>, deadline: Instant) {
        *self = Self::Held {
            deadline,
            awaited_volumes,
            is_last: false,
            has_failover: false,
        };
    }

    /// Notes whether an awaited volume has left this host.
    pub(crate) fn note_failovers(&mut self, has_left: impl Fn(&str) -> bool) {
        if let Self::Held {
            awaited_volumes,
            has_failover,
            ..
        } = self
        {
            *has_failover |= awaited_volumes.iter().any(|name| has_left(name));
        }
    }

    pub(crate) fn has_failover(&self) -> bool {
        matches!(
            self,
            Self::Held {
                has_failover: true,
                ..
            }
        )
    }

    /// Extends the deadline, unless no volume has arrived since its last extension. Returns whether the ports stay held.
    pub(crate) fn prolong_once(&mut self, until: Instant) -> bool {
        match self {
            Self::Held {
                deadline, is_last, ..
            } if !*is_last => {
                (*deadline, *is_last) = (until, true);
                true
            }
            _ => false,
        }
    }

    /// Records the hold on a port whose address has just appeared. The host has already put that hold in place. An existing hold is never
    /// shortened.
    pub(crate) fn hold_for_new_port(&mut self, now: Instant) {
        let limit = now + NEW_PORT_LIMIT;
        match self {
            Self::Open => self.hold_for_volumes(Vec::new(), limit),
            Self::Held { deadline, .. } => *deadline = limit.max(*deadline),
        }
    }

    /// When to decide whether the ports are opened without the missing volumes; `None` if they are not held.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        match self {
            Self::Open => None,
            Self::Held { deadline, .. } => Some(*deadline),
        }
    }

    /// The volumes that keep the ports held.
    pub(crate) fn awaited_volumes(&self) -> &[String] {
        match self {
            Self::Open => &[],
            Self::Held {
                awaited_volumes, ..
            } => awaited_volumes,
        }
    }

    /// Whether the ports are held although no volume is awaited. Volumes that are no longer awaited are removed from the hold, so we never
    /// wait for them a second time.
    pub(crate) fn is_over(&mut self, is_awaited: impl Fn(&str) -> bool) -> bool {
        match self {
            Self::Open => false,
            Self::Held {
                awaited_volumes,
                is_last,
                ..
            } => {
                let before = awaited_volumes.len();
                awaited_volumes.retain(|name| is_awaited(name));
                // The volumes of a late pool arrive one by one, and the first must not cost the others their mounts.
                *is_last &= awaited_volumes.len() == before;
                awaited_volumes.is_empty()
            }
        }
    }
}

/// The holds of all groups of ports.
#[derive(Debug, Default)]
pub(crate) struct PortHolds(BTreeMap<PortGroup, PortHold>);

impl PortHolds {
    pub(crate) fn of(&mut self, group: &PortGroup) -> &mut PortHold {
        self.0.entry(group.clone()).or_default()
    }

    /// All groups that were ever held.
    pub(crate) fn groups(&self) -> Vec<PortGroup> {
        self.0.keys().cloned().collect()
    }

    /// How many volumes keep ports held.
    pub(crate) fn awaited_count(&self) -> usize {
        self.0.values().map(|h| h.awaited_volumes().len()).sum()
    }

    /// The next deadline; `None` when no port is held.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.0.values().filter_map(PortHold::deadline).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_held_until_the_last_missing_pool_is_there() {
        let mut hold = PortHold::default();
        assert!(!hold.is_over(|_| false), "nothing is held");
        let deadline = Instant::now();
        hold.hold_for_volumes(vec!["a".into(), "b".into()], deadline);
        assert_eq!(hold.deadline(), Some(deadline));
        assert!(!hold.is_over(|name| name == "b"));
        assert_eq!(hold.awaited_volumes(), ["b"]);
        assert!(hold.is_over(|_| false));
    }

    #[test]
    fn rule_17_a_hold_is_extended_for_as_long_as_volumes_arrive() {
        let mut hold = PortHold::default();
        let now = Instant::now();
        hold.hold_for_volumes(vec!["a".into(), "b".into()], now);
        assert!(hold.prolong_once(now));
        for has_arrived in [true, false] {
            assert!(!hold.is_over(|name| name == "b"));
            assert_eq!(hold.prolong_once(now), has_arrived);
        }
    }

    #[test]
    fn a_volume_that_fails_again_is_not_waited_for_twice() {
        let mut hold = PortHold::default();
        hold.hold_for_volumes(vec!["a".into(), "b".into()], Instant::now());
        assert!(!hold.is_over(|name| name == "b"));
        assert!(hold.is_over(|name| name == "a"));
    }

    #[test]
    fn a_new_port_never_shortens_a_hold_and_forgets_no_volume() {
        let now = Instant::now();
        let mut hold = PortHold::default();
        hold.hold_for_new_port(now);
        assert_eq!(hold.deadline(), Some(now + NEW_PORT_LIMIT));
        assert!(hold.is_over(|_| true), "no pool is missing");
        let late = now + 2 * NEW_PORT_LIMIT;
        hold.hold_for_volumes(vec!["a".into()], late);
        hold.hold_for_new_port(now);
        assert_eq!(hold.deadline(), Some(late));
        hold.hold_for_new_port(late);
        assert_eq!(hold.deadline(), Some(late + NEW_PORT_LIMIT));
        assert_eq!(hold.awaited_volumes(), ["a"]);
    }
}
