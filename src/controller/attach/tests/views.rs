//! Tests which pods the view reports as users of a volume.

use super::super::view::View;
use super::*;
use crate::model::workload::{Claim, ClusterUpdate, Update};

fn one<T>(key: &str, object: T) -> Update<T> {
    Update::One(key.into(), Some(object))
}

fn claim() -> Claim {
    Claim {
        uid: "uid-claim".into(),
        volume: "pv".into(),
        owner: None,
    }
}

fn updates() -> [ClusterUpdate; 3] {
    [
        ClusterUpdate::Pods(one("shop/db", pod("db", "a"))),
        ClusterUpdate::Claims(one(CLAIM, claim())),
        ClusterUpdate::PersistentVolumes(one("pv", source())),
    ]
}

fn users_after(update: ClusterUpdate) -> usize {
    let mut view = View::default();
    for update in updates().into_iter().chain([update]) {
        view.apply(update);
    }
    view.users(HANDLE).len()
}

#[test]
fn a_volume_is_reconciled_whether_its_pod_pvc_or_pv_arrives_last() {
    for first in 0..3 {
        let (mut view, mut updates) = (View::default(), updates());
        updates.rotate_left(first);
        let woken = updates.clone().map(|update| view.apply(update));
        assert!(woken[2].contains(HANDLE), "{updates:?}");
        assert_eq!(view.users(HANDLE).len(), 1);
        assert!(updates.into_iter().all(|same| view.apply(same).is_empty()));
        let relisted = view.apply(ClusterUpdate::Pods(Update::All(Vec::new())));
        assert!(relisted.contains(HANDLE) && view.users(HANDLE).is_empty());
    }
}

#[test]
fn a_recreated_pvc_cannot_use_the_retained_pv_of_the_old_pvc() {
    let new = Claim {
        uid: "another".into(),
        ..claim()
    };
    assert_eq!(users_after(ClusterUpdate::Claims(one(CLAIM, new))), 0);
}

#[test]
fn a_pvc_cannot_use_a_pv_bound_to_another_pvc() {
    let others = PersistentVolume {
        claim: "bank/accounts".into(),
        ..source()
    };
    assert_eq!(
        users_after(ClusterUpdate::PersistentVolumes(one("pv", others))),
        0
    );
}

#[test]
fn only_the_pod_that_owns_the_pvc_can_use_an_ephemeral_volume() {
    let mut view = View::default();
    let mut ephemeral = pod("db", "a");
    ephemeral.claims[0].is_ephemeral = true;
    updates()
        .into_iter()
        .for_each(|update| drop(view.apply(update)));
    view.apply(ClusterUpdate::Pods(one("shop/db", ephemeral)));
    assert_eq!(view.users(HANDLE), []);
    let owned = Claim {
        owner: Some("uid-db".into()),
        ..claim()
    };
    view.apply(ClusterUpdate::Claims(one(CLAIM, owned)));
    assert_eq!(view.users(HANDLE).len(), 1);
}

#[test]
fn a_terminating_pod_is_live_unless_its_node_is_shut_down() {
    for (is_terminating, is_ready, is_out_of_service, is_live) in [
        (true, false, true, false),
        (true, false, false, true),
        (true, true, true, true),
        (false, false, true, true),
    ] {
        let pod = Pod {
            is_terminating,
            ..pod("db", "a")
        };
        let node = Node {
            is_ready,
            is_out_of_service,
            ..Node::default()
        };
        assert_eq!(pod.is_live_on(Some(node)), is_live, "{pod:?} {node:?}");
    }
}
