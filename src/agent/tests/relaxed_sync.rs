//! Somebody takes a write-through zvol out of `sync=always` by hand (rule 14).

use std::sync::Once;

use tokio::runtime::Handle;
use tokio::sync::{Mutex, Notify};

use super::write_caches::{ZVOL, admission, current, property, published, start_again};
use super::*;
use crate::agent::host::properties::{WRITE_CACHE, property_name};
use crate::model::volume::AttachMode;

#[test]
fn rule_14_a_sync_that_was_changed_by_hand_is_set_back() {
    let mut agent = published("", AttachMode::Pooled);
    let old = admission(&agent);
    let mut world = agent.host.world.lock().unwrap();
    world.zvols.get_mut(ZVOL).unwrap().properties.remove("sync");
    drop(world);
    agent.host.reboot();
    start_again(&mut agent);
    assert_ne!(admission(&agent).nsid, old.nsid);
    assert_eq!(property(&agent, "sync").as_deref(), Some("always"));
    assert_eq!(property(&agent, &property_name(WRITE_CACHE)), None);
}

#[test]
fn rule_14_sync_is_set_back_if_it_was_changed_before_the_exports_are_built() {
    let mut agent = published("", AttachMode::Pooled);
    agent.host.reboot();
    agent.host.set_sync(ZVOL, "standard");
    start_again(&mut agent);
    assert_eq!(property(&agent, "sync").as_deref(), Some("always"));
}

#[tokio::test(flavor = "multi_thread")]
async fn rule_14_sync_is_set_back_while_the_reconcile_that_created_its_volume_runs() {
    relax_during_the_first_admission(HostEvent::SyncRelaxed(ZVOL.into())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rule_14_sync_is_set_back_if_its_event_is_lost_during_an_admission() {
    relax_during_the_first_admission(HostEvent::Missed).await;
}

/// The reconcile that creates a volume can go on to admit a node. Until it ends, the event loop knows the volume only as new.
async fn relax_during_the_first_admission(event: HostEvent) {
    let mut rig = Rig::new().await;
    rig.create_ready(volume("marker")).await;
    rig.publish("marker", &["node0"]).await;
    let (first_act, admission) = (Arc::new(Mutex::new(())), Arc::new(Mutex::new(())));
    let until_mapped = first_act.clone().lock_owned().await;
    let until_relaxed = admission.clone().lock_owned().await;
    *rig.host.check.lock().unwrap() = Some(Box::new(move || drop(first_act.blocking_lock())));
    let stalled = Arc::new(Notify::new());
    let (store, has_stalled, turn) = (rig.store.clone(), stalled.clone(), Mutex::new(Some(())));
    let stall_once_ready = move || {
        let stored = Handle::current().block_on(store.volumes().get("v"));
        let is_ready = stored.unwrap().is_some_and(|v| v.status.was_ready);
        if is_ready && turn.blocking_lock().take().is_some() {
            has_stalled.notify_one();
            drop(admission.blocking_lock());
        }
    };
    let hook = &rig.host.after_observing_storage;
    hook.get_or_init(|| Box::new(stall_once_ready));

    rig.store.volumes().create(volume("v")).await.unwrap();
    rig.map("v", &["node0"]).await;
    drop(until_mapped);
    soon(stalled.notified()).await;
    rig.host.set_sync(ZVOL, "standard");
    let is_lost = matches!(event, HostEvent::Missed);
    rig.send_event(event);
    match is_lost {
        true => wait_for_rechecks(&rig).await,
        false => rig.wait_for_host_events("marker").await,
    }
    drop(until_relaxed);
    rig.wait_until_published("v", &["node0"]).await;
    eventually(|| rig.host.has_sync(ZVOL, "always")).await;
    rig.stop().await;
}

#[test]
fn rule_14_sync_is_set_back_if_it_is_changed_right_after_a_check() {
    let agent = published("", AttachMode::Pooled);
    let (reconciler, volume) = (agent.reconciler.clone(), current(&agent));
    reconciler.note_sync_relaxed(&volume);
    let (host, first_look) = (agent.host.clone(), Once::new());
    let relax = move || {
        first_look.call_once(|| {
            host.set_sync(ZVOL, "standard");
            reconciler.note_sync_relaxed(&volume);
        });
    };
    let hook = &agent.host.after_observing_storage;
    hook.get_or_init(|| Box::new(relax));
    agent.reconcile::<Volume>("v");
    // The event has asked for this one.
    agent.reconcile::<Volume>("v");
    assert!(agent.host.has_sync(ZVOL, "always"));
}

/// Waits until the agent has noted which volumes it must read again. Then the next reconcile of the published `marker` reads its zvol.
async fn wait_for_rechecks(rig: &Rig) {
    let marker = rig.get("marker").await.dataset();
    rig.host.set_sync(&marker, "standard");
    soon(async {
        while !rig.host.has_sync(&marker, "always") {
            rig.send_event(HostEvent::ZvolAppeared(marker.clone()));
            rig.settled().await;
        }
    })
    .await;
}

/// The admission of a pod on the storage host needs no export, and so no other look at the zvol.
#[tokio::test(flavor = "multi_thread")]
async fn rule_14_sync_is_set_back_for_a_local_pod_if_it_was_changed_while_no_agent_ran() {
    let mut rig = Rig::new().await;
    rig.create_ready(volume("v")).await;
    rig.stop().await;
    rig.host.set_sync(ZVOL, "standard");
    rig.start().await;
    rig.publish("v", &["storage0"]).await;
    eventually(|| rig.host.has_sync(ZVOL, "always")).await;
    rig.stop().await;
}

/// The event loop may know an outdated spec, so it must not leave out a volume that looks write-back.
#[tokio::test(flavor = "multi_thread")]
async fn rule_14_a_write_back_volume_gets_its_sync_back_too() {
    let mut rig = Rig::new().await;
    let mut write_back = volume("v");
    write_back.spec.tuning.sync = "standard".into();
    rig.create_ready(write_back).await;
    rig.settled().await;
    rig.host.set_sync(ZVOL, "disabled");
    rig.send_event(HostEvent::SyncRelaxed(ZVOL.into()));
    eventually(|| rig.host.has_sync(ZVOL, "standard")).await;
    rig.stop().await;
}
