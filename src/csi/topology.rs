//! CSI topology with one segment, the network domain. It describes which storage hosts a node can reach, not which host owns a pool.
//! Otherwise the scheduler would keep pods off nodes that can reach their volumes.

use zvolt_proto::csi;

use crate::model::error::Error;
use crate::model::placement::Reach;
use crate::model::{names, quote};

/// The key of the segment. kubelet makes it a label of the Node.
pub const KEY: &str = crate::model::persistent_volume::NETWORK_DOMAIN_LABEL;

const FIELD: &str = "accessibility_requirements";

pub fn segment(domain: &str) -> csi::Topology {
    csi::Topology {
        segments: [(KEY.to_owned(), domain.to_owned())].into(),
    }
}

/// Parses the topology requirement of CreateVolume.
pub fn parse_requirement(given: Option<&csi::TopologyRequirement>) -> Result<Reach, Error> {
    let Some(given) = given else {
        return Ok(Reach::default());
    };
    let domains = |all: &[csi::Topology]| -> Result<Vec<String>, Error> {
        let named = all
            .iter()
            .map(|one| domain(one).ok_or_else(|| foreign_topology(one)));
        named.collect()
    };
    let (required, preferred) = (domains(&given.requisite)?, domains(&given.preferred)?);
    let is_not_requisite = |domain: &&String| !required.is_empty() && !required.contains(domain);
    if let Some(domain) = preferred.iter().find(is_not_requisite) {
        return Err(Error::invalid(format!(
            "{FIELD} prefer {KEY}={domain}, which is not among the requisite ones: name it there too"
        )));
    }
    Ok(Reach::new(
        Some(required).filter(|domains| !domains.is_empty()),
        preferred,
    ))
}

/// Parses the topology of GetCapacity. Without a topology, all pools are included. Returns `None` if no node of this driver can have this
/// topology.
pub fn parse_accessible(given: Option<&csi::Topology>) -> Option<Reach> {
    let domains = match given {
        None => None,
        // The provisioner sends an empty topology for nodes that report none.
        Some(given) if given.segments.is_empty() => Some(Vec::new()),
        Some(given) => Some(vec![domain(given)?]),
    };
    Some(Reach::new(domains, Vec::new()))
}

/// The network domain that a topology names; `None` if it is not a topology of this driver. Keys are case-insensitive
/// (CSI, Topology).
fn domain(topology: &csi::Topology) -> Option<String> {
    let mut segments = topology.segments.iter();
    let (Some((key, value)), None) = (segments.next(), segments.next()) else {
        return None;
    };
    let is_own = key.eq_ignore_ascii_case(KEY) && names::is_label_value(value);
    is_own.then(|| value.clone())
}

fn foreign_topology(topology: &csi::Topology) -> Error {
    let mut segments: Vec<_> = topology
        .segments
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    segments.sort_unstable();
    Error::invalid(format!(
        "{FIELD} name {}: a topology of this driver has one segment, {KEY}=NAME, as NodeGetInfo gives it",
        quote(&segments.join(","))
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::DRIVER_NAME;
    use crate::model::error::ErrorKind;
    use crate::model::placement::ANYWHERE;

    fn topology(segments: &[(&str, &str)]) -> csi::Topology {
        let owned = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
        csi::Topology {
            segments: segments.iter().map(owned).collect(),
        }
    }

    fn requirement(requisite: &[&str], preferred: &[&str]) -> csi::TopologyRequirement {
        let all = |names: &[&str]| names.iter().map(|name| segment(name)).collect();
        csi::TopologyRequirement {
            requisite: all(requisite),
            preferred: all(preferred),
        }
    }

    #[test]
    fn the_key_is_the_drivers_own() {
        assert_eq!(KEY, format!("topology.{DRIVER_NAME}/network"));
    }

    #[test]
    fn a_requirement_keeps_its_domains_and_their_order() {
        let domains = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        assert_eq!(parse_requirement(None), Ok(ANYWHERE.clone()));
        assert_eq!(
            parse_requirement(Some(&requirement(&["a", "b"], &["b"]))),
            Ok(Reach::new(Some(domains(&["a", "b"])), domains(&["b"])))
        );
        assert_eq!(
            parse_requirement(Some(&requirement(&[], &["b"]))),
            Ok(Reach::new(None, domains(&["b"])))
        );
        let upper = csi::TopologyRequirement {
            requisite: vec![topology(&[(&KEY.to_uppercase(), "a")])],
            preferred: Vec::new(),
        };
        assert_eq!(
            parse_requirement(Some(&upper)),
            Ok(Reach::new(Some(domains(&["a"])), Vec::new()))
        );
    }

    #[test]
    fn foreign_segments_are_refused_by_name() {
        for (segments, word) in [
            (vec![], "\"\""),
            (vec![("zone", "a")], "zone=a"),
            (vec![(KEY, "a"), ("zone", "b")], "zone=b"),
            (vec![(KEY, "")], KEY),
            (vec![(KEY, "a/b")], KEY),
            (vec![(KEY, "a\nb")], KEY),
        ] {
            for is_preferred in [false, true] {
                let mut given = requirement(&[], &[]);
                match is_preferred {
                    true => given.preferred.push(topology(&segments)),
                    false => given.requisite.push(topology(&segments)),
                }
                let refusal = parse_requirement(Some(&given)).unwrap_err();
                assert_eq!(refusal.kind, ErrorKind::InvalidArgument);
                assert!(refusal.message.contains(word), "{}", refusal.message);
                assert!(!refusal.message.contains('\n'), "{}", refusal.message);
            }
        }
        let stray = parse_requirement(Some(&requirement(&["a"], &["b"]))).unwrap_err();
        assert!(stray.message.contains("prefer"), "{}", stray.message);
    }
}
