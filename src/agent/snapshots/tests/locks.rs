//! Tests of races between concurrent reconciles.

use std::time::Instant;

use crate::agent::tests::sim::SimHost;
use crate::agent::tests::sim::agent::SimAgent;
use crate::agent::tests::sim::zfs::snapshot;
use crate::model::snapshot::Snapshot;
use crate::model::volume::Volume;
use crate::store::conformance::volume;

/// Deleting a Kubernetes namespace deletes volumes and their snapshots at the same time.
#[test]
fn rule_06_a_snapshot_is_not_moved_while_it_is_being_deleted() {
    let agent = SimAgent::on(SimHost::with_pool());
    agent.store.volumes.put(volume("v"));
    agent.reconcile::<Volume>("v");
    let source = agent.store.volumes.find("v").unwrap();
    agent.store.snapshots.put(snapshot("s", &[&source]));
    agent.reconcile::<Snapshot>("s");
    agent.store.snapshots.ask_to_delete("s");
    let reconciler = agent.reconciler.clone();
    let check = move || {
        let lock = reconciler.pool_locks.lock("tank", Instant::now());
        assert!(
            lock.is_err(),
            "the pool must be locked, because deleting the volume can move the snapshot"
        );
    };
    *agent.host.check.lock().unwrap() = Some(Box::new(check));
    agent.reconcile::<Snapshot>("s");
    *agent.host.check.lock().unwrap() = None;
    assert!(agent.store.snapshots.find("s").is_none());
}

/// Deleting the source promotes the clone, which moves the source's snapshots to the clone.
#[test]
fn an_internal_snapshot_that_moves_just_before_its_release_is_released() {
    const CLONE: &str = "tank/csi/block/w";
    let agent = SimAgent::on(SimHost::with_pool());
    agent.store.volumes.put(volume("v"));
    agent.reconcile::<Volume>("v");
    let mut clone = volume("w");
    clone.spec.source_volume_id = Some("v".into());
    agent.store.volumes.put(clone);
    let host = agent.host.clone();
    let promote = move || {
        let mut world = host.world.lock().unwrap();
        let clone = world.zvols.get(CLONE);
        if clone.is_some_and(|clone| clone.origin.is_some()) {
            world.promote(CLONE).unwrap();
        }
    };
    *agent.host.check.lock().unwrap() = Some(Box::new(promote));
    agent.reconcile::<Volume>("w");
    *agent.host.check.lock().unwrap() = None;
    assert!(agent.store.volumes.find("w").unwrap().status.was_ready);
    let world = agent.host.world.lock().unwrap();
    let [internal] = world.zvols[CLONE].snapshots.as_slice() else {
        panic!("{world:?}");
    };
    assert!(
        internal.is_deferred,
        "the internal snapshot is marked for deferred destruction"
    );
}
