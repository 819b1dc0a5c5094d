//! Decides whether a failover would leave another copy served (rule 16). Pure.

use std::collections::BTreeMap;

use super::inquiry::Reply;
use crate::agent::copies::busy;
use crate::agent::host::copy_record::{CopyRecord, Role};
use crate::agent::host::failure::Failure;
use crate::model::failover_check::Candidate;
use crate::model::volume::Volume;
use crate::model::volume::copies::{CopyState, Place};

/// What the hosts say about the other copies of one volume.
pub(super) struct Rivals<'a> {
    pub candidate: &'a Candidate,
    /// As it is before the failover.
    pub volume: &'a Volume,
    /// The copy that is to be served, and its record.
    pub place: &'a Place,
    pub record: &'a CopyRecord,
    pub replies: &'a BTreeMap<String, Reply>,
}

impl Rivals<'_> {
    fn copies(&self) -> Vec<(Place, &CopyRecord)> {
        let mut all = vec![(self.place.clone(), self.record)];
        for (node, reply) in self.replies {
            let Reply::Copies(copies) = reply else {
                continue;
            };
            for copy in copies
                .iter()
                .filter(|copy| copy.record.lineage == self.record.lineage)
            {
                all.push((
                    Place {
                        node: node.clone(),
                        base: copy.base.clone(),
                    },
                    &copy.record,
                ));
            }
        }
        all
    }

    fn is_declared_off(&self, place: &Place) -> bool {
        self.candidate.hosts_off.contains(&place.node)
    }

    /// Fails if a host that is declared to be off may still serve the volume. One whose pool has failed cannot.
    pub(super) fn check_hosts_off(&self) -> Result<(), Failure> {
        let status = &self.volume.status;
        let may_be_attached = !status.was_ready || !status.published_initiators.is_empty();
        for from in self
            .candidate
            .from
            .iter()
            .filter(|from| self.is_declared_off(from))
        {
            let node = &from.node;
            if self
                .copies()
                .iter()
                .any(|(place, record)| place == from && record.role == Role::Served)
            {
                return Err(busy(format!(
                    "{node} is not off, because its agent answers and serves the volume: leave out --host-is-off, and add it afterwards \
                     if pods hang"
                )));
            }
            if may_be_attached && matches!(self.replies.get(node), Some(Reply::NoAgent)) {
                return Err(busy(format!(
                    "{node} is not off, because it refuses connections, and its kernel serves nodes without an agent: power it off, or \
                     start its agent and leave out --host-is-off"
                )));
            }
        }
        Ok(())
    }

    /// Fails if a host that has to step down cannot be told to.
    pub(super) fn check_reachable(&self) -> Result<(), Failure> {
        for Place { node, .. } in self
            .candidate
            .from
            .iter()
            .filter(|from| !self.is_declared_off(from))
        {
            let why = match self.replies.get(node) {
                Some(Reply::Copies(_) | Reply::Unknown) => continue,
                Some(Reply::Silent(why)) => why.as_str(),
                Some(Reply::NoAgent) | None => "it is not running",
            };
            return Err(busy(format!(
                "{} cannot tell the agent of {node} to stop serving the volume ({why}): repair that, or make sure that the host is \
                 powered off and pass --host-is-off {node}",
                self.place.node
            )));
        }
        Ok(())
    }

    /// Fails if the volume has gone to a place that the store has forgotten, and that would therefore not be told to stop.
    pub(super) fn check_none_is_forgotten(&self) -> Result<(), Failure> {
        let copies = self.copies();
        let newest = copies.iter().map(|(_, record)| record.epoch).max();
        for (place, record) in copies
            .iter()
            .filter(|(_, record)| Some(record.epoch) == newest)
        {
            let served = match &record.source {
                _ if record.role == Role::Served => place,
                Some(source) if self.may_serve_unheard(source) => source,
                _ => continue,
            };
            let is_known = served == self.place
                || self.candidate.from.contains(served)
                || self
                    .volume
                    .copy_at(served)
                    .is_some_and(|copy| copy.state == CopyState::FailedOver);
            if !is_known {
                let Place { node, base } = served;
                return Err(busy(format!(
                    "the store is older than the pools, and the volume has gone to {served} since: pass --to {base} --host {node}, or, \
                     if that host is lost, --host-is-off {node}"
                )));
            }
        }
        Ok(())
    }

    /// Whether nothing says that this place has stopped serving.
    fn may_serve_unheard(&self, place: &Place) -> bool {
        self.replies
            .get(&place.node)
            .is_some_and(|reply| !matches!(reply, Reply::Copies(_)))
            && !self.is_declared_off(place)
            && !self.volume.former_places().contains(place)
    }
}

#[cfg(test)]
mod tests {
    use super::super::inquiry::ListedCopy;
    use super::*;

    #[test]
    fn rule_16_a_host_counts_as_off_only_without_signs_that_it_serves() {
        let has = |role| {
            Reply::Copies(vec![ListedCopy {
                base: "tank".into(),
                record: CopyRecord {
                    role,
                    ..CopyRecord::default()
                },
            }])
        };
        let volume = &crate::store::conformance::volume("v");
        for (reply, passes_with_flag, passes_without) in [
            (has(Role::Served), false, true),
            (has(Role::Diverged), true, true),
            (Reply::Copies(Vec::new()), true, true),
            (Reply::Unknown, true, true),
            (Reply::NoAgent, false, false),
            (Reply::Silent("timed out".into()), true, false),
        ] {
            let replies = &BTreeMap::from([(volume.place().node, reply)]);
            let passes = |hosts_off| {
                let rivals = Rivals {
                    candidate: &Candidate {
                        from: vec![volume.place()],
                        hosts_off,
                        ..Candidate::default()
                    },
                    volume,
                    place: &Place::default(),
                    record: &CopyRecord::default(),
                    replies,
                };
                rivals
                    .check_hosts_off()
                    .and(rivals.check_reachable())
                    .is_ok()
            };
            assert_eq!(
                passes(vec![volume.place().node]),
                passes_with_flag,
                "{replies:?}"
            );
            assert_eq!(passes(Vec::new()), passes_without, "{replies:?}");
        }
    }
}
