//! A pool or the store goes back in time (rules 4 and 14).

use super::sim::agent::SimAgent;
use super::write_caches::{
    admission, current, exported, give_to, published, start_again, start_with_a_kill,
    with_each_kill,
};
use super::*;
use crate::agent::host::continuity::{FenceRecord, LogDevices};
use crate::agent::host::properties::{
    ENDED, ENDED_MAX_ENTRIES, WRITE_CACHE, WRITTEN_BY_HAND, property_name,
};
use crate::agent::reconcile::progress::JUMP;
use crate::agent::volumes::plan::ended;
use crate::model::access::AccessMode;
use crate::model::storage_node::PoolProgress;
use crate::model::unheard_fences;
use crate::model::volume::copies::{MovePhase, MoveStatus};
use crate::model::volume::{AttachMode, MappedInitiator};
use crate::model::write_cache::{LOST_CONDITION, STALE_CONDITION};

/// Cuts the power of a host that has reported the count 5. Its pool comes back with this count and these log devices.
fn come_back_with(agent: &SimAgent, count: Option<u64>, logs: LogDevices) {
    let mut host = StorageNode::new("storage0");
    host.status.progress = vec![PoolProgress {
        guid: "77".into(),
        count: 5,
        log_worked_in: Some("boot-0".into()),
    }];
    agent.store.nodes.put(host);
    agent.host.reboot();
    let mut pool = agent.host.continuity.lock().unwrap();
    pool.progress = count;
    pool.activity.logs = logs;
}

#[test]
fn rule_14_no_mount_reaches_a_pool_that_has_lost_writes() {
    for (count, logs, attach, read_only) in [
        (4, LogDevices::Working, AttachMode::Pooled, false),
        (4, LogDevices::Unused, AttachMode::Pooled, true),
        (5, LogDevices::Missing, AttachMode::PerVolume, false),
        // The store was away before the power cut.
        (8, LogDevices::Missing, AttachMode::Pooled, false),
    ] {
        with_each_kill(|acts| {
            let mut agent = published("", attach);
            agent
                .store
                .volumes
                .change("v", |v| v.status.mapped_initiators[0].read_only = read_only);
            agent.reconcile::<Volume>("v");
            let old = admission(&agent);
            come_back_with(&agent, Some(count), logs);
            agent.host.world.lock().unwrap().namespace_ids = 0;
            let host = agent.host.clone();
            let check = move || assert!(!exported(&host).contains(&old.nsid));
            *agent.host.check.lock().unwrap() = Some(Box::new(check));
            let was_killed = start_with_a_kill(&mut agent, acts);
            *agent.host.check.lock().unwrap() = None;
            let new = admission(&agent);
            assert!(new.nsid > old.nsid);
            assert_eq!(new.device_guid, old.device_guid);
            assert!(current(&agent).condition(LOST_CONDITION).is_some());
            assert!(current(&agent).condition(STALE_CONDITION).is_none());
            agent.host.reboot();
            start_again(&mut agent);
            assert_eq!(
                exported(&agent.host),
                [new.nsid],
                "a loss is found only once"
            );
            was_killed
        });
    }
}

#[test]
fn rule_14_a_rewind_that_the_counter_misses_is_found_once() {
    with_each_kill(|acts| {
        let mut agent = published("", AttachMode::Pooled);
        let old = admission(&agent);
        come_back_with(&agent, Some(5), LogDevices::Working);
        agent.host.continuity.lock().unwrap().rewinds.of_pool = true;
        let was_killed = start_with_a_kill(&mut agent, acts);
        let new = admission(&agent);
        assert!(new.nsid > old.nsid);
        start_again(&mut agent);
        assert_eq!(exported(&agent.host), [new.nsid]);
        was_killed
    });
}

#[test]
fn rule_14_the_evidence_of_a_rewind_stays_until_a_volume_that_moves_here_has_its_record() {
    let mut agent = published("", AttachMode::Pooled);
    agent.store.volumes.change("v", |volume| {
        volume.status.moving = Some(MoveStatus {
            to: volume.place(),
            phase: MovePhase::Switching,
            admissions: volume.namespaces(),
            ..MoveStatus::default()
        });
        volume.spec.owner_node = "source".into();
        volume.status.pool_guid = Some("88".into());
    });
    come_back_with(&agent, Some(4), LogDevices::Working);
    agent.restart();
    for (record, count) in [
        (FenceRecord::Pending, 4),
        (FenceRecord::Refused, 4),
        (FenceRecord::Written, 5 + JUMP),
    ] {
        agent.host.continuity.lock().unwrap().fence_record = Some(record);
        let checked = agent.reconciler.check_progress("tank", 77);
        assert_eq!(checked.is_ok(), record == FenceRecord::Written);
        assert_eq!(agent.host.continuity.lock().unwrap().progress, Some(count));
    }
}

#[test]
fn rule_14_no_mount_reaches_a_zvol_whose_log_was_not_replayed() {
    for attach in [AttachMode::Pooled, AttachMode::PerVolume] {
        with_each_kill(|acts| {
            let mut agent = published("", attach);
            let old = admission(&agent);
            agent.host.reboot();
            agent.host.continuity.lock().unwrap().before_failed_replay =
                current(&agent).admissions().first().map(ended::entry);
            let host = agent.host.clone();
            let check = move || assert!(!exported(&host).contains(&old.nsid));
            *agent.host.check.lock().unwrap() = Some(Box::new(check));
            let was_killed = start_with_a_kill(&mut agent, acts);
            *agent.host.check.lock().unwrap() = None;
            assert_eq!(exported(&agent.host), [admission(&agent).nsid]);
            assert!(current(&agent).condition(LOST_CONDITION).is_some());
            was_killed
        });
    }
}

#[test]
fn a_power_cut_a_move_and_a_restored_store_are_no_rewind() {
    for (count, logs) in [
        (Some(5), LogDevices::Working),
        (Some(9), LogDevices::Working),
        (Some(6 + JUMP), LogDevices::Missing),
        (None, LogDevices::Working),
    ] {
        let mut agent = published("", AttachMode::Pooled);
        let old = admission(&agent);
        come_back_with(&agent, count, logs);
        start_again(&mut agent);
        assert_eq!(exported(&agent.host), [old.nsid]);
    }
}

#[test]
fn rule_14_a_host_that_is_reverted_with_its_memory_ends_its_mounts() {
    // The agent's own report, that of another host, and one that the agent no longer remembers.
    for (name, count, is_loss) in [
        ("storage0", 5 + JUMP, false),
        ("storage1", 6 + JUMP, false),
        ("storage0", 6 + JUMP, true),
    ] {
        let mut agent = published("", AttachMode::Pooled);
        let old = admission(&agent);
        come_back_with(&agent, Some(5), LogDevices::Working);
        start_again(&mut agent);

        let mut host = StorageNode::new(name);
        host.status.progress = vec![PoolProgress {
            guid: "77".into(),
            count,
            log_worked_in: None,
        }];
        agent.store.nodes.put(host.clone());
        let change = store::Change::Stored(host.into());
        assert_eq!(agent.reconciler.request_check_if_behind(&change), is_loss);
        agent.reconciler.check_progress("tank", 77).unwrap();
        agent.reconcile::<Volume>("v");
        assert_eq!(exported(&agent.host).contains(&old.nsid), !is_loss);
        assert!(!agent.reconciler.request_check_if_behind(&change));
    }
}

#[test]
fn rule_14_a_declared_loss_ends_a_mount_that_is_served() {
    for attach in [AttachMode::Pooled, AttachMode::PerVolume] {
        with_each_kill(|acts| {
            let mut agent = published("", attach);
            let old = admission(&agent);
            let declare =
                store::stale_mounts::declare(&agent.store.volumes, current(&agent), "lost");
            agent.reconciler.runtime.block_on(declare).unwrap();
            let was_killed = start_with_a_kill(&mut agent, acts);
            assert_ne!(admission(&agent).nsid, old.nsid);
            assert_eq!(exported(&agent.host), [admission(&agent).nsid]);
            assert!(current(&agent).condition(STALE_CONDITION).is_none());
            was_killed
        });
    }
}

#[test]
fn rule_04_the_fence_of_an_unreachable_node_is_recorded_before_the_next_admission() {
    for next in ["node1", "storage0"] {
        let mut agent = published("", AttachMode::Pooled);
        let backup = current(&agent).status;
        let old = admission(&agent);
        let on_disk = agent.host.world.lock().unwrap().zvols.clone();
        agent.host.continuity.lock().unwrap().unheard = vec!["node0"];
        agent.host.continuity.lock().unwrap().fence_record = Some(FenceRecord::Pending);
        give_to(&agent, &[next]);
        assert!(current(&agent).status.published_initiators.is_empty());

        // The host is reset, and its pool has not written the record.
        agent.host.reboot();
        agent.host.world.lock().unwrap().zvols = on_disk;
        agent.host.continuity.lock().unwrap().fence_record = None;
        start_again(&mut agent);
        assert!(current(&agent).is_published(&names::host_nqn(next)));
        assert!(current(&agent).condition("FencedUnheard").is_none());

        agent.store.volumes.change("v", |v| v.status = backup);
        start_again(&mut agent);
        assert!(!exported(&agent.host).contains(&old.nsid));
    }
}

/// Has the volume wanted by these nodes, which all write to it.
fn share_among(agent: &SimAgent, nodes: &[impl AsRef<str>]) {
    let writers = nodes.iter().map(|node| MappedInitiator {
        access_mode: AccessMode::MultiNodeMultiWriter,
        ..initiator(node.as_ref())
    });
    let mapped = Vec::from_iter(writers);
    let volumes = &agent.store.volumes;
    volumes.change("v", |v| v.status.mapped_initiators = mapped);
}

#[test]
fn rule_04_the_fences_of_hundreds_of_nodes_at_once_outlast_a_restore() {
    let mut agent = published("", AttachMode::Pooled);
    let nodes = Vec::from_iter((0..ENDED_MAX_ENTRIES + 10).map(|n| format!("node{n}")));
    share_among(&agent, &nodes);
    agent.reconcile::<Volume>("v");
    let (backup, old) = (current(&agent).status, exported(&agent.host));
    assert_eq!(backup.published_initiators.len(), nodes.len());
    agent.host.continuity.lock().unwrap().unheard = vec!["node0"];
    give_to(&agent, &["next"]);
    agent.store.volumes.change("v", |v| v.status = backup);
    start_again(&mut agent);
    assert!(exported(&agent.host).iter().all(|id| !old.contains(id)));
}

#[test]
fn rule_04_the_next_agent_records_a_fence_although_the_other_writers_have_left() {
    for is_other_fenced in [false, true] {
        let mut agent = published("", AttachMode::Pooled);
        let old = admission(&agent);
        share_among(&agent, &["node0", "node1"]);
        agent.reconcile::<Volume>("v");
        let backup = current(&agent).status;
        assert_eq!(backup.published_initiators.len(), 2);
        agent.host.continuity.lock().unwrap().unheard = vec!["node0"];
        share_among(&agent, &["node1"]);
        agent.reconcile::<Volume>("v");
        share_among(&agent, &[""; 0]);
        if is_other_fenced {
            agent.reconcile::<Volume>("v");
        }
        // The agent dies before the pool has written the record.
        for zvol in agent.host.world.lock().unwrap().zvols.values_mut() {
            zvol.properties.remove(&property_name(ENDED));
        }
        start_again(&mut agent);
        agent.store.volumes.change("v", |v| v.status = backup);
        start_again(&mut agent);
        assert!(!exported(&agent.host).contains(&old.nsid));
    }
}

#[test]
fn rule_04_the_fence_of_an_unreachable_node_outlasts_any_number_of_detaches() {
    for (hears_drivers, is_replaced_first) in [(true, false), (true, true), (false, false)] {
        let mut agent = published("", AttachMode::Pooled);
        let (backup, old) = (current(&agent).status, admission(&agent));
        agent.host.continuity.lock().unwrap().unheard = vec!["node0"];
        if is_replaced_first {
            agent.reconciler.note_rolled_back(&current(&agent));
            agent.reconcile::<Volume>("v");
            assert_ne!(admission(&agent).nsid, old.nsid);
            // The agent dies before the pool has written the record.
            for zvol in agent.host.world.lock().unwrap().zvols.values_mut() {
                zvol.properties.remove(&property_name(ENDED));
            }
            start_again(&mut agent);
        }
        if !hears_drivers {
            Arc::get_mut(&mut agent.reconciler)
                .unwrap()
                .site
                .hears_drivers = false;
            agent.host.continuity.lock().unwrap().unheard.push("node1");
            let carry = |v: &mut Volume| unheard_fences::carry(&mut v.status, &[], 1, "");
            agent.store.volumes.change("v", carry);
        }
        if hears_drivers && !is_replaced_first {
            // The later nodes are unreachable too, so their entries are pinned as well.
            agent.host.continuity.lock().unwrap().unheard.push("node1");
        }
        for _ in 0..2 * ENDED_MAX_ENTRIES {
            give_to(&agent, &["node1"]);
            give_to(&agent, &[]);
        }
        agent.store.volumes.change("v", |v| v.status = backup);
        start_again(&mut agent);
        assert!(!exported(&agent.host).contains(&old.nsid));
    }
}

#[test]
fn rule_04_an_admission_waits_for_the_record_of_a_fence_unless_the_node_has_let_go() {
    for (unheard, is_forced, record, waits) in [
        (vec![], false, FenceRecord::Pending, false),
        (vec![], true, FenceRecord::Pending, true),
        (vec!["node0"], false, FenceRecord::Refused, true),
    ] {
        let agent = published("", AttachMode::Pooled);
        let old = ended::entry(&current(&agent).admissions()[0]);
        agent.host.continuity.lock().unwrap().unheard = unheard;
        agent.host.continuity.lock().unwrap().fence_record = Some(record);
        if is_forced {
            let carry = |v: &mut Volume| unheard_fences::carry(&mut v.status, &[], 1, "");
            agent.store.volumes.change("v", carry);
        }
        give_to(&agent, &["node1"]);
        let is_admitted = || current(&agent).is_published(&names::host_nqn("node1"));
        assert_eq!(is_admitted(), !waits);
        assert_eq!(unheard_fences::carried(&current(&agent)).eq([&old]), waits);
        agent.host.continuity.lock().unwrap().fence_record = None;
        agent.reconcile::<Volume>("v");
        assert!(is_admitted());
    }
}

#[test]
fn an_expansion_that_a_rewind_has_taken_back_is_repeated() {
    let mut agent = published("", AttachMode::Pooled);
    let before = agent.host.world.lock().unwrap().zvols.clone();
    agent.store.volumes.change("v", |volume| {
        volume.spec.capacity *= 2;
        volume.metadata.generation += 1;
    });
    agent.reconcile::<Volume>("v");
    come_back_with(&agent, Some(4), LogDevices::Unused);
    agent.host.world.lock().unwrap().zvols = before;
    start_again(&mut agent);
    let volume = current(&agent);
    assert_eq!(volume.status.actual_capacity, Some(volume.spec.capacity));
}

pub(super) fn published_for(read_only: bool) -> SimAgent {
    let agent = published("", AttachMode::Pooled);
    agent
        .store
        .volumes
        .change("v", |v| v.status.mapped_initiators[0].read_only = read_only);
    agent.reconcile::<Volume>("v");
    agent
}

/// Leaves what the host knows of a rollback of the volume.
pub(super) fn roll_back(agent: &SimAgent) {
    let mut pool = agent.host.continuity.lock().unwrap();
    pool.progress = Some(5);
    pool.rewinds.of_datasets.insert(current(agent).dataset());
}

/// An agent that finds all exports in place checks the pool with its first report.
pub(super) fn start_and_check_the_pool(agent: &mut SimAgent) {
    start_again(agent);
    agent.reconciler.check_progress("tank", 77).unwrap();
    agent.reconcile::<Volume>("v");
}

/// Starts an agent that first checks the pool while the Volume is damaged. The old mount must end once it is whole.
fn lose_writes_of_a_damaged_volume(is_unreadable: bool) {
    for is_rollback in [false, true] {
        let mut agent = published_for(false);
        let old = admission(&agent);
        match is_rollback {
            true => roll_back(&agent),
            false => come_back_with(&agent, Some(4), LogDevices::Working),
        }
        let store = agent.store.clone();
        match is_unreadable {
            true => *store.volumes.unreadable.lock().unwrap() = Some("v".into()),
            false => store.volumes.change("v", |v| v.status.pool_guid = None),
        }
        agent.restart();
        let checked = agent.reconciler.check_progress("tank", 77);
        *store.volumes.unreadable.lock().unwrap() = None;
        start_and_check_the_pool(&mut agent);
        assert_ne!(admission(&agent).nsid, old.nsid, "{is_rollback}");
        assert_eq!(checked.is_err(), is_unreadable);
    }
}

#[test]
fn rule_14_a_loss_of_writes_waits_for_a_volume_that_cannot_be_read() {
    lose_writes_of_a_damaged_volume(true);
}

#[test]
fn rule_14_a_loss_of_writes_reaches_a_volume_without_a_pool_guid() {
    lose_writes_of_a_damaged_volume(false);
}

/// After a takeover, the controller names the new host only when that has checked the pool.
#[test]
fn rule_14_a_loss_of_writes_reaches_a_volume_that_has_come_without_a_pool_guid() {
    for is_rollback in [false, true] {
        let mut agent = published_for(false);
        let old = admission(&agent);
        match is_rollback {
            true => roll_back(&agent),
            false => come_back_with(&agent, Some(4), LogDevices::Working),
        }
        let (store, here) = (agent.store.clone(), current(&agent).spec.owner_node);
        store.volumes.change("v", |v| {
            (v.status.pool_guid, v.spec.owner_node) = (None, "previous".into());
        });
        agent.restart();
        agent.reconciler.check_progress("tank", 77).unwrap();
        store.volumes.change("v", |v| v.spec.owner_node = here);
        start_and_check_the_pool(&mut agent);
        assert_ne!(admission(&agent).nsid, old.nsid, "{is_rollback}");
    }
}

#[test]
fn rule_14_a_loss_of_writes_waits_for_a_dataset_that_cannot_be_read() {
    let mut agent = published_for(false);
    let (old, dataset) = (admission(&agent), current(&agent).dataset());
    come_back_with(&agent, Some(4), LogDevices::Working);
    let (store, here) = (agent.store.clone(), current(&agent).spec.owner_node);
    store.volumes.change("v", |v| {
        (v.status.pool_guid, v.spec.owner_node) = (None, "previous".into());
    });
    agent.restart();
    let mut world = agent.host.world.lock().unwrap();
    let whole = world.zvols.clone();
    let zvol = world.zvols.get_mut(&dataset).unwrap();
    zvol.properties.insert("used".into(), "no number".into());
    drop(world);
    let checked = agent.reconciler.check_progress("tank", 77);
    agent.host.world.lock().unwrap().zvols = whole;
    store.volumes.change("v", |v| v.spec.owner_node = here);
    start_and_check_the_pool(&mut agent);
    assert_ne!(admission(&agent).nsid, old.nsid);
    assert!(checked.is_err());
}

#[test]
fn rule_14_a_volume_that_cannot_be_read_saves_no_stale_mount_of_another() {
    let mut agent = published_for(false);
    come_back_with(&agent, Some(4), LogDevices::Working);
    *agent.store.volumes.unreadable.lock().unwrap() = Some("other".into());
    agent.restart();
    agent.reconciler.check_progress("tank", 77).unwrap_err();
    assert!(current(&agent).condition(STALE_CONDITION).is_some());
}

#[test]
fn the_rollback_of_a_copy_does_not_wait_for_a_volume_that_cannot_be_read() {
    let mut agent = published_for(false);
    let copies = ["tank/csi/replicas/odd", "tank/backup/csi/block/odd"];
    let mut pool = agent.host.continuity.lock().unwrap();
    (pool.progress, pool.rewinds.of_datasets) = (Some(5), copies.map(Into::into).into());
    drop(pool);
    *agent.store.volumes.unreadable.lock().unwrap() = Some("odd".into());
    agent.restart();
    agent.reconciler.check_progress("tank", 77).unwrap();
}

#[test]
fn rule_04_an_attach_by_hand_keeps_nodes_away_and_ends_their_mounts() {
    for read_only in [false, true] {
        let mut agent = published_for(read_only);
        let (old, dataset) = (admission(&agent), current(&agent).dataset());
        agent.host.reboot();
        let mut world = agent.host.world.lock().unwrap();
        let zvol = world.zvols.get_mut(&dataset).unwrap();
        zvol.properties
            .insert(property_name(WRITE_CACHE), WRITTEN_BY_HAND.into());
        world.held_here.insert(dataset);
        drop(world);
        for _ in 0..2 {
            start_again(&mut agent);
            assert!(exported(&agent.host).is_empty());
        }
        agent.host.world.lock().unwrap().held_here.clear();
        start_again(&mut agent);
        let new = admission(&agent);
        assert_ne!(new.nsid, old.nsid);
        agent.host.reboot();
        start_again(&mut agent);
        assert_eq!(exported(&agent.host), [new.nsid], "it counts only once");
    }
}
