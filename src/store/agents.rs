//! Which agents run. In a cluster, each agent renews a Lease, and controllers look whether it changes. Pure.
//!
//! The time in a Lease is never compared with a clock: those of two machines may differ.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How often an agent renews its Lease, and how often a controller looks at all of them.
pub const RENEWAL_PERIOD: Duration = Duration::from_secs(10);
/// How long a Lease has to stay unchanged until its agent counts as down.
pub const LEASE_DURATION: Duration = Duration::from_secs(30);

/// What is known of the agents.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Agents {
    /// The Leases have not been read yet, or cannot be read.
    #[default]
    Unknown,
    /// Whether each agent with a Lease renews it, by its node ID. Agents of older releases have none, and neither has that of the
    /// embedded store.
    Leases(BTreeMap<String, bool>),
}

impl Agents {
    /// Those of a store that has no Leases.
    pub fn without_leases() -> Self {
        Self::Leases(BTreeMap::new())
    }

    /// Whether this host's agent is known to have stopped renewing its Lease.
    pub fn is_down(&self, node: &str) -> bool {
        matches!(self, Self::Leases(leases) if leases.get(node) == Some(&false))
    }

    /// Whether this host's agent renews a Lease, or may do so.
    pub fn may_renew(&self, node: &str) -> bool {
        match self {
            Self::Unknown => true,
            Self::Leases(leases) => leases.get(node) == Some(&true),
        }
    }
}

/// The last renewal of each Lease, and when it was first seen, by node ID.
#[derive(Debug, Default)]
pub(super) struct Renewals(BTreeMap<String, (String, Instant)>);

impl Renewals {
    /// Takes note of a look at the Leases: the renewal times by node ID, or `None` if it has failed. Agents may not have reached
    /// the store either then, so each gets its whole time again.
    pub(super) fn observe(
        &mut self,
        seen: Option<BTreeMap<String, String>>,
        now: Instant,
    ) -> Agents {
        let before = std::mem::take(&mut self.0);
        let Some(seen) = seen else {
            return Agents::Unknown;
        };
        let mut leases = BTreeMap::new();
        for (node, renewal) in seen {
            let unchanged = before.get(&node).filter(|(known, _)| *known == renewal);
            let since = unchanged.map_or(now, |(_, since)| *since);
            leases.insert(node.clone(), now.duration_since(since) < LEASE_DURATION);
            self.0.insert(node, (renewal, since));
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
