//! Decides which storage hosts a node can reach, based on network domains.
//!
//! A network domain is a part of the network in which all machines reach each other. A storage host without a domain
//! can be reached from everywhere, and a node without a domain reaches only such hosts. So if nobody configures
//! domains, every host can be reached from everywhere.
//!
//! We do not give each storage host its own domain. If we did, only the nodes in that host's domain could use its volumes, and no node
//! could run a pod with volumes on two hosts.

/// From where a volume must be reachable.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reach {
    /// The volume must be reachable from one of these domains. If the list is empty, it must be reachable by nodes without a
    /// domain. `None` requires nothing.
    required: Option<Vec<String>>,
    /// The domains from which the volume should be reachable, the best first.
    preferred: Vec<String>,
}

/// No requirement.
pub static ANYWHERE: Reach = Reach {
    required: None,
    preferred: Vec::new(),
};

impl Reach {
    /// Requires one of the `required` domains, or none in particular if that is `None`. The `preferred` domains, which
    /// are a subset of them, are tried first.
    pub fn new(required: Option<Vec<String>>, preferred: Vec<String>) -> Self {
        Self {
            required,
            preferred,
        }
    }

    /// Whether any network domain is given.
    pub fn names_domains(&self) -> bool {
        let required = self.required.iter().flatten();
        required.chain(&self.preferred).next().is_some()
    }

    /// Ranks a storage host by its network domain, 0 being the best; `None` if the host cannot be reached.
    pub fn rank(&self, domain: Option<&str>) -> Option<usize> {
        let Some(domain) = domain else {
            return Some(0); // It is reachable from everywhere, so also from the best domain.
        };
        let matches = |named: &String| named == domain;
        let last = self.preferred.len();
        match (self.preferred.iter().position(matches), &self.required) {
            (Some(position), _) => Some(position),
            (None, Some(required)) => required.iter().any(matches).then_some(last),
            (None, None) => Some(last),
        }
    }

    /// Describes the required domains, for the error message when no storage host is in any of them.
    pub fn describe(&self) -> String {
        match self.required.as_deref().unwrap_or_default() {
            [] => "nodes without a network domain".to_owned(),
            domains => format!("network domain {}", domains.join(" or ")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn domains(names: &[&str]) -> Vec<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn preferred_domains_rank_first_in_their_order_and_required_ones_last() {
        let reach = Reach::new(Some(domains(&["a", "b", "c"])), domains(&["c", "a"]));
        let ranks = ["c", "a", "b", "d"].map(|domain| reach.rank(Some(domain)));
        assert_eq!(ranks, [Some(0), Some(1), Some(2), None]);
        assert_eq!(reach.describe(), "network domain a or b or c");
    }

    #[test]
    fn a_preference_alone_excludes_no_domain() {
        let reach = Reach::new(None, domains(&["b"]));
        assert_eq!(reach.rank(Some("b")), Some(0));
        assert_eq!(reach.rank(Some("a")), Some(1));
        assert!(reach.names_domains());
    }

    #[test]
    fn a_host_without_a_domain_is_reached_from_everywhere() {
        let bound = Reach::new(Some(domains(&["a"])), domains(&["a"]));
        let without = Reach::new(Some(Vec::new()), Vec::new());
        for reach in [&bound, &without, &ANYWHERE] {
            assert_eq!(reach.rank(None), Some(0), "{reach:?}");
        }
        assert_eq!(
            without.rank(Some("a")),
            None,
            "a node without a domain cannot reach a host that has one"
        );
        assert_eq!(ANYWHERE.rank(Some("a")), Some(0));
        assert!(!without.names_domains() && !ANYWHERE.names_domains());
    }
}
