//! Somebody rolls back a zvol that is in use (rule 14).

use std::sync::Once;
use std::thread;

use tokio::runtime::Handle;
use tokio::sync::Mutex;

use super::rewinds::{published_for, roll_back, start_and_check_the_pool};
use super::sim::agent::SimAgent;
use super::write_caches::{
    admission, current, exported, give_to, published, start_again, with_each_kill,
};
use super::*;
use crate::agent::host::properties::{ENDED, property_name};
use crate::agent::reconcile::progress::JUMP;
use crate::model::volume::{AttachMode, Claim};
use crate::model::write_cache::{LOST_CONDITION, STALE_CONDITION};

#[test]
fn rule_14_a_rollback_is_reported_even_if_the_pool_is_slow() {
    for attach in [AttachMode::Pooled, AttachMode::PerVolume] {
        let agent = published("", attach);
        let old = admission(&agent);
        agent.host.world.lock().unwrap().hung.insert("tank".into());
        agent.reconciler.note_rolled_back(&current(&agent));
        agent.reconcile::<Volume>("v");
        agent.host.world.lock().unwrap().hung.clear();
        agent.reconcile::<Volume>("v");
        let new = admission(&agent);
        assert_ne!(new.nsid, old.nsid);
        assert_eq!(new.device_guid, old.device_guid);
        assert_eq!(exported(&agent.host), [new.nsid]);
        assert!(current(&agent).condition(LOST_CONDITION).is_some());
    }
}

/// A node can mount as soon as its admission is stored, even if the agent gets the reply to that write late or never.
#[test]
fn rule_14_a_rollback_ends_a_mount_whose_admission_was_not_confirmed_to_the_agent() {
    for is_restarted in [false, true] {
        let mut agent = published("", AttachMode::Pooled);
        give_to(&agent, &[]);
        let last_read = current(&agent);
        give_to(&agent, &["node0"]);
        let old = admission(&agent);
        agent.reconciler.note_rolled_back(&last_read);
        if is_restarted {
            start_again(&mut agent);
            // The event loop has each zvol in use read once after its start.
            agent.reconciler.note_sync_relaxed(&current(&agent));
        }
        agent.reconcile::<Volume>("v");
        let new = admission(&agent);
        assert_ne!(new.nsid, old.nsid, "{is_restarted}");
        assert_eq!(exported(&agent.host), [new.nsid]);
        assert!(current(&agent).condition(LOST_CONDITION).is_some());
    }
}

/// The reconcile that creates a volume can go on to admit a node. Until it ends, the event loop knows the volume only as new.
#[tokio::test(flavor = "multi_thread")]
async fn rule_14_a_rollback_ends_a_mount_while_the_reconcile_that_created_its_volume_runs() {
    let mut rig = Rig::new().await;
    rig.create_ready(volume("marker")).await;
    let (first_act, last_look) = (Arc::new(Mutex::new(())), Arc::new(Mutex::new(())));
    let until_mapped = first_act.clone().lock_owned().await;
    let until_rolled_back = last_look.clone().lock_owned().await;
    *rig.host.check.lock().unwrap() = Some(Box::new(move || drop(first_act.blocking_lock())));
    let store = rig.store.clone();
    let stall_once_admitted = move || {
        let stored = Handle::current().block_on(store.volumes().get("v"));
        if !stored.unwrap().unwrap().admissions().is_empty() {
            drop(last_look.blocking_lock());
        }
    };
    let hook = &rig.host.before_observing_a_subsystem;
    hook.get_or_init(|| Box::new(stall_once_admitted));

    rig.store.volumes().create(volume("v")).await.unwrap();
    rig.map("v", &["node0"]).await;
    drop(until_mapped);
    let old = rig.wait_until_published("v", &["node0"]).await.admissions();
    rig.send_event(HostEvent::RolledBack("tank/csi/block/v".into()));
    rig.wait_for_host_events("marker").await;
    drop(until_rolled_back);
    let is_renewed = |v: &Volume| !v.admissions().is_empty() && v.admissions() != old;
    rig.wait_until("v", |v| v.is_some_and(is_renewed)).await;
    rig.stop().await;
}

#[test]
fn a_rollback_during_an_admission_costs_no_mount_if_that_is_not_stored_yet() {
    let agent = published("", AttachMode::Pooled);
    give_to(&agent, &[]);
    let last_read = current(&agent);
    let reconciler = agent.reconciler.clone();
    let first_act = Once::new();
    let roll_back = move || first_act.call_once(|| reconciler.note_rolled_back(&last_read));
    *agent.host.check.lock().unwrap() = Some(Box::new(roll_back));
    give_to(&agent, &["node0"]);
    assert_eq!(exported(&agent.host), [admission(&agent).nsid]);
    assert!(current(&agent).condition(LOST_CONDITION).is_none());
}

#[test]
fn a_rollback_warns_a_pod_on_the_storage_host_whose_admission_was_not_confirmed_to_the_agent() {
    for is_last_read_new in [false, true] {
        let agent = SimAgent::on(SimHost::with_pool());
        let mut claimed = volume("v");
        claimed.spec.claim = Some(Claim {
            namespace: "shop".into(),
            name: "db".into(),
        });
        agent.store.volumes.put(claimed);
        if !is_last_read_new {
            agent.reconcile::<Volume>("v");
        }
        let last_read = current(&agent);
        give_to(&agent, &["storage0"]);
        agent.reconciler.note_rolled_back(&last_read);
        let events = agent.store.events.lock().unwrap();
        let warnings = events.iter().filter(|e| e.reason == "WriteCacheLost");
        let subjects: Vec<_> = warnings.map(|event| &event.subject.name).collect();
        assert_eq!(subjects, ["db", "v"], "{is_last_read_new}");
    }
}

#[test]
fn rule_14_a_rollback_shuts_down_only_a_local_filesystem_that_is_known_to_be_older() {
    for (node, is_heard) in [("storage0", true), ("storage0", false), ("node0", true)] {
        let mut agent = published("", AttachMode::Pooled);
        give_to(&agent, &[node]);
        roll_back(&agent);
        if is_heard {
            agent.reconciler.note_rolled_back(&current(&agent));
        } else {
            start_and_check_the_pool(&mut agent);
        }
        let expected =
            Vec::from_iter((node == "storage0" && is_heard).then(|| current(&agent).dataset()));
        assert_eq!(agent.host.continuity.lock().unwrap().shut_down, expected);
    }
}

#[test]
fn a_rollback_after_a_failed_write_of_an_admission_costs_no_mount() {
    let agent = published("", AttachMode::Pooled);
    give_to(&agent, &[]);
    let last_read = current(&agent);
    *agent.host.failing_act.lock().unwrap() = Some(("store", 2, Failure::kernel("down")));
    give_to(&agent, &["node0"]);
    agent.reconciler.note_rolled_back(&last_read);
    // The pool is slow to write the record.
    for zvol in agent.host.world.lock().unwrap().zvols.values_mut() {
        zvol.properties.remove(&property_name(ENDED));
    }
    agent.reconcile::<Volume>("v");
    assert_eq!(exported(&agent.host), [admission(&agent).nsid]);
    assert!(current(&agent).condition(LOST_CONDITION).is_none());
}

#[test]
fn rule_14_the_next_agent_ends_the_mounts_of_a_volume_that_was_rolled_back() {
    for read_only in [false, true] {
        with_each_kill(|acts| {
            let mut agent = published_for(read_only);
            let old = admission(&agent);
            roll_back(&agent);
            agent.reconciler.note_rolled_back(&current(&agent));
            agent.kill_after(acts);
            agent.reconcile::<Volume>("v");
            let was_killed = agent.is_dead();
            agent.stop_killing();
            start_and_check_the_pool(&mut agent);
            let new = admission(&agent);
            assert_ne!(new.nsid, old.nsid);
            assert_eq!(exported(&agent.host), [new.nsid]);
            // The next agent takes an inaccessible namespace for a fence, and finishes that without asking the pool.
            let is_reported = current(&agent).condition(LOST_CONDITION).is_some();
            assert_eq!(is_reported, acts != 1, "{acts}");
            was_killed
        });
    }
}

#[test]
fn rule_14_a_rollback_while_no_agent_runs_ends_the_mounts_of_its_volume() {
    for has_rebooted in [false, true] {
        let mut agent = published_for(false);
        let old = admission(&agent);
        if has_rebooted {
            agent.host.reboot();
            let host = agent.host.clone();
            let check = move || assert!(!exported(&host).contains(&old.nsid));
            *agent.host.check.lock().unwrap() = Some(Box::new(check));
        }
        roll_back(&agent);
        start_and_check_the_pool(&mut agent);
        let new = admission(&agent);
        assert_ne!(new.nsid, old.nsid);
        assert!(current(&agent).condition(LOST_CONDITION).is_some());
        start_and_check_the_pool(&mut agent);
        assert_eq!(admission(&agent), new, "a rollback is found only once");
    }
}

#[test]
fn a_rollback_under_an_older_release_or_of_another_dataset_ends_no_mount() {
    for (progress, dataset) in [(None, "tank/csi/block/v"), (Some(5), "tank/other/v")] {
        let mut agent = published_for(false);
        let old = admission(&agent);
        let mut pool = agent.host.continuity.lock().unwrap();
        pool.progress = progress;
        pool.rewinds.of_datasets.insert(dataset.into());
        drop(pool);
        start_and_check_the_pool(&mut agent);
        assert_eq!(admission(&agent), old);
    }
}

#[test]
fn a_reader_does_not_get_the_namespace_of_stale_mounts_again() {
    let agent = published_for(true);
    let old = admission(&agent);
    let readers = current(&agent).status.mapped_initiators;
    agent.reconciler.note_rolled_back(&current(&agent));
    agent.reconcile::<Volume>("v");
    give_to(&agent, &[]);
    agent.host.world.lock().unwrap().namespace_ids = old.nsid - 1025;
    agent
        .store
        .volumes
        .change("v", |v| v.status.mapped_initiators = readers);
    agent.reconcile::<Volume>("v");
    assert_ne!(admission(&agent).nsid, old.nsid);
    assert!(current(&agent).condition(LOST_CONDITION).is_none());
}

/// Begins a rise of the counter, and calls `act` before the pool has written it. Returns when the rise has ended.
fn during_a_rise<T>(agent: &SimAgent, act: impl FnOnce() -> T) -> T {
    agent.host.continuity.lock().unwrap().progress = Some(5);
    agent.reconciler.progress.request_check();
    let disk = agent.host.continuity.lock().unwrap().disk.clone();
    let slow = disk.lock().unwrap();
    agent.reconciler.observe_progress(&[PoolStatus {
        name: "tank".into(),
        guid: "77".into(),
        health: "ONLINE".into(),
        tenure: 1,
        ..PoolStatus::default()
    }]);
    let outcome = act();
    drop(slow);
    while Arc::strong_count(&agent.reconciler) > 1 {
        thread::yield_now();
    }
    outcome
}

/// The agent's write must not be the first to meet disks that have just begun to hang.
#[test]
fn the_counter_waits_for_the_open_group_and_stays_if_the_pool_has_changed_meanwhile() {
    let agent = published_for(false);
    agent.host.continuity.lock().unwrap().progress = Some(5);
    let counts = agent.host.continuity.lock().unwrap().disk.clone();
    agent.reconciler.rise("tank", 77, false);
    assert_eq!(counts.lock().unwrap().len(), 1);

    let reconciler = agent.reconciler.clone();
    let change = move || reconciler.progress.request_check();
    *agent.host.check.lock().unwrap() = Some(Box::new(change));
    agent.reconciler.rise("tank", 77, false);
    assert_eq!(counts.lock().unwrap().len(), 1);
}

#[test]
fn the_answer_to_a_rollback_does_not_lower_a_counter_that_is_rising() {
    let agent = published_for(false);
    let check = during_a_rise(&agent, || {
        roll_back(&agent);
        agent.reconciler.progress.request_check();
        let reconciler = agent.reconciler.clone();
        let check = thread::spawn(move || reconciler.check_progress("tank", 77));
        while current(&agent).condition(STALE_CONDITION).is_none() && !check.is_finished() {
            thread::yield_now();
        }
        check
    });
    check.join().unwrap().unwrap();
    let disk = agent.host.continuity.lock().unwrap().disk.clone();
    let counts = disk.lock().unwrap();
    assert!(counts.len() == 2 && counts[0] < counts[1], "{counts:?}");
}

#[test]
fn rule_14_a_rise_hides_a_rollback_only_if_no_event_before_it_was_dropped() {
    for is_heard_after_the_gap in [false, true] {
        let agent = published_for(false);
        let (old, progress) = (admission(&agent), &agent.reconciler.progress);
        during_a_rise(&agent, || roll_back(&agent));
        if is_heard_after_the_gap {
            progress.request_check();
        }
        progress.note_heard("tank", 6 + JUMP);
        let check = || {
            progress.request_check();
            agent.reconciler.check_progress("tank", 77).unwrap();
            agent.reconcile::<Volume>("v");
            admission(&agent)
        };
        let new = check();
        assert_eq!(new.nsid != old.nsid, is_heard_after_the_gap);
        assert_eq!(check(), new, "a rollback is found only once");
    }
}

#[test]
fn nothing_is_admitted_after_a_check_that_will_find_its_rollback_again() {
    let agent = published_for(false);
    roll_back(&agent);
    agent.reconciler.progress.request_check();
    let reconciler = agent.reconciler.clone();
    let miss_events = move || reconciler.progress.request_check();
    *agent.host.check.lock().unwrap() = Some(Box::new(miss_events));
    assert!(agent.reconciler.check_progress("tank", 77).is_err());
    *agent.host.check.lock().unwrap() = None;
    agent.reconciler.check_progress("tank", 77).unwrap();
}

#[test]
fn the_rollback_of_another_dataset_holds_up_no_admission() {
    let agent = published_for(false);
    let mut pool = agent.host.continuity.lock().unwrap();
    pool.progress = Some(5);
    pool.rewinds.of_datasets.insert("tank/home".into());
    drop(pool);
    let reconciler = agent.reconciler.clone();
    let miss_events = move || reconciler.progress.request_check();
    *agent.host.check.lock().unwrap() = Some(Box::new(miss_events));
    agent.reconciler.progress.request_check();
    agent.reconciler.check_progress("tank", 77).unwrap();
}
