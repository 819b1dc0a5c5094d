//! Tests of the whole agent, with a directory store and a simulated host.

mod bases;
mod conversion;
mod crashes;
mod encryption;
mod events;
mod imports;
mod marks;
mod moves;
mod pooled;
mod ports;
mod readiness;
mod relaxed_sync;
mod rewinds;
mod rig;
mod rollbacks;
pub(crate) mod sim;
mod snapshots;
mod trash;
mod unreadable;
mod write_caches;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout};

use self::rig::{Rig, ask_to_delete, eventually, soon, version};
use self::sim::{Content, SimHost};
use super::*;
use crate::agent::host::config::KeySettings;
use crate::agent::host::failure::{Class, Failure};
use crate::agent::host::machine::HostEvent;
use crate::model::names;
use crate::model::pool::Pool;
use crate::model::snapshot::Snapshot;
use crate::model::storage_node::{PoolStatus, StorageNode};
use crate::model::volume::{State, Volume, WriteProtect, reason};
use crate::ops::Journal;
use crate::ops::timeline::Operation;
use crate::store::conformance::{initiator, volume};
use crate::store::dir::DirStore;
use crate::store::{self, Change, Objects, Store};

#[tokio::test(flavor = "multi_thread")]
async fn each_transition_of_a_volume_is_one_operation_and_one_status_write() {
    let mut rig = Rig::new().await;
    assert!(rig.host.world.lock().unwrap().ports_made);
    let made = rig.store.volumes().create(volume("v")).await.unwrap();
    let ready = rig.wait_until_ready("v").await;
    assert_eq!(
        version(&ready),
        version(&made) + 2,
        "one write records the pool, and one the state change"
    );
    assert_eq!(ready.status.portal.as_deref(), Some("192.0.2.1:4420"));

    let published = rig.publish("v", &["node0"]).await;
    assert_eq!(
        version(&published),
        version(&ready) + 2,
        "one write by the controller, and one by the agent"
    );

    rig.publish("v", &["node1"]).await;
    ask_to_delete(rig.store.volumes(), "v").await;
    rig.wait_until("v", |v| v.is_none()).await;
    rig.settled().await;
    let world = rig.host.world.lock().unwrap().clone();
    assert!(
        world.zvols.is_empty() && world.subsystems.is_empty() && world.controllers.is_empty(),
        "{world:?}"
    );
    let expected = [
        "agent.create",
        "agent.publish",
        "agent.fence",
        "agent.publish",
        "agent.fence",
        "agent.delete",
    ];
    assert_eq!(rig.names("v", 6).await, expected);
    assert!(
        rig.operations("v", 6)
            .await
            .iter()
            .all(|o| o.error.is_none() && o.steps.iter().all(|s| s.error.is_none()))
    );
    let create = &rig.operations("v", 5).await[0];
    assert_eq!(
        create.steps.last().unwrap().name,
        "store.status",
        "the final observation is not recorded as a step"
    );
    let steps: Vec<_> = create
        .steps
        .iter()
        .map(|s| s.name.as_ref())
        .filter(|n| !n.ends_with("observe"))
        .collect();
    assert_eq!(
        steps,
        [
            "store.status",
            "zfs.create",
            "zvol.appear",
            "zvol.format",
            "zfs.record-format",
            "store.status",
        ]
    );
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ready_volume_is_not_written_by_a_restart_or_an_unrelated_change() {
    let mut rig = Rig::new().await;
    rig.create_ready(volume("v")).await;
    rig.settled().await;
    let (before, acts) = (rig.get("v").await, rig.host.done.lock().unwrap().len());
    rig.stop().await;
    rig.start().await;
    assert_eq!(
        rig.get("v").await,
        before,
        "a restart does not write to the Volume"
    );
    assert_eq!(rig.names("v", 1).await, ["agent.create"]);
    assert_eq!(rig.host.done.lock().unwrap().len(), acts);
    // Neither an irrelevant change nor the events of the agent's own writes start a loop.
    let mut other = rig.get("v").await;
    other.metadata.finalizers.push("example.com/other".into());
    rig.store.volumes().update_spec(other).await.unwrap();
    rig.settled().await;
    assert_eq!(rig.names("v", 1).await, ["agent.create"]);
    assert_eq!(version(&rig.get("v").await), version(&before) + 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn rule_04_there_is_one_writer_however_fast_the_mapping_changes() {
    let mut rig = Rig::new().await;
    rig.create_ready(volume("v")).await;
    for round in 0..30 {
        let node = format!("node{}", round % 3);
        rig.map("v", &[node.as_str()]).await;
        if round % 4 == 0 {
            rig.wait_until_published("v", &[node.as_str()]).await;
            let world = rig.host.world.lock().unwrap();
            let host = names::host_nqn(&node);
            assert!(
                world.controllers.iter().all(|(_, h)| *h == host),
                "{:?}",
                world.controllers
            );
            assert!(
                world.in_flight.iter().all(|(_, _, h)| *h == host),
                "{:?}",
                world.in_flight
            );
        }
    }
    rig.map("v", &[]).await;
    // The status may already look correct before the agent has seen the last change. Restart the agent, because its start-up finishes
    // only when nothing is left to do.
    rig.stop().await;
    rig.start().await;
    assert!(rig.get("v").await.status.published_initiators.is_empty());
    let world = rig.host.world.lock().unwrap();
    assert!(world.controllers.is_empty() && world.in_flight.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transient_failure_is_in_the_status_and_is_retried() {
    let rig = Rig::new().await;
    let failure = Failure::transient(reason::KERNEL, "write enable: EAGAIN");
    *rig.host.failing_act.lock().unwrap() = Some(("zvol.format", 2, failure));
    rig.store.volumes().create(volume("v")).await.unwrap();
    let failed = rig
        .wait_until("v", |v| v.is_some_and(|v| !v.status.conditions.is_empty()))
        .await
        .unwrap();
    assert_eq!(failed.status.conditions[0].reason, reason::KERNEL);
    assert_eq!(failed.why_not_ready(), Some("write enable: EAGAIN"));
    assert_eq!(failed.status.state, State::Pending);
    let ready = rig.wait_until_ready("v").await;
    assert_eq!(ready.why_not_ready(), None);
    let errors: Vec<_> = rig
        .operations("v", 3)
        .await
        .into_iter()
        .map(|o| o.error.is_some())
        .collect();
    assert_eq!(errors, [true, true, false]);
    let done = rig.host.done.lock().unwrap();
    assert_eq!(
        done.iter().filter(|a| *a == "zfs.create").count(),
        1,
        "a step that has succeeded is not repeated"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_expansion_is_reported_and_retried_while_the_volume_stays_ready() {
    let rig = Rig::new().await;
    rig.create_ready(volume("v")).await;
    let failure = Failure::permanent(reason::NO_SPACE, "tank: no space left");
    *rig.host.failing_act.lock().unwrap() = Some(("zfs.set", 3, failure));
    let mut larger = rig.get("v").await;
    larger.spec.capacity *= 2;
    rig.store.volumes().update_spec(larger).await.unwrap();
    let refused = rig
        .wait_until("v", |v| v.is_some_and(|v| v.condition("Applied").is_some()))
        .await
        .unwrap();
    let applied = refused.condition("Applied").unwrap();
    assert_eq!(
        (applied.status.as_str(), applied.reason.as_str()),
        ("False", reason::NO_SPACE)
    );
    assert_eq!(refused.status.observed_generation, 2);
    assert_eq!(
        (refused.status.state, refused.why_not_ready()),
        (State::Ready, None)
    );
    rig.publish("v", &["node0"]).await;
    let grown = rig
        .wait_until("v", |v| {
            v.is_some_and(|v| v.condition("Applied").unwrap().status == "True")
        })
        .await
        .unwrap();
    assert_eq!(grown.status.actual_capacity, Some(2 << 30));
    let shown = rig.host.world.lock().unwrap().sizes_seen_by_hosts.clone();
    assert_eq!(
        Vec::from_iter(shown.values()),
        [&(2 << 30)],
        "the consumer sees the new size"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_that_has_to_wait_says_why() {
    let rig = Rig::new().await;
    rig.create_ready(volume("v")).await;
    rig.host
        .world
        .lock()
        .unwrap()
        .zvols
        .get_mut("tank/csi/block/v")
        .unwrap()
        .busy = true;
    ask_to_delete(rig.store.volumes(), "v").await;
    let waiting = rig
        .wait_until("v", |v| v.is_some_and(|v| v.why_not_ready().is_some()))
        .await
        .unwrap();
    assert_eq!(waiting.status.state, State::Deleting);
    assert_eq!(waiting.status.conditions[0].reason, reason::BUSY);
    rig.host
        .world
        .lock()
        .unwrap()
        .zvols
        .get_mut("tank/csi/block/v")
        .unwrap()
        .busy = false;
    rig.wait_until("v", |v| v.is_none()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_permanent_failure_of_a_new_volume_is_not_retried() {
    let mut rig = Rig::new().await;
    let mut lost = volume("v");
    lost.spec.pool = "other".into();
    rig.store.volumes().create(lost).await.unwrap();
    let error = rig
        .wait_until("v", |v| v.is_some_and(|v| v.status.state == State::Error))
        .await
        .unwrap();
    assert_eq!(error.status.conditions[0].reason, reason::POOL_NOT_FOUND);
    assert!(
        error
            .why_not_ready()
            .unwrap()
            .contains("zpool import other"),
        "{:?}",
        error.why_not_ready()
    );
    rig.settled().await;
    assert_eq!(
        rig.names("v", 1).await,
        ["agent.create"],
        "the failed create is not retried"
    );
    rig.import_pool("other", (5, "ONLINE".into()));
    rig.stop().await;
    rig.start().await;
    assert_eq!(rig.get("v").await.status.state, State::Ready);
}

#[tokio::test(flavor = "multi_thread")]
async fn rule_02_a_ready_volume_without_its_pool_is_exported_again_after_the_import() {
    let mut rig = Rig::new().await;
    rig.create_ready(volume("v")).await;
    rig.publish("v", &["node0"]).await;
    rig.stop().await;
    rig.host.reboot();
    let pool = rig.export_pool();
    rig.start().await;
    let without_pool = rig.get("v").await;
    assert_eq!(
        (without_pool.status.state, without_pool.status.was_ready),
        (State::Error, true)
    );
    assert_eq!(
        without_pool.status.conditions[0].reason,
        reason::POOL_NOT_FOUND
    );
    assert_eq!(
        without_pool.status.published_initiators.len(),
        1,
        "the rest of the status is unchanged"
    );
    rig.import_pool("tank", pool);
    rig.wait_until_ready("v").await;
    assert_eq!(
        rig.host.world.lock().unwrap().controllers.len(),
        1,
        "the consumer has reconnected"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_imported_pool_triggers_a_reconcile_before_the_next_retry() {
    let mut rig = Rig::new().await;
    rig.create_ready(volume("v")).await;
    rig.publish("v", &["node0"]).await;
    rig.stop().await;
    rig.host.reboot();
    let pool = rig.export_pool();
    rig.start().await;
    // Wait for five attempts. By then, the backoff is so long that the next retry would come too late for this test.
    let attempts_before = rig.looks();
    eventually(|| rig.looks() >= attempts_before + 5).await;
    rig.import_pool("tank", pool);
    rig.send_event(HostEvent::ZvolAppeared("tank/csi/block/v".into()));
    let sent = std::time::Instant::now();
    rig.wait_until_ready("v").await;
    assert!(
        sent.elapsed() < Duration::from_secs(5),
        "{:?}",
        sent.elapsed()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn rule_05_after_a_reboot_the_target_refuses_writes_before_readers_are_allowed() {
    let mut rig = Rig::new().await;
    rig.create_ready(volume("v")).await;
    rig.map_readers("v", &["node0"]).await;
    rig.wait_until_published("v", &["node0"]).await;
    rig.stop().await;
    rig.host.reboot();
    rig.host.done.lock().unwrap().clear();
    rig.start().await;
    let done = rig.host.done.lock().unwrap().clone();
    let at = |what: &str| done.iter().position(|act| act == what).unwrap();
    assert!(at("nvme.write-protect") < at("nvmet.allow-host"));
    assert!(at("nvme.write-protect") < at("link 1"));
    assert_eq!(
        done.iter()
            .filter(|act| *act == "nvme.write-protect")
            .count(),
        1,
        "write protection is set only once"
    );
    let status = rig.get("v").await.status;
    assert_eq!(status.write_protect, WriteProtect::On);
    assert_eq!(rig.host.world.lock().unwrap().controllers.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_reboot_every_export_is_built_before_the_first_is_linked() {
    const MANY: usize = 12;
    let mut rig = Rig::new().await;
    for n in 0..MANY {
        let name = format!("v{n}");
        rig.create_ready(volume(&name)).await;
        rig.publish(&name, &["node0"]).await;
    }
    rig.stop().await;
    rig.host.reboot();
    rig.host.done.lock().unwrap().clear();
    rig.start().await;
    let done = rig.host.done.lock().unwrap().clone();
    let links = done.iter().position(|a| a == "ports.hold").unwrap();
    let (build, link) = done.split_at(links);
    assert_eq!(
        build.iter().filter(|a| *a == "nvmet.allow-host").count(),
        MANY
    );
    let [held, link @ .., open] = link else {
        panic!("{link:?}");
    };
    assert_eq!((held.as_str(), open.as_str()), ("ports.hold", "ports.open"));
    assert_eq!(link.len(), 2 * MANY, "{link:?}");
    assert!(link.iter().all(|a| a.starts_with("link")));
    assert_eq!(rig.host.world.lock().unwrap().controllers.len(), MANY);
    let last = rig.operations("v3", 3).await.pop().unwrap();
    assert_eq!(last.name, "agent.converge");
    assert_eq!(last.steps.last().unwrap().name, "nvmet.link");
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_made_while_no_agent_ran_are_applied_before_it_is_ready() {
    let mut rig = Rig::idle();
    rig.store.volumes().create(volume("new")).await.unwrap();
    let mut foreign = volume("foreign");
    foreign.spec.owner_node = "storage1".into();
    rig.store.volumes().create(foreign).await.unwrap();
    rig.store
        .volumes()
        .create(volume("unwanted"))
        .await
        .unwrap();
    ask_to_delete(rig.store.volumes(), "unwanted").await;
    rig.start().await;
    assert_eq!(rig.get("new").await.status.state, State::Ready);
    assert_eq!(rig.store.volumes().get("unwanted").await.unwrap(), None);
    assert_eq!(
        rig.get("foreign").await.status,
        Default::default(),
        "another agent's volume is left alone"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_volume_does_not_take_over_the_retained_zvol_of_its_name() {
    let rig = Rig::new().await;
    let mut kept = volume("v");
    kept.spec.deletion_policy = crate::model::volume::DeletionPolicy::Retain;
    rig.store.volumes().create(kept).await.unwrap();
    rig.wait_until_ready("v").await;
    rig.host
        .world
        .lock()
        .unwrap()
        .zvols
        .get_mut("tank/csi/block/v")
        .unwrap()
        .content = Content::Data;
    ask_to_delete(rig.store.volumes(), "v").await;
    rig.wait_until("v", |v| v.is_none()).await;
    rig.store.volumes().create(volume("v")).await.unwrap();
    let refused = rig
        .wait_until("v", |v| v.is_some_and(|v| v.status.state == State::Error))
        .await
        .unwrap();
    assert_eq!(refused.status.conditions[0].reason, reason::DATASET_FOREIGN);
    ask_to_delete(rig.store.volumes(), "v").await;
    rig.wait_until("v", |v| v.is_none()).await;
    let world = rig.host.world.lock().unwrap();
    assert_eq!(
        world.zvols["tank/csi/block/v"].content,
        Content::Data,
        "the zvol is neither formatted nor destroyed"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn many_volumes_are_created_and_deleted_at_once() {
    const MANY: usize = 24;
    let rig = Rig::new().await;
    for n in 0..MANY {
        rig.store
            .volumes()
            .create(volume(&format!("v{n}")))
            .await
            .unwrap();
    }
    for n in 0..MANY {
        rig.wait_until_ready(&format!("v{n}")).await;
        ask_to_delete(rig.store.volumes(), &format!("v{n}")).await;
    }
    for n in 0..MANY {
        rig.wait_until(&format!("v{n}"), |v| v.is_none()).await;
    }
    assert!(rig.host.world.lock().unwrap().zvols.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_without_its_store_ends_with_an_error() {
    let mut rig = Rig::new().await;
    let dir = rig.dir.path().join("volumes");
    std::fs::remove_dir_all(dir).unwrap();
    let ended = soon(rig.agent.take().unwrap()).await.unwrap();
    assert!(matches!(ended, Err(Error::WatchEnded)), "{ended:?}");
}

#[test]
fn invalid_settings_are_refused() {
    let new = |portals: Vec<SocketAddr>, base| {
        let config = AgentConfig {
            access: Default::default(),
            node_name: "storage0".into(),
            portals,
            pool_addresses: BTreeMap::new(),
            take_over: false,
            reserve_disks: false,
            has_multipath: false,
            port_id_base: base,
            roots: Roots::default(),
            parallel: 1,
            await_pools: Duration::ZERO,
            prepare_pool: None,
            overcommit_limit: None,
            namespaces: 1024,
            network_domain: None,
            nfs_state: PathBuf::new(),
            keys: KeySettings::default(),
            encrypted_port: 4421,
            tls_port: None,
            node_secrets: None,
        };
        let dir = tempfile::tempdir().unwrap();
        let store = Arc::new(DirStore::open(dir.path()).unwrap());
        Agent::with_host(SimHost::default(), config, store, Journal::new(1)).err()
    };
    let portal = "192.0.2.1:4420".parse().unwrap();
    assert!(matches!(new(vec![], 1), Some(Error::Config(_))));
    let other = "192.0.2.2:4420".parse().unwrap();
    assert!(matches!(
        new(vec![portal, other], u16::MAX - 1),
        Some(Error::Config(_))
    ));
    assert!(matches!(
        new(vec![portal], u16::MAX),
        Some(Error::Config(_))
    ));
    assert!(new(vec![portal], u16::MAX - 1).is_none());
    assert_eq!(Failure::kernel("x").class, Class::Transient);
}
