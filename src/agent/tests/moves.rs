//! Tests of moving a pool that has its own IP address. The tests act as the controller and as the other storage host.

use super::rig::{config, wait_until};
use super::*;
use crate::agent::reconcile::operation;
use crate::model::pool::Importer;
use crate::model::storage_node::LOST;

const OBJECT: &str = "pool-77";
const OTHER: &str = "storage1";

impl Rig {
    /// A rig whose agent serves `tank` at the pool's address, with volume `v` published to node0.
    async fn with_movable_pool() -> Self {
        let mut rig = Self::idle();
        rig.host.shelf.lock().unwrap().guid = Some(77);
        let pool = Pool::new("77", "storage0");
        rig.store.pools().create(pool).await.unwrap();
        rig.accept_claim("storage0", 1).await;
        rig.start_with_address().await;
        rig.create_ready(volume("v")).await;
        rig.publish("v", &["node0"]).await;
        assert!(rig.answers());
        rig.host.done.lock().unwrap().clear();
        rig
    }

    async fn start_with_address(&mut self) {
        let address = vec!["192.0.2.50/24".parse().unwrap()];
        let config = AgentConfig {
            pool_addresses: [("tank".to_owned(), address)].into(),
            ..config()
        };
        let (host, journal) = (self.host.clone(), self.journal.clone());
        let agent = Agent::with_host(host, config, self.store.clone(), journal).unwrap();
        let (ready, is_ready) = oneshot::channel();
        self.stop.send_replace(false);
        self.agent = Some(tokio::spawn(agent.run(ready, self.stop.subscribe())));
        soon(is_ready).await.unwrap();
    }

    async fn pool(&self) -> Pool {
        self.store.pools().get(OBJECT).await.unwrap().unwrap()
    }

    async fn accept_claim(&self, node: &str, tenure: u64) {
        let mut pool = self.pool().await;
        pool.status.name = "tank".into();
        (pool.status.node, pool.status.tenure) = (node.into(), tenure);
        self.store.pools().update_status(pool).await.unwrap();
    }

    async fn set_importer(&self, node: Option<&str>) {
        let mut pool = self.pool().await;
        pool.status.importer = node.map(|node| Importer {
            node: node.into(),
            since: store::time::now(),
        });
        self.store.pools().update_status(pool).await.unwrap();
    }

    async fn send_pool_to(&self, node: &str) {
        let mut pool = self.pool().await;
        pool.spec.owner_node = node.into();
        self.store.pools().update_spec(pool).await.unwrap();
    }

    /// Makes the other host report that it has imported the pool with this tenure. With `None`, it reports that it is a standby.
    async fn report_other(&self, tenure: Option<u64>) {
        let hosts = self.store.storage_nodes();
        let mut host = hosts.create(StorageNode::new(OTHER)).await.unwrap();
        match tenure {
            None => host.status.standby.push("77".into()),
            Some(tenure) => host.status.pools.push(PoolStatus {
                name: "tank".into(),
                guid: "77".into(),
                tenure,
                ..PoolStatus::default()
            }),
        }
        hosts.update_status(host).await.unwrap();
    }

    /// Stops the agent, and leaves the host as after a power cut.
    async fn lose_power(&mut self) {
        self.stop().await;
        self.host.reboot();
        self.export_pool();
        let mut shelf = self.host.shelf.lock().unwrap();
        (shelf.has_address, shelf.is_announced) = (false, false);
    }

    fn set_health(&self, health: &str) {
        self.import_pool("tank", (77, health.into()));
    }

    fn fail(&self, act: &'static str, times: usize, failure: Failure) {
        *self.host.failing_act.lock().unwrap() = Some((act, times, failure));
    }

    fn has_address(&self) -> bool {
        self.host.shelf.lock().unwrap().has_address
    }

    fn answers(&self) -> bool {
        self.host.shelf.lock().unwrap().is_announced
    }

    fn count(&self, act: &str) -> usize {
        let done = self.host.done.lock().unwrap();
        done.iter().filter(|done| *done == act).count()
    }

    /// How many nodes are connected to the target.
    fn connections(&self) -> usize {
        self.host.world.lock().unwrap().controllers.len()
    }

    /// How many operations of this name have failed on the pool.
    fn failures(&self, name: &str) -> usize {
        let all = self.journal.operations(Some("tank"));
        let failed = all.iter().filter(|o| o.name == name && o.error.is_some());
        failed.count()
    }

    async fn wait_until_reported(&self, health: &str) {
        let has_health = |host: &StorageNode| host.status.pools.iter().any(|p| p.health == health);
        let hosts = self.store.storage_nodes();
        wait_until(hosts, "storage0", |host| host.is_some_and(has_health)).await;
    }
}

/// The agent must prevent this import itself. ZFS would skip its check, because the pool's labels still name this host.
#[tokio::test(flavor = "multi_thread")]
async fn rule_04_a_host_that_boots_does_not_import_a_pool_that_another_one_is_importing() {
    let mut rig = Rig::with_movable_pool().await;
    rig.lose_power().await;
    rig.set_importer(Some(OTHER)).await;
    rig.start_with_address().await;
    assert_eq!(rig.count("zpool.import"), 0);

    let importing = rig.host.import_ends.lock().await;
    rig.set_importer(None).await;
    eventually(|| rig.count("zpool.import") == 1).await;
    assert_eq!(rig.pool().await.status.importer.unwrap().node, "storage0");
    drop(importing);
    let is_released = |pool: Option<&Pool>| pool.is_some_and(|p| p.status.importer.is_none());
    wait_until(rig.store.pools(), OBJECT, is_released).await;
    assert!(rig.answers() && rig.connections() == 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn rule_04_a_node_that_is_fenced_during_an_import_is_not_admitted_after_it() {
    let mut rig = Rig::with_movable_pool().await;
    rig.lose_power().await;
    rig.set_importer(Some(OTHER)).await;
    rig.start_with_address().await;
    let importing = rig.host.import_ends.lock().await;
    rig.set_importer(None).await;
    eventually(|| rig.count("zpool.import") == 1).await;
    rig.map("v", &[]).await;
    drop(importing);
    rig.wait_until_published("v", &[]).await;
    assert_eq!(rig.count("namespace"), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn rule_04_a_host_gives_up_the_address_of_a_pool_that_has_a_higher_claim() {
    // The other host's claim is confirmed either by the controller, or only by the labels on the disks.
    for is_accepted in [true, false] {
        let mut rig = Rig::with_movable_pool().await;
        match is_accepted {
            true => rig.accept_claim(OTHER, 2).await,
            false => {
                rig.host.shelf.lock().unwrap().has_other_labels = true;
                rig.report_other(Some(2)).await;
            }
        }
        rig.wait_until_reported(LOST).await;
        assert!(!rig.has_address());
        assert_eq!(rig.count("note lost"), 1);
        // The next agent finds the address still configured, as if the previous agent had died before it could remove it.
        rig.stop().await;
        rig.host.shelf.lock().unwrap().has_address = true;
        rig.start_with_address().await;
        assert!(!rig.has_address());
        assert_eq!(rig.count("address.announce"), 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_keeps_the_address_if_the_disks_contradict_another_hosts_report() {
    let mut rig = Rig::with_movable_pool().await;
    rig.report_other(Some(9)).await;
    eventually(|| rig.count("read labels") > 0).await;
    rig.stop().await;
    assert!(rig.answers());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pool_that_was_imported_by_hand_is_served_although_its_last_host_is_still_recorded() {
    let mut rig = Rig::with_movable_pool().await;
    rig.lose_power().await;
    let identity = rig.store.identity().await.unwrap();
    let claim = format!("{identity} {OTHER} 2 2026-01-01T00:00:00Z");
    rig.host.claims.lock().unwrap().insert("tank".into(), claim);
    rig.accept_claim(OTHER, 2).await;
    rig.report_other(Some(2)).await;
    rig.set_health("ONLINE");
    rig.start_with_address().await;
    assert!(rig.answers());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_suspended_pool_has_no_address_until_it_works_again() {
    let mut rig = Rig::with_movable_pool().await;
    rig.set_health("SUSPENDED");
    rig.send_event(HostEvent::Pools);
    eventually(|| !rig.has_address()).await;
    rig.stop().await;
    rig.host.shelf.lock().unwrap().has_address = true;
    rig.start_with_address().await;
    assert!(!rig.has_address());
    rig.set_health("ONLINE");
    rig.send_event(HostEvent::Pools);
    eventually(|| rig.answers()).await;
    assert_eq!(rig.connections(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pool_in_local_use_is_not_moved_until_that_use_ends() {
    let rig = Rig::with_movable_pool().await;
    let in_use = Failure::transient(reason::BUSY, "it is mounted");
    rig.fail("pool.unused", usize::MAX, in_use);
    rig.report_other(None).await;
    rig.send_pool_to(OTHER).await;
    eventually(|| rig.failures(operation::LEAVE) > 0).await;
    rig.publish("v", &["node1"]).await;
    assert_eq!(rig.count("address.remove") + rig.count("ports.hold"), 0);
    *rig.host.failing_act.lock().unwrap() = None;
    eventually(|| rig.count("zpool.export") == 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_failed_move_the_address_answers_only_with_all_exports_and_the_pool_stays() {
    let mut rig = Rig::with_movable_pool().await;
    // Make `zpool export` fail once. After that, also make it impossible to recreate the namespace, as if the zvol could not be opened.
    let host = rig.host.clone();
    *rig.host.check.lock().unwrap() = Some(Box::new(move || {
        let done = host.done.lock().unwrap();
        let mut failing = host.failing_act.lock().unwrap();
        if done.iter().any(|act| act == "address.remove") && matches!(*failing, Some((_, 0, _))) {
            *failing = Some(("namespace", usize::MAX, Failure::kernel("it hangs")));
        }
    }));
    rig.fail("zpool.export", 1, Failure::kernel("it hangs"));
    rig.report_other(None).await;
    rig.send_pool_to(OTHER).await;
    eventually(|| rig.failures(operation::ARRIVE) > 0).await;
    assert!(!rig.answers());

    *rig.host.check.lock().unwrap() = None;
    *rig.host.failing_act.lock().unwrap() = None;
    rig.send_event(HostEvent::Pools);
    eventually(|| rig.answers()).await;
    assert_eq!(rig.count("namespace"), 1);
    rig.send_event(HostEvent::Pools);
    rig.settled().await;
    assert_eq!(rig.count("address.remove"), 1, "the move is not repeated");

    rig.send_pool_to("storage0").await;
    rig.send_pool_to(OTHER).await;
    eventually(|| rig.count("zpool.export") == 1).await;
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_move_ports_stay_held_while_a_volume_names_the_previous_host() {
    let mut rig = Rig::with_movable_pool().await;
    rig.lose_power().await;
    let give_to = async |rig: &Rig, node: &str| {
        let mut volume = rig.store.volumes().get("v").await.unwrap().unwrap();
        volume.spec.owner_node = node.into();
        rig.store.volumes().update_spec(volume).await.unwrap();
    };
    give_to(&rig, OTHER).await;
    rig.fail("namespace", usize::MAX, Failure::kernel("it hangs"));
    rig.start_with_address().await;
    let opened = rig.count("ports.open");
    rig.create_ready(volume("other")).await;
    rig.settled().await;
    assert_eq!(rig.count("ports.open"), opened);

    *rig.host.failing_act.lock().unwrap() = None;
    give_to(&rig, "storage0").await;
    eventually(|| rig.count("ports.open") > opened).await;
}
