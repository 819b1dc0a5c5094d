use super::*;
use crate::controller::requests::fixtures::{Interrupted, observed, place, replicated, volume};
use crate::store::full;

fn pool(guid: &str, node: &str) -> Pool {
    let mut pool = Pool::new(guid, node);
    pool.status.name = "tank".into();
    pool
}

fn in_pool(guid: &str, mut volume: Volume) -> Volume {
    volume.status.pool_guid = Some(guid.into());
    volume
}

#[test]
fn what_may_still_serve_is_not_forgotten() {
    let mut seen = observed(Vec::new());
    let pools = [pool("0", "storage0"), pool("1", "storage1")];
    let mut refusals = vec![
        (Gone::host(&seen, &pools, "storage0"), "is running"),
        (Gone::pool(&seen, &pools, "0"), "storage0 reports pool tank"),
        (
            Gone::pool(&seen, &pools, "tank"),
            "0 on storage0, 1 on storage1",
        ),
        (Gone::pool(&seen, &pools, "depot"), "no pool depot"),
    ];
    seen.setting.down.insert("storage0".into());
    seen.hosts[1].status.standby.push("0".into());
    refusals.push((
        Gone::host(&seen, &pools, "storage0"),
        "pool move 0 --to storage1",
    ));
    for (outcome, text) in refusals {
        assert!(outcome.unwrap_err().to_string().contains(text), "{text}");
    }
}

#[test]
fn a_new_pool_of_the_same_name_is_not_forgotten_with_the_old_one() {
    let seen = observed(vec![
        in_pool("9", volume("old")),
        in_pool("9", replicated("saved", "", 1)),
        in_pool("0", replicated("new", "", 1)),
    ]);
    let gone = Gone::pool(&seen, &[], "tank").unwrap();
    let fates = seen
        .volumes
        .iter()
        .map(|v| (gone.has_volume(v), gone.needs_failover(v)));
    assert_eq!(
        Vec::from_iter(fates),
        [(true, false), (true, true), (false, false)]
    );
    assert!(!gone.contains(&place(0)));
}

#[tokio::test]
async fn a_second_run_finishes_the_first_and_replicas_are_placed_anew() {
    let volumes = ["a", "b"].map(|name| {
        let mut volume = in_pool("0", replicated(name, "db", 1));
        volume.spec.tuning.replica_pool = "tank".into();
        volume
    });
    let store = Interrupted::with(volumes.into()).await;
    let pools = [pool("1", "storage1")];
    for (name, writes) in [("a", 1), ("b", usize::MAX)] {
        let mut seen = store.seen().await;
        seen.setting.down.insert("storage1".into());
        let gone = Gone::host(&seen, &pools, "storage1").unwrap();
        store.allow(writes);
        assert_eq!(forget(&store, &gone).await.is_ok(), name == "b");
        store.allow(usize::MAX);
        crate::controller::moves::advance(&store, &[], name)
            .await
            .unwrap();
    }
    for volume in store.seen().await.volumes {
        assert_eq!(volume.spec.replica, Some(place(2)));
        assert!(volume.status.copies.is_empty() && !volume.is_forgotten());
    }
    take_back(&store, &pools[0], "storage1").await.unwrap();
    for volume in store.seen().await.volumes {
        assert!(volume.copy_at(&place(1)).is_some() && volume.forgotten_copies().is_empty());
    }
}

#[tokio::test]
async fn what_has_left_a_forgotten_pool_can_return_once_that_is_adopted() {
    let store = Interrupted::with(vec![in_pool("9", volume("v"))]).await;
    let mut snapshot = full::snapshot("s");
    snapshot.spec.pool_guid = "9".into();
    store.snapshots().create(snapshot).await.unwrap();
    let gone = Gone::pool(&store.seen().await, &[], "9").unwrap();
    forget(&store, &gone).await.unwrap();
    let go_to = async |guid: &str| {
        store
            .report("v", |v| v.status.pool_guid = Some(guid.into()))
            .await;
        let repoint = |s: &mut Snapshot| s.spec.pool_guid = guid.into();
        edit(store.snapshots(), "s", repoint).await.unwrap();
    };
    go_to("1").await;
    take_back(&store, &pool("9", "storage0"), "storage0")
        .await
        .unwrap();
    go_to("9").await;
    let seen = store.seen().await;
    assert!(!seen.snapshots[0].is_forgotten());
    assert!(!seen.volumes[0].is_forgotten());
}

#[tokio::test]
async fn rule_15_the_deletion_of_a_forgotten_snapshot_is_not_recorded() {
    let store = Interrupted::with(vec![replicated("pvc-1", "", 1)]).await;
    let mut lost = full::snapshot("s");
    lost.spec.kind = snapshot::SnapshotKind::Single;
    mark(&mut lost);
    crate::controller::deletions::record_snapshot(&store, &lost)
        .await
        .unwrap();
    assert!(
        store.seen().await.volumes[0]
            .metadata
            .deletions()
            .is_empty()
    );
}
