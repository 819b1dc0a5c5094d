//! Tests of checks, with an agent on a simulated host.

use super::CHECKED;
use crate::agent::host::snapshots::{SnapshotAct, Snapshots as _};
use crate::agent::host::zfs::Datasets as _;
use crate::agent::tests::sim::SimHost;
use crate::agent::tests::sim::agent::SimAgent;
use crate::agent::tests::sim::zfs::snapshot;
use crate::model::snapshot::Snapshot;
use crate::model::volume::{DeletionPolicy, MappedInitiator, Provenance, Volume};
use crate::model::{event, names};
use crate::store::conformance::volume;

const ZVOL: &str = "tank/csi/block/v";

fn give_to(agent: &SimAgent, node: &str) {
    agent.store.volumes.change("v", |volume| {
        volume.status.mapped_initiators = vec![MappedInitiator {
            node_name: node.into(),
            initiator_id: names::host_nqn(node),
            attached_at: String::new(),
            read_only: false,
            access_mode: Default::default(),
            direct: None,
        }];
    });
    agent.reconcile::<Volume>("v");
}

fn damaged_on_node0() -> SimAgent {
    let agent = SimAgent::on(SimHost::with_pool());
    agent.store.volumes.put(volume("v"));
    agent.reconcile::<Volume>("v");
    give_to(&agent, "node0");
    agent.host.damage(ZVOL);
    agent
}

fn snapshots(agent: &SimAgent) -> usize {
    agent.host.world.lock().unwrap().zvols[ZVOL].snapshots.len()
}

#[test]
fn crash_a_damaged_ext4_is_checked_although_the_next_node_waits_already() {
    for next in ["node1", "storage0"] {
        for kill_at in 0.. {
            let mut agent = damaged_on_node0();
            agent.kill_after(kill_at);
            give_to(&agent, next);
            let was_killed = agent.is_dead();
            agent.stop_killing();
            agent.restart();
            assert!(agent.reconcile::<Volume>("v").retry, "it waits for a mount");
            let stored = || agent.store.volumes.find("v").unwrap();
            assert!(stored().is_published(&names::host_nqn(next)), "{kill_at}");
            let events = agent.store.events.lock().unwrap().clone();
            assert!(events.iter().any(|e| e.reason == event::reason::REPAIRED));
            assert_eq!(snapshots(&agent), 1);

            agent
                .host
                .world
                .lock()
                .unwrap()
                .zvols
                .get_mut(ZVOL)
                .unwrap()
                .written += 1;
            assert!(!agent.reconcile::<Volume>("v").retry);
            assert_eq!(snapshots(&agent), 0);
            assert_eq!(stored().condition(CHECKED), None);
            if !was_killed {
                break;
            }
        }
    }
}

#[test]
fn the_filesystem_of_an_import_is_not_repaired() {
    let agent = damaged_on_node0();
    agent.store.volumes.change("v", |volume| {
        volume.spec.provenance = Provenance::Imported;
        volume.spec.deletion_policy = DeletionPolicy::Retain;
        volume.spec.backend_path = ZVOL.into();
    });
    give_to(&agent, "node1");
    assert_eq!(snapshots(&agent), 0);
}

/// A new agent, whose predecessor was killed between the check's snapshot and its end.
fn interrupted() -> SimAgent {
    let killed_at = |acts| {
        let agent = damaged_on_node0();
        agent.kill_after(acts);
        give_to(&agent, "node1");
        agent
    };
    let mut agent = (0..100).map(killed_at).find(|a| snapshots(a) == 1).unwrap();
    agent.stop_killing();
    agent.restart();
    agent
}

#[test]
fn a_snapshot_waits_for_a_check_also_after_a_restart() {
    let agent = interrupted();
    let source = agent.store.volumes.find("v").unwrap();
    agent.store.snapshots.put(snapshot("s", &[&source]));
    agent.reconcile::<Snapshot>("s");
    assert_eq!(snapshots(&agent), 1);
    agent.reconcile::<Volume>("v");
    agent.reconcile::<Snapshot>("s");
    assert_eq!(snapshots(&agent), 2);
}

#[test]
fn crash_an_interrupted_check_goes_on_although_another_tool_has_taken_a_snapshot() {
    for acts in 0.. {
        let mut agent = interrupted();
        let hourly = SnapshotAct::Take {
            names: vec![format!("{ZVOL}@hourly")],
            properties: Vec::new(),
        };
        agent.host.act_on_snapshots(&hourly).unwrap();
        agent.kill_after(acts);
        agent.reconcile::<Volume>("v");
        let was_killed = agent.is_dead();
        agent.stop_killing();
        agent.restart();
        agent.reconcile::<Volume>("v");
        let stored = agent.store.volumes.find("v").unwrap();
        assert!(stored.is_published(&names::host_nqn("node1")), "{acts}");
        assert_eq!(snapshots(&agent), 2);
        let zvol = agent.host.dataset(ZVOL).unwrap().unwrap();
        assert_eq!(zvol.own.get("snapdev"), None, "{acts}");
        if !was_killed {
            break;
        }
    }
}
