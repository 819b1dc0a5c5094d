//! Replicas of volumes, and volumes that change pools.

use super::*;
use crate::controller::intents::{Mode, carry_out};
use crate::controller::moves::{Outcome, advance};
use crate::model::parameters::Changes;
use crate::model::volume::copies::{MovePhase, MoveStatus, Place};
use crate::model::volume::reason;

fn pairs(text: &str) -> std::collections::HashMap<String, String> {
    let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
    pairs.map(|(k, v)| (k.to_owned(), v.to_owned())).collect()
}

fn class(name: &str, parameters: &str) -> csi::CreateVolumeRequest {
    request_with(|r| {
        r.name = name.into();
        r.parameters.extend(pairs(parameters));
    })
}

/// The hosts `a` and `b` have a pool `tank` of the same size, and `b` also has `backup`.
async fn two_hosts() -> Cluster {
    let cluster = Cluster::without_owner(Agent::Succeeds);
    let pools = [pool("tank", 9 * GIB), pool("backup", 9 * GIB)];
    let hosts = cluster.controller.store.storage_nodes();
    for (name, count) in [("a", 1), ("b", 2)] {
        cluster.report_pools(name, pools[..count].to_vec()).await;
        let mut host = hosts.get(name).await.unwrap().unwrap();
        host.status.copies = Some(Default::default());
        hosts.update_status(host).await.unwrap();
    }
    cluster
}

/// Where the volume and its replica are.
async fn places(cluster: &Cluster, name: &str) -> String {
    let volume = cluster
        .controller
        .find_volume(name, deadline())
        .await
        .unwrap();
    let replica = volume.spec.replica.as_ref().map(Place::to_string);
    format!(
        "{}, {}",
        volume.place(),
        replica.as_deref().unwrap_or("none")
    )
}

async fn modify(cluster: &Cluster, name: &str, parameters: &str) -> Result<(), Error> {
    let changes = Changes::parse(&pairs(parameters)).unwrap();
    Box::pin(cluster.controller.modify(name, changes, deadline())).await
}

async fn edit_spec(cluster: &Cluster, change: impl Fn(&mut Volume)) {
    loop {
        let mut volume = cluster.volume().await.unwrap();
        change(&mut volume);
        if cluster
            .controller
            .store
            .volumes()
            .update_spec(volume)
            .await
            .is_ok()
        {
            return;
        }
    }
}

#[tokio::test]
async fn replica_and_volume_get_different_pools_and_only_a_replica_goes_to_a_drained_host() {
    let cluster = two_hosts().await;
    for (name, parameters, expected) in [
        (
            "u",
            "replicaPool=tank replicaHost=a",
            "tank on b, tank on a",
        ),
        ("v", "replicaPool=backup", "tank on a, backup on b"),
        (
            "w",
            "pool=backup replicaPool=tank replicaHost=b",
            "backup on b, tank on b",
        ),
    ] {
        cluster.create(&class(name, parameters)).await.unwrap();
        assert_eq!(places(&cluster, name).await, expected);
    }
    let hosts = cluster.controller.store.storage_nodes();
    let mut host = hosts.get("b").await.unwrap().unwrap();
    host.spec.unschedulable = true;
    hosts.update_spec(host).await.unwrap();
    let refused = cluster.create(&class("x", "pool=backup")).await;
    assert_refused(refused, ErrorKind::ResourceExhausted, "uncordon b");
    cluster
        .create(&class("y", "replicaPool=tank"))
        .await
        .unwrap();
    assert_eq!(places(&cluster, "y").await, "tank on a, tank on b");
}

#[tokio::test]
async fn without_a_volume_move_a_clone_of_a_clone_must_be_in_the_pool_of_its_class() {
    let cluster = two_hosts().await;
    cluster.create(&class("u", "")).await.unwrap();
    let (mut v, mut w) = (class("v", ""), class("w", "pool=backup"));
    v.volume_content_source = Some(sources::from_volume("u"));
    w.volume_content_source = Some(sources::from_volume("v"));
    cluster.create(&v).await.unwrap();
    assert_refused(
        cluster.create(&w).await,
        ErrorKind::InvalidArgument,
        "a copy stays there",
    );
}

#[tokio::test]
async fn a_volume_matches_its_request_with_the_defaults_of_this_release_and_of_earlier_ones() {
    use crate::model::volume::AttachMode::{PerVolume, Pooled};
    let cluster = two_hosts().await;
    let request = class("v", "replicaPool=backup");
    for _ in 0..2 {
        cluster.create(&request).await.unwrap();
    }
    let mut old = cluster
        .controller
        .find_volume("v", deadline())
        .await
        .unwrap();
    assert_eq!(old.spec.attach, PerVolume);
    assert_eq!(old.spec.tuning.trim_interval, "1d");
    for other in ["attach=pooled", "trimInterval=off"] {
        let refused = cluster
            .create(&class("v", &format!("replicaPool=backup {other}")))
            .await;
        assert_refused(refused, ErrorKind::AlreadyExists, "differs");
    }
    old.spec.attach = Pooled;
    old.spec.tuning.trim_interval.clear();
    let upgraded = two_hosts().await;
    upgraded
        .controller
        .store
        .volumes()
        .create(old)
        .await
        .unwrap();
    upgraded.create(&request).await.unwrap();
}

#[tokio::test]
async fn replica_group_stays_in_one_pool() {
    const GROUP: &str = "replicaPool=tank replicaGroup=db";
    let cluster = two_hosts().await;
    let (u, v) = (class("u", GROUP), class("v", GROUP));
    tokio::try_join!(cluster.create(&u), cluster.create(&v)).unwrap();
    for name in ["u", "v"] {
        assert_eq!(places(&cluster, name).await, "tank on a, tank on b");
    }
    cluster.create(&class("w", "pool=backup")).await.unwrap();
    let joined = modify(&cluster, "w", GROUP).await;
    assert_refused(joined, ErrorKind::FailedPrecondition, "must be in one pool");
}

#[tokio::test]
async fn replica_changes_only_with_a_class_that_is_accepted() {
    let cluster = two_hosts().await;
    cluster.create(&class("v", "")).await.unwrap();
    let alone = modify(&cluster, "v", "replicaInterval=1m").await;
    assert_refused(alone, ErrorKind::InvalidArgument, "replicaPool");
    for (parameters, expected) in [
        ("replicaPool=tank", "tank on a, tank on b"),
        ("replicaPool=none", "tank on a, none"),
        ("replicaPool=backup sync=always", "tank on a, backup on b"),
    ] {
        modify(&cluster, "v", parameters).await.unwrap();
        assert_eq!(places(&cluster, "v").await, expected);
    }
    cluster.set_agent(Agent::Fails(reason::NO_SPACE));
    let rejected = modify(&cluster, "v", "replicaPool=none refreservation=auto").await;
    assert_refused(rejected, ErrorKind::ResourceExhausted, "ZFS says no");
    assert_eq!(places(&cluster, "v").await, "tank on a, backup on b");
}

#[tokio::test]
async fn replica_of_an_adopted_volume_is_chosen_once_a_host_can_take_it() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.create_default().await;
    cluster.set_agent(Agent::Silent);
    edit_spec(&cluster, |v| v.spec.tuning.replica_pool = "far".into()).await;
    let store = &*cluster.controller.store;
    assert_eq!(
        advance(store, &[], "pvc-1").await.unwrap(),
        Outcome::AwaitsHost
    );
    advance(store, &["peer".into()], "pvc-1").await.unwrap();
    assert_eq!(
        places(&cluster, "pvc-1").await,
        "tank on storage0, far on peer"
    );
}

#[tokio::test]
async fn volume_move_takes_snapshots_along_and_the_class_keeps_working() {
    let cluster = two_hosts().await;
    let store = &cluster.controller.store;
    let request = class("pvc-1", "replicaPool=backup");
    cluster.create(&request).await.unwrap();
    let snapshot = Box::pin(cluster.snapshot("s", "pvc-1")).await.unwrap();
    let mut restore = class("copy", "replicaPool=backup");
    restore.volume_content_source = Some(sources::from_snapshot(&snapshot.snapshot_id));
    edit_spec(&cluster, |v| v.spec.move_to = v.spec.replica.clone()).await;
    let release = |v: &mut Volume| {
        v.status.moving = Some(MoveStatus {
            to: v.spec.move_to.clone().unwrap(),
            phase: MovePhase::Released,
            ..MoveStatus::default()
        });
    };
    cluster.edit_status(release).await;
    let mut changes = store.volumes().watch(None);
    let mut wait_until = async |condition: fn(Volume) -> bool| {
        while !condition(cluster.volume().await.unwrap()) {
            let change = tokio::time::timeout(Duration::from_secs(20), changes.next());
            change.await.unwrap();
        }
    };
    tokio::spawn(carry_out(store.clone(), Mode::Cluster(None)));
    tokio::spawn(carry_out(store.clone(), Mode::Cluster(None)));
    wait_until(|v| v.pending_arrival().is_some()).await;
    assert_refused(
        cluster.create(&restore).await,
        ErrorKind::Unavailable,
        "changing pools",
    );
    let between = cluster.volume().await.unwrap();
    let context = crate::controller::holders::publish_context(&between, &writer("b"));
    assert_refused(context, ErrorKind::Unavailable, "changing pools");

    let arrive = |v: &mut Volume| {
        make_ready(v);
        v.status.moving = None;
        v.status.arrival.number = 1;
        v.status.arrival.snapshots = vec!["7".into()];
    };
    cluster.edit_status(arrive).await;
    wait_until(|v| v.spec.arrival.unwrap().has_snapshots).await;
    let spec = store.snapshots().get("s").await.unwrap().unwrap().spec;
    assert_eq!(spec.members[0].dataset_path, "backup/csi/block/pvc-1");
    assert_eq!(spec.pool_guid, guid_of("backup"));
    cluster.create(&request).await.unwrap();
    cluster.create(&restore).await.unwrap();
    modify(&cluster, "pvc-1", "replicaHost=b").await.unwrap();
    for name in ["pvc-1", "copy"] {
        assert_eq!(places(&cluster, name).await, "backup on b, tank on a");
    }
}
