//! Which pods count as users of a volume.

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
fn whichever_of_pod_claim_and_volume_comes_last_wakes_the_volume() {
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
fn a_new_claim_gives_no_access_to_the_retained_volume_of_an_old_one_with_its_name() {
    let new = Claim {
        uid: "another".into(),
        ..claim()
    };
    assert_eq!(users_after(ClusterUpdate::Claims(one(CLAIM, new))), 0);
}

#[test]
fn a_claim_gives_no_access_to_a_volume_that_it_names_but_that_is_bound_to_another() {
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
fn an_ephemeral_volume_is_only_that_of_the_pod_that_owns_its_claim() {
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
