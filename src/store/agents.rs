//! Decides which agents are running. In a cluster, each agent renews a Lease, and controllers check whether the Lease keeps changing.
//! This module does no I/O.
//!
//! We never compare the time in a Lease with the local clock, because the clocks of two machines may differ.

use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::time::{Duration, Instant};

/// How often an agent renews its Lease, and how often a controller reads all Leases.
pub const RENEWAL_PERIOD: Duration = Duration::from_secs(10);
/// An agent is considered down when its Lease has not changed for this long.
pub const LEASE_DURATION: Duration = Duration::from_secs(30);

/// What is known of the agents.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Agents {
    /// The Leases have not been read yet, or cannot be read.
    #[default]
    Unknown,
    /// Whether each agent is still renewing its Lease, by node ID. Agents of older releases have no Lease, and neither does an agent
    /// that uses the embedded store.
    Leases(Leases),
}

/// What the Leases say, by node ID.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Leases {
    is_up: BTreeMap<String, bool>,
    /// The Leases that have not been seen to change yet.
    unconfirmed: BTreeSet<String>,
}

impl IntoIterator for Leases {
    type Item = (String, bool);
    type IntoIter = btree_map::IntoIter<String, bool>;

    fn into_iter(self) -> Self::IntoIter {
        self.is_up.into_iter()
    }
}

impl<const N: usize> From<[(String, bool); N]> for Leases {
    fn from(is_up: [(String, bool); N]) -> Self {
        Self {
            is_up: is_up.into(),
            unconfirmed: BTreeSet::new(),
        }
    }
}

impl Agents {
    /// The value for a store that has no Leases.
    pub fn without_leases() -> Self {
        Self::Leases(Leases::default())
    }

    /// What a controller knows after it has read these renewals of one host's Lease, one in each period.
    #[cfg(test)]
    pub fn after_reads(node: &str, reads: &[&str]) -> Self {
        let mut renewals = Renewals::default();
        let mut now = Instant::now();
        let mut agents = Self::Unknown;
        for renewal in reads {
            let seen = BTreeMap::from([(node.to_owned(), (*renewal).to_owned())]);
            agents = renewals.observe(Some(seen), now);
            now += RENEWAL_PERIOD;
        }
        agents
    }

    /// Whether this host's agent is known to have stopped renewing its Lease.
    pub fn is_down(&self, node: &str) -> bool {
        matches!(self, Self::Leases(leases) if leases.is_up.get(node) == Some(&false))
    }

    /// Whether this host's agent is down, or has a Lease that was not seen to change yet. Also true while the Leases are unknown.
    pub fn may_be_down(&self, node: &str) -> bool {
        match self {
            Self::Unknown => true,
            Self::Leases(leases) => self.is_down(node) || leases.unconfirmed.contains(node),
        }
    }

    /// Whether this host's agent is renewing its Lease. Also true while the Leases are unknown.
    pub fn may_renew(&self, node: &str) -> bool {
        match self {
            Self::Unknown => true,
            Self::Leases(leases) => leases.is_up.get(node) == Some(&true),
        }
    }
}

/// The last renewal of each Lease, when it was first seen, and whether another was seen before it, by node ID.
#[derive(Debug, Default)]
pub(super) struct Renewals(BTreeMap<String, (String, Instant, bool)>);

impl Renewals {
    /// Records one read of the Leases. `seen` holds the renewal times by node ID, or is `None` if the read failed. After a failed read,
    /// all timeouts start again, because the agents may not have been able to reach the store either.
    pub(super) fn observe(
        &mut self,
        seen: Option<BTreeMap<String, String>>,
        now: Instant,
    ) -> Agents {
        let before = std::mem::take(&mut self.0);
        let Some(seen) = seen else {
            return Agents::Unknown;
        };
        let mut leases = Leases::default();
        for (node, renewal) in seen {
            let unchanged = before.get(&node).filter(|(known, ..)| *known == renewal);
            let since = unchanged.map_or(now, |(_, since, _)| *since);
            let has_changed =
                unchanged.map_or(before.contains_key(&node), |(.., changed)| *changed);
            if !has_changed {
                leases.unconfirmed.insert(node.clone());
            }
            leases
                .is_up
                .insert(node.clone(), now.duration_since(since) < LEASE_DURATION);
            self.0.insert(node, (renewal, since, has_changed));
        }
        Agents::Leases(leases)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_is_down_when_its_lease_was_seen_unchanged_for_its_whole_duration() {
        let (mut renewals, begin) = (Renewals::default(), Instant::now());
        let mut look = |seconds: u64, renewal: Option<&str>| {
            let seen = renewal.map(|renewal| [("a".to_owned(), renewal.to_owned())].into());
            renewals.observe(seen, begin + Duration::from_secs(seconds))
        };
        assert!(look(0, Some("1970")).may_renew("a"), "its clock is wrong");
        assert!(!look(29, Some("1970")).is_down("a"));
        let down = look(30, Some("1970"));
        assert!(down.is_down("a") && !down.may_renew("a"));
        assert!(!down.is_down("b") && !down.may_renew("b"), "it has none");
        assert!(!look(40, Some("1971")).is_down("a"));
        assert_eq!(look(50, None), Agents::Unknown);
        assert!(!look(90, Some("1971")).is_down("a"), "the store was away");
        assert!(look(120, Some("1971")).is_down("a"));
    }
}
