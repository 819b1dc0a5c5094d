//! Decides what each node is told about its volumes that move, have moved, have failed over or are forgotten. Pure.
//!
//! The hosts come from a Volume's spec, so that no agent can make itself a path to another host's volume.

use std::collections::BTreeMap;

use zvolt_proto::access::Relocation;

use super::super::holders::{Consumer, publish_context};
use crate::channel::messages::encode_export;
use crate::model::capability::Capability;
use crate::model::forgotten::Forgettable as _;
use crate::model::volume::copies::ArrivalKind;
use crate::model::volume::{NamespaceAdmission, Volume};

/// The messages about one volume, by the host NQN of the node.
pub(super) type ByNode = BTreeMap<String, Relocation>;

pub(super) fn of_volume(volume: &Volume) -> ByNode {
    let (spec, mut all) = (&volume.spec, ByNode::new());
    let former = spec
        .arrival
        .iter()
        .flat_map(|arrival| &arrival.former_admissions);
    let former: Vec<_> = former.cloned().map(NamespaceAdmission::from).collect();
    let is_failover = volume.last_arrival(ArrivalKind::Failover).is_some();
    let moves_to = volume.relocation().moves_to();
    let is_pending = volume.pending_arrival().is_some();
    for admission in volume.namespaces() {
        let has_moved = !is_failover
            && former
                .iter()
                .any(|old| old.device_uuid == admission.device_uuid);
        if has_moved || moves_to.is_some() {
            let message = all.entry(admission.initiator_id.clone()).or_default();
            message.kept = Some(encode_export(&admission));
            message.hosts = vec![spec.owner_node.clone()];
            message.hosts.extend(moves_to.map(|to| to.node.clone()));
        }
    }
    // Until a move is complete, the old context still serves to publish a staged volume.
    if let Some(arrival) = spec.arrival.as_ref().filter(|_| is_failover || !is_pending) {
        for mapping in &volume.status.mapped_initiators {
            let message = all.entry(mapping.initiator_id.clone()).or_default();
            message.arrival = arrival.number;
            if !is_pending && volume.is_published(&mapping.initiator_id) {
                let capability = Capability {
                    mode: mapping.access_mode,
                    ..Capability::default()
                };
                let consumer = Consumer::new(&mapping.node_name, capability, mapping.read_only);
                message.publish_context = publish_context(volume, &consumer).unwrap_or_default();
            }
        }
        for admission in former.iter().filter(|_| is_failover && !is_pending) {
            let message = all.entry(admission.initiator_id.clone()).or_default();
            message.arrival = arrival.number;
            message.lost = Some(encode_export(admission));
            message.hosts_off.clone_from(&arrival.hosts_off);
        }
    }
    if volume.is_forgotten() {
        // The host may still serve other pools, whose shares a node would shut down too. It notices a silent NFS server by itself.
        let off = volume.shares().next().is_none().then_some(&spec.owner_node);
        for admission in volume
            .admissions()
            .into_iter()
            .map(NamespaceAdmission::from)
        {
            let message = Relocation {
                lost: Some(encode_export(&admission)),
                hosts_off: Vec::from_iter(off.cloned()),
                ..Relocation::default()
            };
            all.insert(admission.initiator_id, message);
        }
    }
    for message in all.values_mut() {
        message.volume.clone_from(&volume.metadata.name);
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::volume::copies::Place;
    use crate::model::volume::{Admission, ShareAdmission};
    use crate::store::conformance;

    fn attached() -> Volume {
        let mut volume = conformance::volume("v");
        let admission = NamespaceAdmission::new("node", "nqn.a".into(), "v", 7, 1025);
        volume.status.admissions = vec![Admission::Namespace(admission)];
        volume
    }

    fn place(node: &str) -> Place {
        Place {
            node: node.into(),
            base: "tank".into(),
        }
    }

    fn told(volume: &Volume) -> Option<Relocation> {
        of_volume(volume).remove("node")
    }

    #[test]
    fn volume_move_names_the_hosts_of_a_namespace_until_its_admission_ends() {
        let mut volume = attached();
        assert_eq!(told(&volume), None);
        for (from, to) in [("storage0", "b"), ("b", "c")] {
            volume.spec.move_to = Some(place(to));
            assert_eq!(told(&volume).unwrap().hosts, [from, to]);
            volume.relocate(&place(to), ArrivalKind::Move);
            assert_eq!(told(&volume).unwrap().hosts, [to]);
            volume.status.arrival.number += 1;
            assert_eq!(told(&volume).unwrap().lost, None);
        }
        volume.status.admissions.clear();
        assert_eq!(told(&volume), None);
    }

    #[test]
    fn replica_failover_gives_up_a_namespace_only_once_it_is_complete() {
        let mut volume = attached();
        volume
            .relocate(&place("b"), ArrivalKind::Failover)
            .hosts_off = vec!["storage0".into()];
        assert_eq!(told(&volume), None);
        volume.status.arrival.number = 1;
        let message = told(&volume).unwrap();
        assert_eq!(
            (message.kept, message.lost.unwrap().name),
            (None, "nqn.a".to_owned())
        );
        assert_eq!(message.hosts_off, ["storage0"]);
    }

    #[test]
    fn a_forgotten_share_does_not_declare_its_server_off() {
        let mut volume = conformance::volume("v");
        volume.status.admissions = vec![Admission::Share(ShareAdmission::new("node", "v"))];
        volume.metadata.annotations.forgotten = Some(volume.forgotten_mark());
        let message = told(&volume).unwrap();
        assert!(message.lost.is_some());
        assert!(message.hosts_off.is_empty());
    }
}
