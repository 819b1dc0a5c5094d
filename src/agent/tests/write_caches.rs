//! Tests of rule 14: a node must not keep using a zvol whose write cache may have been lost.

use std::time::Instant;

use super::sim::agent::SimAgent;
use super::*;
use crate::agent::host::properties::{WRITE_CACHE, property_name};
use crate::model::volume::{AttachMode, NamespaceAdmission};
use crate::model::write_cache::{CONDITION, LOST_CONDITION};

pub(super) const ZVOL: &str = "tank/csi/block/v";

/// An agent with one volume that is published to node0.
pub(super) fn published(sync: &str, attach: AttachMode) -> SimAgent {
    let agent = SimAgent::on(SimHost::with_pool());
    let mut wanted = volume("v");
    (wanted.spec.tuning.sync, wanted.spec.attach) = (sync.into(), attach);
    agent.store.volumes.put(wanted);
    agent.reconcile::<Volume>("v");
    agent.store.volumes.change("v", |volume| {
        volume.status.mapped_initiators = vec![initiator("node0")];
    });
    agent.reconcile::<Volume>("v");
    agent
}

pub(super) fn current(agent: &SimAgent) -> Volume {
    agent.store.volumes.find("v").unwrap()
}

pub(super) fn admission(agent: &SimAgent) -> NamespaceAdmission {
    current(agent).namespaces().remove(0)
}

pub(super) fn property(agent: &SimAgent, name: &str) -> Option<String> {
    let world = agent.host.world.lock().unwrap();
    world.zvols[ZVOL].properties.get(name).cloned()
}

/// The IDs of all namespaces of the target.
pub(super) fn exported(host: &SimHost) -> Vec<u32> {
    let world = host.world.lock().unwrap();
    let namespaces = world.subsystems.values().flat_map(|s| &s.namespaces);
    namespaces.map(|namespace| namespace.nsid).collect()
}

pub(super) fn start_again(agent: &mut SimAgent) {
    agent.restart();
    agent.restore_exports();
    agent.reconcile::<Volume>("v");
}

/// Flushes the write caches, as the agent does in a clean shutdown after the nodes are disconnected.
fn flush(agent: &SimAgent) {
    let deadline = Instant::now() + Duration::from_secs(20);
    agent
        .reconciler
        .flush_write_caches("tank", deadline)
        .unwrap();
}

/// Runs `scene` with the agent killed before its first act, then before its second one, and so on. `scene` returns whether the
/// agent was killed.
pub(super) fn with_each_kill(scene: impl Fn(usize) -> bool) {
    let kills = (0..).take_while(|acts| scene(*acts)).count();
    assert!(kills > 2, "{kills}");
}

/// Starts an agent that is killed after `acts` acts, and then a second agent. Returns whether the first was killed.
pub(super) fn start_with_a_kill(agent: &mut SimAgent, acts: usize) -> bool {
    agent.kill_after(acts);
    start_again(agent);
    let was_killed = agent.is_dead();
    agent.stop_killing();
    start_again(agent);
    was_killed
}

#[test]
fn rule_04_a_store_from_a_backup_brings_no_fenced_namespace_back() {
    for (attach, reboots) in [(AttachMode::Pooled, true), (AttachMode::PerVolume, false)] {
        with_each_kill(|acts| {
            let mut agent = published("always", attach);
            let (backup, old) = (current(&agent).status, admission(&agent));
            agent.store.volumes.change("v", |volume| {
                volume.status.mapped_initiators = vec![initiator("node1")];
            });
            agent.reconcile::<Volume>("v");
            agent.store.volumes.change("v", |v| v.status = backup);
            if reboots {
                agent.host.reboot();
            }
            let host = agent.host.clone();
            let check = move || assert!(!exported(&host).contains(&old.nsid));
            *agent.host.check.lock().unwrap() = Some(Box::new(check));
            let was_killed = start_with_a_kill(&mut agent, acts);
            *agent.host.check.lock().unwrap() = None;
            let new = admission(&agent);
            assert_eq!(exported(&agent.host), [new.nsid]);
            assert_eq!(
                new.device_guid, old.device_guid,
                "the publish context stays valid"
            );
            assert!(current(&agent).condition(LOST_CONDITION).is_none());
            was_killed
        });
    }
}

pub(super) fn give_to(agent: &SimAgent, nodes: &[&str]) {
    agent.store.volumes.change("v", |volume| {
        volume.status.mapped_initiators = nodes.iter().copied().map(initiator).collect();
    });
    agent.reconcile::<Volume>("v");
}

/// The store is restored twice. The first backup has node0's admission, and the second has node1's, which the first restore ended.
#[test]
fn rule_04_a_namespace_that_a_restore_has_ended_does_not_come_back_either() {
    let mut agent = published("always", AttachMode::Pooled);
    let first = current(&agent).status;
    give_to(&agent, &["node1"]);
    let (second, of_node1) = (current(&agent).status, admission(&agent));
    for backup in [first, second] {
        agent.store.volumes.change("v", |v| v.status = backup);
        start_again(&mut agent);
    }
    assert_eq!(admission(&agent).initiator_id, of_node1.initiator_id);
    assert_eq!(exported(&agent.host), [admission(&agent).nsid]);
    assert_ne!(admission(&agent).nsid, of_node1.nsid);
}

#[test]
fn a_volume_does_not_reuse_a_namespace_id_after_the_counter_is_reset() {
    let mut agent = published("always", AttachMode::Pooled);
    give_to(&agent, &[]);
    give_to(&agent, &["node0"]);
    let last = admission(&agent).nsid;
    give_to(&agent, &[]);
    agent.host.world.lock().unwrap().namespace_ids = 0;
    give_to(&agent, &["node0"]);
    assert_eq!(admission(&agent).nsid, last + 1);
    agent.host.reboot();
    start_again(&mut agent);
    assert_eq!(
        exported(&agent.host),
        [last + 1],
        "the pod keeps its device"
    );
}

#[test]
fn rule_14_a_node_never_reaches_its_old_namespace_after_a_power_cut() {
    for (sync, attach) in [
        ("standard", AttachMode::Pooled),
        ("standard", AttachMode::PerVolume),
        ("disabled", AttachMode::Pooled),
    ] {
        with_each_kill(|acts| {
            let mut agent = published(sync, attach);
            let old = admission(&agent);
            agent.host.reboot();
            let host = agent.host.clone();
            let check = move || assert!(!exported(&host).contains(&old.nsid));
            *agent.host.check.lock().unwrap() = Some(Box::new(check));
            let was_killed = start_with_a_kill(&mut agent, acts);
            *agent.host.check.lock().unwrap() = None;
            let new = admission(&agent);
            assert_ne!(new.nsid, old.nsid);
            assert_eq!(exported(&agent.host), [new.nsid]);
            let nsid = old.nsid;
            assert_eq!(
                NamespaceAdmission {
                    nsid,
                    ..new.clone()
                },
                old,
                "the publish context stays valid"
            );
            assert!(current(&agent).condition(LOST_CONDITION).is_some());

            start_again(&mut agent);
            assert_eq!(
                exported(&agent.host),
                [new.nsid],
                "another restart keeps the new namespace"
            );
            agent
                .store
                .volumes
                .change("v", |volume| volume.status.mapped_initiators.clear());
            agent.reconcile::<Volume>("v");
            assert_eq!(exported(&agent.host), [0; 0]);
            assert!(current(&agent).condition(LOST_CONDITION).is_none());
            was_killed
        });
    }
}

#[test]
fn rule_14_a_flush_covers_only_the_next_reboot() {
    with_each_kill(|acts| {
        let mut agent = published("standard", AttachMode::Pooled);
        let old = admission(&agent);
        flush(&agent);
        agent.host.reboot();
        let was_killed = start_with_a_kill(&mut agent, acts);
        assert_eq!(
            exported(&agent.host),
            [old.nsid],
            "the node keeps its namespace"
        );
        agent.host.reboot();
        start_again(&mut agent);
        assert_ne!(exported(&agent.host), [old.nsid]);
        was_killed
    });
}

#[test]
fn rule_14_an_orderly_reboot_does_not_hide_the_power_cut_before_it() {
    let mut agent = published("standard", AttachMode::Pooled);
    let old = admission(&agent);
    agent.host.reboot();
    agent.restart();
    flush(&agent);
    agent.host.reboot();
    start_again(&mut agent);
    assert_ne!(admission(&agent).nsid, old.nsid);
}

#[test]
fn rule_14_a_volume_is_write_through_by_default_and_outlives_a_power_cut() {
    let mut agent = published("", AttachMode::Pooled);
    assert_eq!(property(&agent, "sync").as_deref(), Some("always"));
    assert_eq!(
        current(&agent).condition(CONDITION).unwrap().reason,
        "WriteThrough"
    );
    let old = admission(&agent);
    agent.host.reboot();
    start_again(&mut agent);
    assert_eq!(exported(&agent.host), [old.nsid]);
}

/// After `sync` changes to `always`, earlier writes may still be only in memory until the zvol is flushed.
#[test]
fn rule_14_a_volume_of_an_earlier_release_counts_as_write_back_until_its_change_is_on_disk() {
    with_each_kill(|acts| {
        let mut agent = published("", AttachMode::Pooled);
        let old = admission(&agent);
        agent.store.volumes.change("v", |volume| {
            volume.status.conditions.retain(|c| c.kind != CONDITION);
        });
        let mut world = agent.host.world.lock().unwrap();
        world.zvols.get_mut(ZVOL).unwrap().properties.remove("sync");
        drop(world);
        agent.host.done.lock().unwrap().clear();
        agent.kill_after(acts);
        start_again(&mut agent);
        let was_killed = agent.is_dead();
        agent.stop_killing();
        assert_eq!(admission(&agent), old, "an upgrade keeps the admission");
        let done = agent.host.done.lock().unwrap().clone();
        // The flush takes three `zfs set` calls: the record, the property `sync`, and one more write after it.
        let is_flushed = done.iter().filter(|act| *act == "zfs.set").count() >= 3;
        agent.host.reboot();
        start_again(&mut agent);
        assert_eq!(admission(&agent) == old, is_flushed, "{done:?}");
        assert_eq!(property(&agent, "sync").as_deref(), Some("always"));
        assert_eq!(property(&agent, &property_name(WRITE_CACHE)), None);
        was_killed
    });
}

#[test]
fn rule_14_a_zvol_has_its_record_before_it_gets_a_cache() {
    // The change is interrupted, and then either finished or taken back.
    for last in ["standard", "always"] {
        with_each_kill(|acts| {
            let mut agent = published("", AttachMode::Pooled);
            let old = admission(&agent);
            let change_to = |agent: &SimAgent, sync: &str| {
                agent.store.volumes.change("v", |volume| {
                    volume.spec.tuning.sync = sync.into();
                    volume.metadata.generation += 1;
                });
            };
            let has_record =
                |agent: &SimAgent| property(agent, &property_name(WRITE_CACHE)).is_some();
            change_to(&agent, "standard");
            agent.kill_after(acts);
            agent.reconcile::<Volume>("v");
            let was_killed = agent.is_dead();
            agent.stop_killing();
            assert!(has_record(&agent) || property(&agent, "sync").as_deref() == Some("always"));

            change_to(&agent, last);
            start_again(&mut agent);
            assert_eq!(property(&agent, "sync").as_deref(), Some(last));
            assert_eq!(has_record(&agent), last == "standard");
            assert_eq!(admission(&agent), old);
            was_killed
        });
    }
}

#[test]
fn a_publish_after_a_boot_does_not_wait_for_the_record() {
    let mut agent = published("standard", AttachMode::Pooled);
    agent
        .store
        .volumes
        .change("v", |volume| volume.status.mapped_initiators.clear());
    agent.reconcile::<Volume>("v");
    agent.host.reboot();
    start_again(&mut agent);
    assert_eq!(
        property(&agent, &property_name(WRITE_CACHE)).as_deref(),
        Some("boot-1")
    );
}
