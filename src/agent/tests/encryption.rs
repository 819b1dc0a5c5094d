//! Tests of encrypted volumes, especially while their key source is unavailable.

use super::rig::config;
use super::*;
use crate::model::subsystem::{FIRST_ENCRYPTED, Subsystem};
use crate::model::volume::AttachMode;

const KEY: &str = "transit/zvolt-secret-0a1b2c3d";

fn encrypted(name: &str) -> Volume {
    let mut volume = volume(name);
    volume.spec.attach = AttachMode::Pooled;
    volume.spec.encryption_key_ref = Some(KEY.into());
    volume
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_reboot_plain_volumes_are_served_before_keys_are_available() {
    let mut rig = Rig::new().await;
    rig.create_pooled("plain").await;
    rig.create_ready(encrypted("secret")).await;
    let published = rig.publish("secret", &["node0"]).await;
    let admission = &published.status.namespaces()[0];
    let subsystem = Subsystem::parse(&admission.target_nqn);
    assert!(
        matches!(subsystem, Some(Subsystem::Pool { number, .. }) if number >= FIRST_ENCRYPTED),
        "the two volumes of the node do not share a connection"
    );
    assert_eq!(admission.portal.as_deref(), Some("192.0.2.1:4421"));
    rig.stop().await;
    rig.host.reboot();
    let sealed = Failure::transient(reason::KEY_SOURCE, "OpenBao is sealed");
    rig.host.world.lock().unwrap().key_failure = Some(sealed);
    rig.start().await;
    let is_held = |rig: &Rig| {
        let world = rig.host.world.lock().unwrap();
        (world.ports_held, world.encrypted_ports_held)
    };
    assert_eq!(is_held(&rig), (false, true));
    let waiting = rig.get("secret").await;
    assert_eq!(waiting.why_not_ready(), Some("OpenBao is sealed"));
    assert_eq!(rig.get("plain").await.why_not_ready(), None);
    rig.host.world.lock().unwrap().key_failure = None;
    eventually(|| !is_held(&rig).1).await;
    let back = rig.wait_until_ready("secret").await;
    assert_eq!(back.status.namespaces(), published.status.namespaces());
    assert_eq!(back.status.key_status.as_deref(), Some("Available"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_volume_stays_until_its_key_is_gone() {
    let rig = Rig::new().await;
    rig.create_ready(encrypted("secret")).await;
    let unreachable_source = Failure::transient(reason::KEY_SOURCE, "OpenBao does not answer");
    *rig.host.failing_act.lock().unwrap() = Some(("key.shred", 2, unreachable_source));
    ask_to_delete(rig.store.volumes(), "secret").await;
    let says_why = |v: Option<&Volume>| v.is_none_or(|v| v.why_not_ready().is_some());
    let waiting = rig.wait_until("secret", says_why).await.unwrap();
    assert_eq!(waiting.why_not_ready(), Some("OpenBao does not answer"));
    assert!(rig.host.world.lock().unwrap().zvols.is_empty());
    rig.wait_until("secret", |v| v.is_none()).await;
    assert!(rig.host.world.lock().unwrap().keys.is_empty());
}

/// A host that has just rebooted, with attached volumes that use these keys. Its agent has not started yet.
async fn booted_with(keys: &[(&str, &str)]) -> Rig {
    let mut rig = Rig::new().await;
    for (name, key) in keys {
        let mut volume = encrypted(name);
        volume.spec.encryption_key_ref = Some((*key).into());
        rig.create_ready(volume).await;
        rig.publish(name, &["node0"]).await;
    }
    rig.stop().await;
    rig.host.reboot();
    rig
}

/// How long these tests let the agent wait for volumes.
const LIMIT: Duration = Duration::from_millis(100);

/// Starts an agent while loading this volume's key fails. Returns after eight times `LIMIT`, when the agent's wait has long expired.
async fn start_without_key(rig: &mut Rig, name: &str, failure: Failure) {
    *rig.host.keys.missing.lock().unwrap() = vec![(names::zvol("tank", name), failure)];
    let config = AgentConfig {
        await_pools: LIMIT,
        ..config()
    };
    let (host, store, journal) = (rig.host.clone(), rig.store.clone(), rig.journal.clone());
    let agent = Agent::with_host(host, config, store, journal).unwrap();
    let (ready, is_ready) = oneshot::channel();
    rig.stop.send_replace(false);
    rig.agent = Some(tokio::spawn(agent.run(ready, rig.stop.subscribe())));
    soon(is_ready).await.unwrap();
    sleep_until(Instant::now() + 8 * LIMIT).await;
}

fn are_encrypted_ports_held(rig: &Rig) -> bool {
    rig.host.world.lock().unwrap().encrypted_ports_held
}

#[tokio::test(flavor = "multi_thread")]
async fn ports_stay_held_while_a_key_is_refused_even_across_a_restart() {
    let mut rig = booted_with(&[("secret", KEY)]).await;
    let refused = Failure::permanent(reason::KEY_REFUSED, "403");
    start_without_key(&mut rig, "secret", refused.clone()).await;
    assert!(are_encrypted_ports_held(&rig));
    rig.stop().await;
    assert!(are_encrypted_ports_held(&rig));
    start_without_key(&mut rig, "secret", refused).await;
    rig.host.keys.missing.lock().unwrap().clear();
    eventually(|| !are_encrypted_ports_held(&rig)).await;
    assert_eq!(rig.host.world.lock().unwrap().controllers.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_key_file_delays_other_volumes_only_for_a_limited_time() {
    let mut rig = booted_with(&[("first", "file/first"), ("second", "file/second")]).await;
    let missing = Failure::transient(reason::KEY_SOURCE, "no such file");
    start_without_key(&mut rig, "second", missing).await;
    eventually(|| !are_encrypted_ports_held(&rig)).await;
    assert_eq!(rig.get("first").await.why_not_ready(), None);
    assert!(rig.get("second").await.why_not_ready().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn ports_stay_held_while_openbao_is_down_even_if_other_keys_are_loaded() {
    let mut rig = booted_with(&[("first", "file/first"), ("secret", KEY)]).await;
    let sealed = Failure::transient(reason::KEY_SOURCE, "OpenBao is sealed");
    start_without_key(&mut rig, "secret", sealed).await;
    assert!(are_encrypted_ports_held(&rig));
}
