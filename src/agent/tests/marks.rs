//! Objects that other tools restore or delete (rules 2 and 15).

use super::sim::agent::SimAgent;
use super::*;
use crate::model::event;
use crate::model::marks::YES;
use crate::store::full;

const ZVOL: &str = "tank/csi/block/v";

fn current(agent: &SimAgent) -> Volume {
    agent.store.volumes.find("v").unwrap()
}

/// An agent with a volume that the controller has marked.
fn with_marked_volume() -> SimAgent {
    let agent = SimAgent::on(SimHost::with_pool());
    agent.store.volumes.put(volume("v"));
    agent.reconcile::<Volume>("v");
    agent.store.volumes.change("v", |volume| {
        volume.metadata.annotations.had_data = volume.status.device_guid.clone();
    });
    agent
}

/// Replaces the Volume as a backup tool would, and returns the reason of its condition `Ready`.
fn restore(agent: &SimAgent) -> String {
    agent.store.volumes.change("v", |volume| {
        volume.metadata.uid = "restored".into();
        volume.status = Default::default();
    });
    agent.reconcile::<Volume>("v");
    current(agent).condition("Ready").unwrap().reason.clone()
}

#[test]
fn rule_02_a_restored_volume_gets_its_own_dataset_or_none() {
    let agent = with_marked_volume();
    let before = current(&agent).status;
    let zvols = || agent.host.world.lock().unwrap();
    let own = zvols().zvols.remove(ZVOL).unwrap();
    assert_eq!(restore(&agent), reason::DATASET_MISSING);
    assert!(zvols().zvols.is_empty());

    zvols().zvol(ZVOL, &[], Content::Blank);
    assert_eq!(restore(&agent), reason::DATASET_FOREIGN);

    zvols().zvols.insert(ZVOL.into(), own);
    let arrival = full::volume("v").spec.arrival;
    agent
        .store
        .volumes
        .change("v", |v| v.spec.arrival = arrival);
    assert_eq!(restore(&agent), reason::RECONCILED);
    assert_eq!(current(&agent).status.device_guid, before.device_guid);
    assert_eq!(
        current(&agent).status.filesystem_uuid,
        before.filesystem_uuid
    );
    assert_eq!(current(&agent).pending_arrival(), None);
}

#[test]
fn rule_15_a_deleted_volume_keeps_its_zvol_unless_that_was_meant() {
    for destroy_data in [None, Some(YES.to_owned())] {
        let agent = with_marked_volume();
        let is_kept = destroy_data.is_none();
        agent
            .store
            .volumes
            .change("v", |v| v.metadata.annotations.destroy_data = destroy_data);
        agent.store.volumes.ask_to_delete("v");
        agent.reconcile::<Volume>("v");
        assert_eq!(agent.store.volumes.find("v"), None);
        assert_eq!(
            agent.host.world.lock().unwrap().zvols.contains_key(ZVOL),
            is_kept
        );
        let events = agent.store.events.lock().unwrap();
        assert_eq!(
            events.iter().any(|e| e.reason == event::reason::DATA_KEPT),
            is_kept
        );
    }
}

#[test]
fn rule_02_a_snapshot_outlives_its_object_and_is_not_taken_again() {
    let agent = with_marked_volume();
    let snapshots = &agent.store.snapshots;
    let count = || agent.host.world.lock().unwrap().zvols[ZVOL].snapshots.len();
    let mut snapshot = full::snapshot("s");
    snapshot.status = Default::default();
    snapshot.metadata.finalizers = vec![crate::model::snapshot::FINALIZER.into()];
    snapshot.spec.owner_node = "storage0".into();
    snapshot.spec.pool = "tank".into();
    snapshot.spec.pool_guid = "77".into();
    let member = &mut snapshot.spec.members[0];
    member.volume_id = "v".into();
    member.volume_uid = current(&agent).metadata.uid;
    member.dataset_path = ZVOL.into();
    snapshots.put(snapshot);
    agent.reconcile::<Snapshot>("s");
    snapshots.change("s", |s| s.metadata.annotations.had_data = Some(YES.into()));
    let mut backup = snapshots.find("s").unwrap();
    snapshots.ask_to_delete("s");
    agent.reconcile::<Snapshot>("s");
    assert_eq!(snapshots.find("s"), None);
    assert_eq!(count(), 1);

    backup.metadata.uid = "restored".into();
    backup.status = Default::default();
    snapshots.put_as_is(backup);
    agent.reconcile::<Snapshot>("s");
    assert!(
        snapshots
            .find("s")
            .unwrap()
            .why_not_ready()
            .unwrap()
            .1
            .contains("zvolt adopt")
    );
    assert_eq!(count(), 1);
}
