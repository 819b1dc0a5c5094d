//! Tests of when the target's ports start to answer. A held port answers nobody, so nodes keep trying to connect.

use super::rig::config;
use super::sim::agent::SimAgent;
use super::write_caches::{exported, published};
use super::*;
use crate::model::volume::AttachMode;

#[test]
fn rule_04_after_a_boot_a_node_gets_its_volume_only_with_the_mark_that_keeps_local_pods_off() {
    let mut agent = published("always", AttachMode::Pooled);
    agent.host.reboot();
    agent.restart();
    agent.restore_exports();
    let marked = agent.host.sole_users.lock().unwrap()["v"];
    assert_eq!(exported(&agent.host), [marked]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_portal_address_delays_nothing_and_is_linked_when_it_appears() {
    let mut rig = Rig::idle();
    rig.host.missing_addresses.lock().unwrap().insert(1);
    rig.start().await;
    rig.create_ready(volume("v")).await;
    let published = rig.publish("v", &["node0"]).await;
    let ports = |rig: &Rig| {
        let world = rig.host.world.lock().unwrap();
        let mut subsystems = world.subsystems.values();
        subsystems.next().unwrap().ports.clone()
    };
    assert_eq!(ports(&rig), [2]);
    rig.host.add_missing_addresses();
    let is_open = |done: &[String]| done.last().is_some_and(|act| act == "ports.open");
    eventually(|| is_open(&rig.host.done.lock().unwrap())).await;
    assert_eq!(ports(&rig), [1, 2]);
    let done = rig.host.done.lock().unwrap().clone();
    assert!(done.ends_with(&["ports.hold", "link 1", "ports.open"].map(String::from)));
    rig.settled().await;
    assert_eq!(
        rig.get("v").await,
        published,
        "reopening the ports does not write to the Volume"
    );
}

/// The port opens at a deadline, even if a volume in use is still waiting for its turn.
#[tokio::test(flavor = "multi_thread")]
async fn rule_17_a_late_address_waits_for_no_read_of_an_unused_zvol() {
    const UNUSED: usize = 20;
    let mut rig = Rig::idle();
    rig.host.missing_addresses.lock().unwrap().insert(1);
    rig.start().await;
    for number in 0..UNUSED {
        rig.create_ready(volume(&format!("unused-{number}"))).await;
    }
    rig.create_ready(volume("v")).await;
    rig.publish("v", &["node0"]).await;
    rig.stop().await;
    rig.host.reboot();
    rig.start().await;
    let looks = rig.looks();
    rig.host.done.lock().unwrap().clear();
    rig.host.add_missing_addresses();
    let has_opened = |done: &[String]| done.iter().any(|act| act == "ports.open");
    eventually(|| has_opened(&rig.host.done.lock().unwrap())).await;
    assert!(rig.looks() - looks < UNUSED);
    rig.stop().await;
}

/// If the port answered too early, the target would reject the node, and the node would stop reconnecting.
#[tokio::test(flavor = "multi_thread")]
async fn no_port_answers_before_the_pool_of_an_attached_volume_is_imported() {
    let mut rig = Rig::new().await;
    rig.create_ready(volume("v")).await;
    rig.publish("v", &["node0"]).await;
    rig.stop().await;
    rig.host.reboot();
    let pool = rig.export_pool();
    rig.start().await;
    assert!(
        rig.host.world.lock().unwrap().ports_held,
        "the agent is ready with held ports"
    );
    rig.import_pool("tank", pool);
    rig.send_event(HostEvent::ZvolAppeared("tank/csi/block/v".into()));
    eventually(|| !rig.host.world.lock().unwrap().ports_held).await;
    let done = rig.host.done.lock().unwrap().clone();
    let at = |what: &str| done.iter().rposition(|act| act == what).unwrap();
    assert!(at("link 1") < at("ports.open"));
    assert!(at("ports.hold") < at("link 1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn no_port_waits_for_a_late_volume_that_the_storage_host_uses() {
    let mut rig = Rig::new().await;
    let mut write_back = volume("v");
    write_back.spec.tuning.sync = "standard".into();
    rig.create_ready(write_back).await;
    rig.publish("v", &["node0"]).await;
    rig.stop().await;
    rig.host.reboot();
    let pool = rig.export_pool();
    rig.start().await;
    let zvol = || "tank/csi/block/v".to_owned();
    rig.host.world.lock().unwrap().held_here.insert(zvol());
    rig.import_pool("tank", pool);
    rig.send_event(HostEvent::ZvolAppeared(zvol()));
    eventually(|| !rig.host.world.lock().unwrap().ports_held).await;
    assert!(super::write_caches::exported(&rig.host).is_empty());
}

/// The device of a zvol may appear long after its pool was imported.
#[tokio::test(flavor = "multi_thread")]
async fn no_port_answers_before_the_zvol_of_an_attached_volume_has_a_device() {
    // The export fails either once, during start-up, or twice, during start-up and at the first retry.
    for failures in [1, 2] {
        let mut rig = Rig::new().await;
        rig.create_ready(volume("v")).await;
        rig.publish("v", &["node0"]).await;
        rig.stop().await;
        rig.host.reboot();
        rig.host.done.lock().unwrap().clear();
        let no_device = Failure::kernel("no device has appeared");
        *rig.host.failing_act.lock().unwrap() = Some(("namespace", failures, no_device));
        rig.start().await;
        let has_opened = |done: &[String]| done.iter().any(|act| act == "ports.open");
        eventually(|| has_opened(&rig.host.done.lock().unwrap())).await;
        let done = rig.host.done.lock().unwrap().clone();
        let at = |what: &str| done.iter().position(|act| act == what).unwrap();
        assert!(at("ports.hold") < at("link 1"), "{done:?}");
        assert!(at("link 1") < at("ports.open"), "{done:?}");
        rig.stop().await;
    }
}

/// The API server may become unreachable right after the volumes were listed. Nodes must still be able to reach the pools that are
/// imported.
#[test]
fn held_ports_are_opened_in_time_although_the_store_does_not_answer() {
    let agent = SimAgent::on(SimHost::with_pool());
    let (host, store) = (agent.host.clone(), agent.store.clone());
    let late_pool = ("late".to_owned(), (7, "ONLINE".to_owned()));
    host.world.lock().unwrap().pools.extend([late_pool]);
    for name in ["tank", "late"] {
        let mut volume = volume(name);
        volume.spec.pool = name.into();
        store.volumes.put(volume);
        agent.reconcile::<Volume>(name);
        store.volumes.change(name, |volume| {
            volume.status.mapped_initiators = vec![initiator("node0")];
        });
        agent.reconcile::<Volume>(name);
    }
    host.reboot();
    host.world.lock().unwrap().pools.remove("late");
    *store.snapshots.lists_to_fail.lock().unwrap() = u32::MAX;
    let config = AgentConfig {
        await_pools: Duration::from_millis(50),
        ..config()
    };
    let has_done = |act: &str| host.done.lock().unwrap().iter().any(|done| done == act);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let agent = Agent::with_host(host.clone(), config, store, Journal::new(8)).unwrap();
        let ((ready, _is_ready), stop) = (oneshot::channel(), watch::channel(false));
        let agent = tokio::spawn(agent.run(ready, stop.1));
        eventually(|| has_done("ports.hold")).await;
        eventually(|| has_done("ports.open")).await;
        stop.0.send_replace(true);
        soon(agent).await.unwrap().unwrap();
    });
}

#[derive(Debug, Clone, Copy)]
enum Late {
    Pool,
    SuspendedPool,
    Zvol,
    KeyOfTheUser,
}

/// Starts an agent with a short `--await-pools`, and returns long after that time.
async fn start_and_outwait(rig: &mut Rig) {
    let await_pools = Duration::from_millis(30);
    let config = AgentConfig {
        await_pools,
        ..config()
    };
    let agent = Agent::with_host(
        rig.host.clone(),
        config,
        rig.store.clone(),
        rig.journal.clone(),
    );
    let (ready, is_ready) = oneshot::channel();
    rig.stop.send_replace(false);
    rig.agent = Some(tokio::spawn(
        agent.unwrap().run(ready, rig.stop.subscribe()),
    ));
    soon(is_ready).await.unwrap();
    sleep_until(Instant::now() + 8 * await_pools).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rule_17_ports_that_nobody_else_needs_wait_for_whatever_is_late() {
    for late in [
        Late::Pool,
        Late::SuspendedPool,
        Late::Zvol,
        Late::KeyOfTheUser,
    ] {
        let mut rig = Rig::new().await;
        let dataset = rig.create_pooled("v").await.dataset();
        rig.stop().await;
        rig.host.reboot();
        rig.host.done.lock().unwrap().clear();
        let pool = rig.host.world.lock().unwrap().pools["tank"].clone();
        match late {
            Late::Pool => drop(rig.export_pool()),
            Late::SuspendedPool => rig.import_pool("tank", (pool.0, "SUSPENDED".into())),
            Late::Zvol => {
                let no_device = Failure::kernel("no device has appeared");
                *rig.host.failing_act.lock().unwrap() = Some(("namespace", 1000, no_device));
            }
            Late::KeyOfTheUser => rig.host.world.lock().unwrap().locked.extend([dataset]),
        }
        start_and_outwait(&mut rig).await;
        rig.stop().await;
        start_and_outwait(&mut rig).await;
        let done = rig.host.done.lock().unwrap().clone();
        assert!(!done.contains(&"ports.open".into()), "{late:?}: {done:?}");

        rig.import_pool("tank", pool);
        *rig.host.failing_act.lock().unwrap() = None;
        rig.host.world.lock().unwrap().locked.clear();
        rig.send_event(HostEvent::Pools);
        eventually(|| !rig.host.world.lock().unwrap().ports_held).await;
        assert_eq!(rig.get("v").await.why_not_ready(), None, "{late:?}");
        rig.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rule_17_a_late_volume_is_retried_promptly_however_often_it_has_failed() {
    let mut rig = Rig::new().await;
    rig.create_pooled("v").await;
    rig.stop().await;
    rig.host.reboot();
    let no_device = Failure::kernel("no device has appeared");
    *rig.host.failing_act.lock().unwrap() = Some(("namespace", 1000, no_device));
    rig.start().await;
    let failures_left = || rig.host.failing_act.lock().unwrap().as_ref().unwrap().1;
    // That takes the back-off to a minute.
    for _ in 0..15 {
        let before = failures_left();
        rig.send_event(HostEvent::ZvolAppeared("tank/csi/block/v".into()));
        eventually(|| failures_left() < before).await;
        sleep_until(Instant::now() + Duration::from_millis(50)).await;
    }
    *rig.host.failing_act.lock().unwrap() = None;
    eventually(|| !rig.host.world.lock().unwrap().ports_held).await;
    assert_eq!(rig.get("v").await.why_not_ready(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pool_that_is_gone_holds_the_ports_only_until_its_nodes_are_fenced() {
    let mut rig = Rig::new().await;
    rig.create_pooled("v").await;
    rig.stop().await;
    rig.host.reboot();
    rig.export_pool();
    start_and_outwait(&mut rig).await;
    assert!(rig.host.world.lock().unwrap().ports_held);
    rig.publish("v", &[]).await;
    eventually(|| !rig.host.world.lock().unwrap().ports_held).await;
}

/// The pods of the volume that has left hang for as long as their node gets no answer here.
#[tokio::test(flavor = "multi_thread")]
async fn a_pool_that_is_gone_holds_the_ports_no_longer_after_a_failover() {
    let mut rig = Rig::new().await;
    rig.create_pooled("plain").await;
    rig.create_pooled("replicated").await;
    rig.stop().await;
    rig.host.reboot();
    rig.export_pool();
    start_and_outwait(&mut rig).await;
    assert!(rig.host.world.lock().unwrap().ports_held);
    let mut moved = rig.get("replicated").await;
    moved.spec.owner_node = "storage1".into();
    rig.store.volumes().update_spec(moved).await.unwrap();
    eventually(|| !rig.host.world.lock().unwrap().ports_held).await;
}
