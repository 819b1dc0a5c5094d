//! Tests that pods with the same volumes cannot get one each.

use std::collections::BTreeSet;

use super::super::order::needed_first;
use super::super::plan;
use super::super::view::View;
use super::*;
use crate::model::workload::{Claim, ClusterUpdate, Update, VolumeSummary};

/// It comes before `HANDLE`.
const FIRST: &str = "pvc-0";

/// A pod on node `a` and one on node `b`, which both have two volumes. `change` is applied to the first volume.
fn rivals(change: fn(&mut PodClaim, &mut PersistentVolume)) -> View {
    let mut view = View::default();
    let mut claims = Vec::new();
    for handle in [HANDLE, FIRST] {
        let mut used = PodClaim {
            key: handle.into(),
            is_ephemeral: false,
            is_mounted: true,
        };
        let mut source = PersistentVolume {
            handle: handle.into(),
            claim: handle.into(),
            ..source()
        };
        if handle == FIRST {
            change(&mut used, &mut source);
        }
        let claim = Claim {
            uid: source.claim_uid.clone(),
            volume: handle.into(),
            owner: None,
        };
        view.apply(ClusterUpdate::Claims(Update::One(
            handle.into(),
            Some(claim),
        )));
        view.apply(ClusterUpdate::PersistentVolumes(Update::One(
            handle.into(),
            Some(source),
        )));
        claims.push(used);
    }
    for node in ["a", "b"] {
        let pod = Pod {
            claims: claims.clone(),
            ..pod(node, node)
        };
        view.apply(ClusterUpdate::Pods(Update::One(node.into(), Some(pod))));
    }
    view
}

/// The nodes that some replica would admit to the second volume.
fn candidates(view: &View) -> Vec<String> {
    let mut facts = facts(&[]);
    facts.users = view.users(HANDLE);
    for (name, node) in &mut facts.nodes {
        node.needs_first = needed_first(view, &facts.users, name);
    }
    let changes = plan::changes(&ready_volume(), &facts);
    changes.iter().map(|change| change.node().into()).collect()
}

fn give_first_to_b(view: &mut View, ending: Vec<String>) -> BTreeSet<String> {
    let volume = VolumeSummary {
        nodes: vec!["b".into()],
        ending,
        ..VolumeSummary::default()
    };
    view.apply(ClusterUpdate::Volumes(Update::One(
        FIRST.into(),
        Some(volume),
    )))
}

#[test]
fn the_second_volume_goes_to_the_node_that_has_the_first() {
    let mut view = rivals(|_, _| {});
    assert_eq!(needed_first(&view, &view.users(FIRST), "a"), None);
    assert_eq!(candidates(&view), [""; 0]);
    give_first_to_b(&mut view, vec!["b".into()]);
    assert_eq!(
        candidates(&view),
        [""; 0],
        "an ending admission may be lost"
    );
    assert!(give_first_to_b(&mut view, Vec::new()).contains(HANDLE));
    assert_eq!(candidates(&view), ["b"]);
}

#[test]
fn no_pod_waits_for_a_shared_volume_or_for_one_that_it_does_not_mount() {
    let shared = rivals(|_, source| source.access_modes = vec!["ReadWriteMany".into()]);
    let unused = rivals(|claim, _| claim.is_mounted = false);
    for view in [shared, unused] {
        assert_eq!(candidates(&view), ["a", "b"]);
    }
}

#[test]
fn a_pod_that_has_inherited_the_second_volume_gets_the_first() {
    let mut view = rivals(|_, _| {});
    let inherited = VolumeSummary {
        nodes: vec!["b".into()],
        ..VolumeSummary::default()
    };
    view.apply(ClusterUpdate::Volumes(Update::One(
        HANDLE.into(),
        Some(inherited),
    )));
    let users = view.users(FIRST);
    assert_eq!(needed_first(&view, &users, "a").as_deref(), Some(HANDLE));
    assert_eq!(needed_first(&view, &users, "b"), None);
    let freed = Update::One(HANDLE.into(), Some(VolumeSummary::default()));
    assert!(view.apply(ClusterUpdate::Volumes(freed)).contains(FIRST));
    assert_eq!(needed_first(&view, &users, "a"), None);
}

#[test]
fn a_pod_takes_no_volume_while_its_other_one_could_be_inherited() {
    let mut view = rivals(|_, _| {});
    // Node `a` has the second volume for a pod that needs only that. Its successor will need both.
    view.apply(ClusterUpdate::Pods(Update::One("a".into(), None)));
    let held = VolumeSummary {
        nodes: vec!["a".into()],
        ..VolumeSummary::default()
    };
    view.apply(ClusterUpdate::Volumes(Update::One(
        HANDLE.into(),
        Some(held),
    )));
    let needed = needed_first(&view, &view.users(FIRST), "b");
    assert_eq!(needed.as_deref(), Some(HANDLE));
}

#[test]
fn pods_that_have_inherited_one_volume_each_are_told_so() {
    let mut volume = ready_volume();
    let mut facts = facts(&[pod("a", "a"), pod("b", "b")]);
    plan::changes(&volume, &facts)[0].apply(&mut volume, "id".into());
    facts.nodes.get_mut("a").unwrap().needs_first = Some(FIRST.into());
    let wait = plan::wait(Some(&volume), &facts, &facts.users[1]).unwrap();
    assert!(wait.message.contains("waits for volume pvc-0"), "{wait:?}");
}
