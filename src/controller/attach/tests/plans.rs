//! Tests of individual decisions of the plan.

use super::super::plan::{self, Change, FenceReason};
use super::*;
use crate::channel::notice::Notice;
use crate::controller::holders::{Consumer, check_publish};
use crate::model::access::AccessMode;
use crate::model::capability::Capability;
use crate::model::volume::conversion::Probe;
use crate::model::volume::{FsType, NamespaceAdmission, VolumeMode, VolumeType};

/// Applies all changes that are due, with an agent that responds at once.
fn settle(volume: &mut Volume, facts: &Facts, new_id: &str) {
    while let Some(change) = plan::changes(volume, facts).first() {
        change.apply(volume, new_id.into());
        run_agent(volume);
    }
}

fn admitted_nodes(volume: &Volume) -> Vec<&str> {
    let mapped = volume.status.mapped_initiators.iter();
    mapped.map(|m| m.node_name.as_str()).collect()
}

/// A volume whose admission `1` to node `a` is ending.
fn ending() -> Volume {
    let mut volume = ready_volume();
    settle(&mut volume, &facts(&[pod("db", "a")]), "1");
    settle(&mut volume, &facts(&[]), "unused");
    volume
}

fn with_a(mut facts: Facts, change: impl FnOnce(&mut NodeFacts)) -> Facts {
    change(facts.nodes.get_mut("a").unwrap());
    facts
}

#[test]
fn rule_04_the_older_pod_gets_the_volume_and_the_other_is_told_who_has_it() {
    let (mut volume, facts) = (ready_volume(), facts(&[pod("db-0", "a"), pod("db-1", "b")]));
    settle(&mut volume, &facts, "1");
    assert_eq!(admitted_nodes(&volume), ["a"]);
    let notice = |node| plan::notice(Some(&volume), &facts, node);
    assert!(matches!(notice("a"), Some(Notice::Admitted { .. })));
    assert!(
        matches!(notice("b"), Some(Notice::Waiting(why)) if why.contains("shop/db-0 on node a"))
    );
    assert_eq!(notice("c"), None);
}

#[test]
fn rule_04_an_ending_admission_is_fenced_only_on_evidence() {
    let volume = ending();
    let reason = |change: fn(&mut NodeFacts)| {
        let facts = with_a(facts(&[pod("db", "b")]), change);
        match plan::changes(&volume, &facts).as_slice() {
            [] => None,
            [Change::Fence(_, reason)] => Some(*reason),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(reason(|_| {}), None);
    assert_eq!(reason(|a| a.is_connected = false), None);
    assert_eq!(reason(|a| a.object = Some(Node::default())), None);
    assert_eq!(reason(|a| a.released = Some("0".into())), None);
    assert_eq!(
        reason(|a| a.released = Some("1".into())),
        Some(FenceReason::Released)
    );
    assert_eq!(reason(|a| a.object = None), Some(FenceReason::NodeDeleted));
    assert_eq!(reason(|a| a.is_given_up = true), Some(FenceReason::GivenUp));
    assert_eq!(reason(|a| a.is_unheard = true), Some(FenceReason::Unheard));
    let taint = |a: &mut NodeFacts| a.object.as_mut().unwrap().is_out_of_service = true;
    assert_eq!(reason(taint), Some(FenceReason::OutOfService));
}

#[test]
fn rule_04_deleting_the_node_object_does_not_fence_a_live_pod() {
    let facts = with_a(facts(&[pod("db", "a")]), |a| {
        (a.object, a.is_connected) = (None, false);
    });
    assert_eq!(plan::changes(&ending(), &facts), []);
}

#[test]
fn no_admission_for_an_unconnected_node_or_a_terminating_pod() {
    let unconnected = with_a(facts(&[pod("db", "a")]), |a| a.is_connected = false);
    let mut terminating = facts(&[pod("db", "a")]);
    terminating.users[0].pod.is_terminating = true;
    for facts in [unconnected, terminating] {
        assert_eq!(plan::changes(&ready_volume(), &facts), []);
    }
}

#[test]
fn an_admission_by_controller_publish_is_adopted_only_if_a_pod_uses_it() {
    let mut volume = ready_volume();
    volume.status.mapped_initiators = vec![conformance::initiator("a")];
    run_agent(&mut volume);
    assert_eq!(plan::changes(&volume, &facts(&[])), []);
    settle(&mut volume, &facts(&[pod("db", "a")]), "1");
    assert!(volume.status.mapped_initiators[0].direct.is_some());
}

#[test]
fn rule_05_a_pod_that_may_only_read_does_not_get_the_ending_admission_of_a_writer() {
    let mut facts = facts(&[pod("db", "a")]);
    facts.users[0].source.access_modes = vec!["ReadOnlyMany".into()];
    let mut volume = ending();
    assert_eq!(plan::changes(&volume, &facts), []);
    settle(
        &mut volume,
        &with_a(facts, |a| a.released = Some("1".into())),
        "2",
    );
    let mapping = &volume.status.mapped_initiators[0];
    assert_eq!(
        (mapping.access_mode, mapping.read_only),
        (AccessMode::MultiNodeReaderOnly, true)
    );
}

#[test]
fn a_node_keeps_using_the_network_after_the_pool_has_moved_to_it() {
    let (mut volume, facts) = (ready_volume(), facts(&[pod("db", "a")]));
    settle(&mut volume, &facts, "1");
    let host = &volume.status.published_initiators[0];
    let nqn = volume.status.target_nqn.clone().unwrap();
    volume.status.admissions = vec![NamespaceAdmission::new(host, nqn, HANDLE, 7, 9).into()];
    volume.spec.owner_node = "a".into();
    let Some(Notice::Admitted { context, .. }) = plan::notice(Some(&volume), &facts, "a") else {
        panic!("expected Notice::Admitted");
    };
    assert_ne!(context["ownerNode"], "a");
}

#[test]
fn rule_04_a_raw_volume_is_converted_only_after_its_raw_admission_has_ended() {
    let mut volume = ready_volume();
    volume.spec.volume_mode = VolumeMode::Block;
    let mut mover = facts(&[pod("mover", "a")]);
    mover.users[0].source.is_raw = true;
    settle(&mut volume, &mover, "1");
    // The next pod is on the same node, which has not released the raw device yet.
    let mounting = facts(&[pod("db", "a")]);
    settle(&mut volume, &mounting, "unused");
    assert!(matches!(
        plan::notice(Some(&volume), &mounting, "a"),
        Some(Notice::Ending(_))
    ));
    assert!(!volume.spec.wants_filesystem);

    let released = with_a(mounting, |node| node.released = Some("1".into()));
    let current = volume.metadata.generation;
    for generation in [current - 1, current] {
        settle(&mut volume, &released, "unused");
        assert!(volume.spec.wants_filesystem && admitted_nodes(&volume).is_empty());
        assert!(matches!(
            plan::notice(Some(&volume), &released, "a"),
            Some(Notice::Waiting(why)) if why.contains("running and upgraded")
        ));
        volume.status.probe = Some(Box::new(Probe {
            generation,
            fs_type: Some(FsType::Xfs),
            ..Probe::default()
        }));
    }
    settle(&mut volume, &released, "2");
    assert_eq!(volume.filesystem_on_zvol(), Some(FsType::Xfs));
    assert_eq!(admitted_nodes(&volume), ["a"]);
}

#[test]
fn rule_04_two_nodes_share_a_write_only_if_they_may_share_the_volume() {
    let go_together = |mode: &str, second_node| {
        let mut facts = facts(&[pod("db-0", "a"), pod("db-1", second_node)]);
        for user in &mut facts.users {
            user.source.access_modes = vec![mode.into()];
        }
        let changes = plan::changes(&ready_volume(), &facts);
        assert!(!changes[0].goes_with(&Change::Fence("c".into(), FenceReason::GivenUp)));
        changes[0].goes_with(&changes[1])
    };
    assert!(go_together("ReadOnlyMany", "b"));
    assert!(!go_together("ReadOnlyMany", "a"));
    assert!(!go_together("ReadWriteOnce", "b"));
}

#[test]
fn rule_04_a_newcomer_waits_for_a_fence_unless_it_joins_its_like_on_a_share() {
    let may_join = |volume_type, mode, staying: &[&str]| {
        let consumer = |node: &str| {
            Consumer::new(
                node,
                Capability {
                    mode,
                    ..Capability::default()
                },
                false,
            )
        };
        let mut volume = ready_volume();
        volume.spec.volume_type = volume_type;
        volume.status.mapped_initiators = staying
            .iter()
            .map(|node| consumer(node).mapping())
            .collect();
        run_agent(&mut volume);
        check_publish(&volume, &consumer("new")).unwrap();
        volume
            .status
            .published_initiators
            .push(consumer("leaving").host);
        check_publish(&volume, &consumer("new")).is_ok()
    };
    assert!(may_join(
        VolumeType::Filesystem,
        AccessMode::MultiNodeMultiWriter,
        &["a"]
    ));
    assert!(!may_join(
        VolumeType::Filesystem,
        AccessMode::MultiNodeMultiWriter,
        &[]
    ));
    assert!(!may_join(
        VolumeType::Block,
        AccessMode::MultiNodeReaderOnly,
        &["a"]
    ));
}
