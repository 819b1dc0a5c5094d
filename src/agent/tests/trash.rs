//! Tests what the trash keeps, and what it gives up.

use std::time::Duration;

use super::sim::agent::SimAgent;
use super::sim::zfs::snapshot;
use super::sim::{Content, SimHost};
use crate::agent::host::aside::{ASIDE, Aside, Cause, PURGE, Purge};
use crate::agent::host::properties::property_name;
use crate::agent::host::snapshots::{SnapshotAct, Snapshots as _};
use crate::agent::host::zfs::Datasets as _;
use crate::agent::reconcile::trash::State;
use crate::model::snapshot::Snapshot;
use crate::model::volume::{DeletionPolicy, Volume, reason};
use crate::store::conformance::volume;

const A: &str = "tank/csi/block/a";

/// An agent with the volume `a`, and the Volume that restores it.
fn with_a(keep_deleted: &str) -> (SimAgent, Volume) {
    let agent = SimAgent::on(SimHost::with_pool());
    let mut wanted = volume("a");
    wanted.spec.deletion_policy = DeletionPolicy::Trash;
    wanted.spec.tuning.keep_deleted = keep_deleted.into();
    wanted.metadata.annotations.had_data = agent.make(wanted.clone()).status.device_guid;
    (agent, wanted)
}

/// Makes a round after so many hours, and returns the states.
fn tend(agent: &SimAgent, hours: u64) -> Vec<State> {
    let trash = &agent.reconciler.trash;
    for name in trash.names("") {
        trash.update(&name, |item| {
            item.counted_at -= Duration::from_secs(3600 * hours)
        });
    }
    agent.reconciler.tend_trash(&["tank".to_owned()]);
    trash
        .items()
        .into_values()
        .filter_map(|item| item.state)
        .collect()
}

fn snapshot_recursively(agent: &SimAgent, component: &str) {
    let names = agent
        .host
        .own_datasets("tank")
        .unwrap()
        .iter()
        .map(|name| format!("{name}@{component}"))
        .collect();
    agent
        .host
        .act_on_snapshots(&SnapshotAct::Take {
            names,
            properties: Vec::new(),
        })
        .unwrap();
}

fn snapshots(agent: &SimAgent) -> Vec<String> {
    agent
        .world()
        .zvols
        .values()
        .flat_map(|zvol| &zvol.snapshots)
        .map(|s| s.component.clone())
        .collect()
}

fn allow_destruction(agent: &SimAgent) {
    agent.world().zvol(
        "tank",
        &[(&property_name("foreign-snapshots"), "destroy".into())],
        Content::Blank,
    );
}

fn purge_all(agent: &SimAgent, purge: Purge) {
    for name in agent.reconciler.trash.names("") {
        let record = Aside::of(&agent.host.dataset(&name).unwrap().unwrap()).unwrap();
        agent
            .world()
            .zvols
            .get_mut(&name)
            .unwrap()
            .properties
            .insert(property_name(PURGE), purge.to_text(&record));
    }
}

fn snapshot_a(agent: &SimAgent) {
    agent
        .store
        .snapshots
        .put(snapshot("s", &[&agent.store.volumes.find("a").unwrap()]));
    agent.reconcile::<Snapshot>("s");
}

fn delete_snapshot(agent: &SimAgent) {
    agent.store.snapshots.ask_to_delete("s");
    agent.reconcile::<Snapshot>("s");
}

#[test]
fn the_time_adds_up_over_restarts_and_a_late_restore_gets_no_older_data() {
    let (mut agent, restored) = with_a("5h");
    snapshot_a(&agent);
    agent.world().zvols.get_mut(A).unwrap().written = 7;
    assert_eq!(agent.remove("a"), None);
    assert_eq!(tend(&agent, 3), [State::Kept]);
    agent.restart();
    assert_eq!(tend(&agent, 0), [State::Kept]);
    assert_eq!(tend(&agent, 1), [State::Kept]);
    assert_eq!(tend(&agent, 1), [State::Snapshots]);
    assert!(agent.world().zvols.values().all(|zvol| zvol.written == 0));
    assert_eq!(
        agent.make(restored).condition("Ready").unwrap().reason,
        reason::DATASET_MISSING
    );
    delete_snapshot(&agent);
    assert!(agent.world().zvols.is_empty());
}

#[test]
fn crash_at_any_act_of_a_deletion_and_a_restore_keeps_the_data() {
    for acts in 0..10 {
        let (mut agent, restored) = with_a("7d");
        agent.world().zvols.get_mut(A).unwrap().written = 7;
        let crash = |agent: &mut SimAgent| {
            agent.kill_after(acts);
            agent.reconcile::<Volume>("a");
            agent.stop_killing();
            agent.restart();
            tend(agent, 0);
            agent.reconcile::<Volume>("a");
        };
        agent.store.volumes.ask_to_delete("a");
        crash(&mut agent);
        assert_eq!(agent.store.volumes.find("a"), None);
        assert!(!agent.world().zvols.contains_key(A));
        agent.store.volumes.put(restored);
        crash(&mut agent);
        assert_eq!(
            agent
                .store
                .volumes
                .find("a")
                .unwrap()
                .condition("Ready")
                .unwrap()
                .status,
            "True",
            "{acts}"
        );
        assert_eq!(tend(&agent, 1000), []);
        assert_eq!(agent.world().zvols[A].written, 7);
    }
}

#[test]
fn rule_15_the_setting_covers_only_foreign_snapshots_from_after_the_deletion() {
    let (agent, _) = with_a("0d");
    snapshot_recursively(&agent, "before");
    assert_eq!(agent.remove("a"), None);
    snapshot_recursively(&agent, "after");
    purge_all(&agent, Purge::Data);
    assert_eq!(tend(&agent, 0), [State::Held]);
    assert_eq!(snapshots(&agent), ["before", "after"]);
    allow_destruction(&agent);
    assert_eq!(tend(&agent, 0), [State::Held]);
    assert_eq!(snapshots(&agent), ["before"]);
    purge_all(&agent, Purge::ForeignSnapshots);
    assert_eq!(tend(&agent, 0), []);
    assert!(agent.host.own_datasets("tank").unwrap().is_empty());
}

#[test]
fn rule_15_a_promotion_in_the_trash_exposes_no_earlier_foreign_snapshot() {
    let (agent, mut clone) = with_a("0d");
    snapshot_recursively(&agent, "before");
    clone.metadata = volume("b").metadata;
    clone.spec.source_volume_id = Some("a".into());
    clone.spec.tuning.keep_deleted = "1h".into();
    assert!(agent.make(clone).status.was_ready);
    assert_eq!(agent.remove("b"), None);
    purge_all(&agent, Purge::ForeignSnapshots);
    assert_eq!(agent.remove("a"), None);
    allow_destruction(&agent);
    assert_eq!(tend(&agent, 0), [State::Held]);
    assert_eq!(snapshots(&agent), ["before"]);
}

#[test]
fn what_was_kept_for_a_snapshot_goes_to_the_trash_if_a_foreign_one_holds_it_back() {
    let (agent, _) = with_a("0d");
    snapshot_a(&agent);
    assert_eq!(agent.remove("a"), None);
    snapshot_recursively(&agent, "after");
    delete_snapshot(&agent);
    assert_eq!(tend(&agent, 0), [State::Held]);
    allow_destruction(&agent);
    assert_eq!(tend(&agent, 0), []);
    assert!(agent.host.own_datasets("tank").unwrap().is_empty());
}

#[test]
fn rule_15_the_restore_of_a_diverged_copy_keeps_a_snapshot_that_the_store_does_not_know() {
    for is_name_taken in [false, true] {
        let (old, restored) = with_a("7d");
        snapshot_a(&old);
        let mut other = old.store.snapshots.find("s").unwrap();
        assert_eq!(old.remove("a"), None);
        let record = Aside {
            cause: Cause::Diverged,
            handle: "former".into(),
            ..Aside::default()
        };
        for zvol in old.world().zvols.values_mut() {
            zvol.properties
                .insert(property_name(ASIDE), record.to_text());
        }
        let agent = SimAgent::on(old.host.clone());
        if is_name_taken {
            other.spec.pool = "depot".into();
            other.spec.pool_guid = "1".into();
            other.status.members[0].guid = "1".into();
            agent.store.snapshots.put_as_is(other);
        }
        assert!(agent.make(restored).status.was_ready);
        assert_eq!(snapshots(&agent).len(), 1);
    }
}

#[test]
fn a_volume_from_before_its_deletion_points_to_the_trash() {
    let (agent, _) = with_a("7d");
    let mut backup = agent.store.volumes.find("a").unwrap();
    assert_eq!(agent.remove("a"), None);
    backup.metadata.generation += 1;
    agent.store.volumes.put_as_is(backup);
    agent.reconcile::<Volume>("a");
    let volume = agent.store.volumes.find("a").unwrap();
    let why = volume.why_not_ready().unwrap();
    assert!(why.contains("zvolt trash list"), "{why}");
}

#[test]
fn a_search_is_repeated_if_a_pool_has_arrived_meanwhile() {
    let agent = SimAgent::on(SimHost::with_pool());
    let reconciler = agent.reconciler.clone();
    let import = move || reconciler.trash.forget_searches();
    *agent.host.check.lock().unwrap() = Some(Box::new(import));
    for is_due in [true, false] {
        agent.reconciler.search_trash("tank").unwrap();
        assert_eq!(agent.reconciler.trash.due_search("tank").is_some(), is_due);
        *agent.host.check.lock().unwrap() = None;
    }
}
