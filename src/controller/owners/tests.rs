//! Tests which storage host becomes the owner of a pool and its volumes.

use super::*;
use crate::model::pool::Importer;
use crate::model::storage_node::PoolStatus;
use crate::store::conformance;
use crate::store::dir::DirStore;

/// The host of [`conformance::volume`].
const FIRST: &str = "storage0";

fn host(name: &str, tenure: u64) -> StorageNode {
    let mut host = StorageNode::new(name);
    host.status.pools = vec![PoolStatus {
        name: "tank".into(),
        guid: "7".into(),
        health: "ONLINE".into(),
        tenure,
        ..PoolStatus::default()
    }];
    host
}

fn first_is_up(is_up: bool) -> Agents {
    Agents::Leases([(FIRST.to_owned(), is_up)].into())
}

/// A store with the volume `here` in pool 7, which [`FIRST`] owns, and the volume `elsewhere` in pool 8.
struct Scene {
    store: Arc<DirStore>,
    _dir: tempfile::TempDir,
}

impl Scene {
    async fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = Arc::new(DirStore::open(dir.path()).unwrap());
        for (name, guid) in [("here", "7"), ("elsewhere", "8")] {
            let made = store.volumes().create(conformance::volume(name)).await;
            let mut volume = made.unwrap();
            volume.status.pool_guid = Some(guid.into());
            store.volumes().update_status(volume).await.unwrap();
        }
        let scene = Self { store, _dir: dir };
        scene.settle(&[host(FIRST, 1)], &first_is_up(true)).await;
        scene
    }

    /// Updates the owner of pool 7 from these reports. Returns the note of the Event, if there is one.
    async fn settle(&self, hosts: &[StorageNode], agents: &Agents) -> Option<String> {
        let reports = reports_by_guid(hosts.iter()).remove("7");
        let settled = settle(&*self.store, "7", &reports.unwrap_or_default(), agents).await;
        settled.unwrap().map(|event| event.note)
    }

    async fn owner(&self, name: &str) -> String {
        let volume = self.store.volumes().get(name).await.unwrap().unwrap();
        volume.spec.owner_node
    }

    async fn pool(&self) -> Pool {
        self.store.pools().get("pool-7").await.unwrap().unwrap()
    }

    async fn change_spec(&self, change: impl FnOnce(&mut pool::PoolSpec)) {
        let mut pool = self.pool().await;
        change(&mut pool.spec);
        self.store.pools().update_spec(pool).await.unwrap();
    }
}

#[tokio::test]
async fn volumes_follow_their_pool_to_its_new_host() {
    let (scene, agents) = (Scene::new().await, Agents::without_leases());
    // The dead host still reports the pool.
    let both = [host(FIRST, 1), host("other", 2)];
    assert_eq!(scene.settle(&both, &agents).await, None);
    assert_eq!(scene.owner("here").await, "other");
    assert_eq!(scene.owner("elsewhere").await, FIRST);
    let pool = scene.pool().await;
    assert_eq!([pool.spec.owner_node, pool.status.node], ["other"; 2]);
    // An administrator asks to move the pool back. The controller must not overwrite that request while the pool has not moved.
    scene.change_spec(|s| s.owner_node = FIRST.into()).await;
    scene.settle(&[host("other", 2)], &agents).await;
    let mut pool = scene.pool().await;
    assert_eq!(pool.spec.owner_node, FIRST);
    let importer = Some(Importer {
        node: FIRST.into(),
        since: crate::store::time::now(),
    });
    pool.status.importer.clone_from(&importer);
    scene.store.pools().update_status(pool).await.unwrap();
    scene.settle(&[], &agents).await;
    let status = scene.pool().await.status;
    assert_eq!((status.node.as_str(), status.tenure), ("", 2));
    scene.settle(&[host(FIRST, 3)], &agents).await;
    assert_eq!(scene.pool().await.status.importer, importer);
}

#[tokio::test]
async fn a_claim_is_rejected_while_the_current_owner_still_claims_the_pool() {
    let scene = Scene::new().await;
    let both = [host(FIRST, 1), host("other", 9)];
    for agents in [first_is_up(true), Agents::Unknown] {
        let note = scene.settle(&both, &agents).await.unwrap();
        assert!(note.contains("storage0 still reports it"), "{note}");
        assert_eq!(scene.owner("here").await, FIRST);
        let status = scene.pool().await.status;
        assert_eq!((status.node.as_str(), status.tenure), (FIRST, 1));
    }
    // The first host still lists the pool but no longer claims it, for example because the pool is suspended.
    let without_claim = [host(FIRST, 0), host("other", 9)];
    assert_eq!(scene.settle(&without_claim, &first_is_up(true)).await, None);
    assert_eq!(scene.owner("here").await, "other");
}

#[tokio::test]
async fn only_the_hosts_that_are_named_for_a_pool_get_it() {
    let scene = Scene::new().await;
    let named = [FIRST, "second"].map(str::to_owned);
    scene.change_spec(|s| s.hosts = named.into()).await;
    let note = scene.settle(&[host("other", 9)], &first_is_up(false)).await;
    assert!(note.unwrap().contains("spec.hosts"));
    assert_eq!(scene.owner("here").await, FIRST);
    let all = [host(FIRST, 1), host("other", 9), host("second", 2)];
    scene.settle(&all, &first_is_up(true)).await;
    assert_eq!(scene.owner("here").await, "second");
}

#[tokio::test]
async fn a_volume_that_was_about_to_be_created_follows_a_pool_that_had_no_host() {
    let (scene, agents) = (Scene::new().await, first_is_up(true));
    for (name, owner) in [("new", FIRST), ("in-another-tank", "third")] {
        let mut volume = conformance::volume(name);
        volume.spec.owner_node = owner.into();
        scene.store.volumes().create(volume).await.unwrap();
    }
    scene.settle(&[host(FIRST, 0)], &agents).await;
    let both = [host(FIRST, 0), host("other", 2)];
    scene.settle(&both, &agents).await;
    assert_eq!(scene.owner("new").await, "other");
    assert_eq!(scene.owner("in-another-tank").await, "third");
}

#[tokio::test]
async fn a_rejected_claim_is_accepted_once_the_old_owners_lease_expires() {
    let scene = Scene::new().await;
    let store = &scene.store;
    store.agents.send_replace(first_is_up(true));
    let mut first = host(FIRST, 1);
    first.status.pools[0].health = "DEGRADED".into();
    for host in [first, host("other", 2)] {
        let made = store.storage_nodes().create(host.clone()).await.unwrap();
        let status = host.status;
        let reported = StorageNode { status, ..made };
        store.storage_nodes().update_status(reported).await.unwrap();
    }
    let mut changes = store.pools().watch(None);
    let mut wait_until = async |condition: fn(&PoolOwnership) -> bool| {
        while !condition(&scene.pool().await.status) {
            let change = tokio::time::timeout(Duration::from_secs(20), changes.next());
            change.await.unwrap();
        }
    };
    tokio::spawn(follow_owners(store.clone()));
    wait_until(|status| status.health == "DEGRADED").await;
    assert_eq!(scene.owner("here").await, FIRST);
    store.agents.send_replace(first_is_up(false));
    wait_until(|status| status.node == "other").await;
    assert_eq!(scene.owner("here").await, "other");
}

#[tokio::test]
async fn replica_follows_its_pool_and_a_volume_that_has_left_does_not() {
    use crate::model::volume::copies::{ArrivalKind, Place};
    let scene = Scene::new().await;
    let volumes = scene.store.volumes();
    let mut volume = volumes.get("here").await.unwrap().unwrap();
    let to = Place {
        node: "third".into(),
        base: "tank".into(),
    };
    volume.spec.replica = Some(to.clone());
    volume.relocate(&to, ArrivalKind::Failover);
    volume.spec.move_to = volume.spec.replica.clone();
    volumes.update_spec(volume).await.unwrap();
    scene.settle(&[host("other", 2)], &first_is_up(false)).await;
    let volume = volumes.get("here").await.unwrap().unwrap();
    assert_eq!(volume.place(), to);
    assert_eq!(volume.spec.move_to, volume.spec.replica);
    assert_eq!(volume.spec.replica.unwrap().node, "other");
}
