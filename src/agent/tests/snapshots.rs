//! Tests of snapshots and of the pool reports, with the whole agent.

use super::rig::wait_until;
use super::sim::zfs::snapshot;
use super::*;
use crate::agent::host::copy_record::{COPY, CopyRecord, Role};
use crate::agent::host::properties::property_name;
use crate::model::snapshot::{Snapshot, SnapshotState};
use crate::model::storage_node::StorageNode;

impl Rig {
    async fn take(&self, name: &str, of: &[&Volume]) -> Snapshot {
        let wanted = snapshot(name, of);
        self.store.snapshots().create(wanted).await.unwrap();
        self.wait_until_snapshot(name, |s| {
            s.is_some_and(|s| s.status.state == SnapshotState::Ready)
        })
        .await
        .unwrap()
    }

    /// Waits until `matches` accepts the Snapshot. It gets `None` if the Snapshot does not exist.
    async fn wait_until_snapshot(
        &self,
        name: &str,
        matches: impl Fn(Option<&Snapshot>) -> bool,
    ) -> Option<Snapshot> {
        wait_until(self.store.snapshots(), name, matches).await
    }

    async fn delete(&self, volume: &str) {
        ask_to_delete(self.store.volumes(), volume).await;
        self.wait_until(volume, |v| v.is_none()).await;
    }

    fn zvols(&self) -> Vec<String> {
        let world = self.host.world.lock().unwrap();
        world.zvols.keys().cloned().collect()
    }

    async fn node(&self) -> StorageNode {
        let nodes = self.store.storage_nodes();
        nodes
            .get("storage0")
            .await
            .unwrap()
            .expect("the agent has created its StorageNode")
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_outlives_its_volume_and_its_status_follows_it() {
    let mut rig = Rig::new().await;
    let source = rig.create_ready(volume("v")).await;
    let taken = rig.take("s", &[&source]).await;
    let path = |s: &Snapshot| s.status.members[0].snapshot_path.clone();
    assert!(path(&taken).starts_with("tank/csi/block/v@s."));

    rig.delete("v").await;
    let moved = rig
        .wait_until_snapshot("s", |s| path(s.unwrap()).starts_with("tank/csi/deleted/v."))
        .await
        .unwrap();
    assert_eq!(moved.status.members[0].guid, taken.status.members[0].guid);
    assert_eq!(
        *rig.host.snapshot_searches.lock().unwrap(),
        0,
        "the agent finds the moved snapshot without a search"
    );

    let mut restored = volume("w");
    restored.spec.source_snapshot_id = Some("v@s".into());
    rig.store.volumes().create(restored).await.unwrap();
    let restored = rig.wait_until_ready("w").await;
    assert_eq!(
        restored.status.filesystem_uuid,
        source.status.filesystem_uuid
    );
    assert_ne!(restored.status.device_uuid, source.status.device_uuid);

    ask_to_delete(rig.store.snapshots(), "s").await;
    rig.wait_until_snapshot("s", |s| s.is_none()).await;
    assert_eq!(
        rig.zvols(),
        ["tank/csi/block/w"],
        "the deleted volume's zvol is garbage-collected"
    );
    assert!(
        rig.host.world.lock().unwrap().zvols["tank/csi/block/w"]
            .snapshots
            .is_empty()
    );
    rig.delete("w").await;
    assert!(rig.zvols().is_empty());
    let names = rig.names("s", 3).await;
    assert_eq!(
        names,
        [
            "agent.snapshot",
            "agent.follow-snapshot",
            "agent.delete-snapshot"
        ]
    );
    let steps = &rig.operations("s", 3).await[2].steps;
    for step in ["zfs.destroy-snapshot", "zfs.promote", "zfs.destroy"] {
        assert!(steps.iter().any(|s| s.name == step), "{step}: {steps:?}");
    }
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_restart_moved_snapshots_are_found_and_leftover_zvols_are_collected() {
    let mut rig = Rig::new().await;
    let source = rig.create_ready(volume("v")).await;
    let taken = rig.take("s", &[&source]).await;
    rig.stop().await;
    // Somebody has renamed the zvol, and an agent that was killed has left the zvol of a deleted volume.
    {
        let mut world = rig.host.world.lock().unwrap();
        let zvol = world.zvols["tank/csi/block/v"].clone();
        let mut left = zvol.clone();
        left.snapshots.clear();
        left.properties.insert("guid".into(), "99".into());
        world
            .zvols
            .insert("tank/csi/deleted/v.00000000".into(), left);
        let mut moved = zvol;
        moved.properties.insert("guid".into(), "98".into());
        world.zvols.insert("tank/csi/block/moved".into(), moved);
        let source = world.zvols.get_mut("tank/csi/block/v").unwrap();
        source.snapshots.clear();
    }
    rig.start().await;
    let found = rig
        .wait_until_snapshot("s", |s| {
            s.is_some_and(|s| s.status.members != taken.status.members)
        })
        .await
        .unwrap();
    assert!(
        found.status.members[0]
            .snapshot_path
            .starts_with("tank/csi/block/moved@s.")
    );
    eventually(|| !rig.zvols().iter().any(|z| z.contains("/deleted/"))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rule_02_the_deletion_of_a_snapshot_waits_for_its_missing_pool() {
    let rig = Rig::new().await;
    let source = rig.create_ready(volume("v")).await;
    rig.take("s", &[&source]).await;
    let pools = std::mem::take(&mut rig.host.world.lock().unwrap().pools);
    ask_to_delete(rig.store.snapshots(), "s").await;
    let waiting = rig
        .wait_until_snapshot("s", |s| {
            s.is_some_and(|s| {
                s.why_not_ready().is_some() && s.status.state == SnapshotState::Deleting
            })
        })
        .await
        .unwrap();
    assert_eq!(waiting.why_not_ready().unwrap().0, reason::POOL_NOT_FOUND);
    rig.host.world.lock().unwrap().pools = pools;
    rig.wait_until_snapshot("s", |s| s.is_none()).await;
    let world = rig.host.world.lock().unwrap();
    assert!(world.zvols["tank/csi/block/v"].snapshots.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_of_a_missing_volume_is_an_error_and_can_be_deleted() {
    let rig = Rig::new().await;
    let wanted = snapshot("s", &[&volume("v")]);
    rig.store.snapshots().create(wanted).await.unwrap();
    let error = rig
        .wait_until_snapshot("s", |s| {
            s.is_some_and(|s| s.status.state == SnapshotState::Error)
        })
        .await
        .unwrap();
    assert_eq!(error.why_not_ready().unwrap().0, reason::SOURCE_MISSING);
    ask_to_delete(rig.store.snapshots(), "s").await;
    rig.wait_until_snapshot("s", |s| s.is_none()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn free_space_is_reported_before_ready_and_when_it_changes() {
    let rig = Rig::new().await;
    let first = rig.node().await;
    assert_eq!(first.spec.node_name, "storage0");
    let [pool] = first.status.pools.as_slice() else {
        panic!("{first:?}");
    };
    assert_eq!(
        (pool.name.as_str(), pool.guid.as_str(), pool.available),
        ("tank", "77", 100 << 30)
    );
    let mut watch = rig.store.storage_nodes().watch(None);
    for name in ["v", "w", "x"] {
        rig.create_ready(volume(name)).await;
    }
    // The watch delivers the current state first.
    let is_reported = async {
        while rig.node().await.status.pools[0].available >= 99 << 30 {
            watch.next().await.expect("the watch is still open");
        }
    };
    soon(is_reported).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_reports_a_changed_network_domain() {
    let mut rig = Rig::new().await;
    assert_eq!(rig.node().await.status.network_domain, None);
    for domain in [Some("rack1"), Some("rack2"), None] {
        rig.stop().await;
        rig.network_domain = domain.map(str::to_owned);
        rig.start().await;
        let reported = rig.node().await.status;
        assert_eq!(reported.network_domain.as_deref(), domain);
        assert_eq!(reported.pools.len(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_imported_pool_is_reported_when_the_kernel_sends_an_event() {
    let rig = Rig::new().await;
    let mut watch = rig.store.storage_nodes().watch(None);
    {
        let mut world = rig.host.world.lock().unwrap();
        world.pools.insert("dozer".into(), (78, "ONLINE".into()));
    }
    rig.send_event(HostEvent::Pools);
    let has_both = async {
        while rig.node().await.status.pools.len() < 2 {
            watch.next().await.expect("the watch is still open");
        }
    };
    soon(has_both).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_storage_node_is_created_again() {
    let rig = Rig::new().await;
    let first = rig.node().await;
    let nodes = rig.store.storage_nodes();
    let mut watch = nodes.watch(None);
    nodes.delete(&first).await.unwrap();
    let again = soon(async {
        loop {
            if let Change::Stored(node) = watch.next().await.expect("the watch is still open")
                && node.metadata.uid != first.metadata.uid
                && !node.status.observed_at.is_empty()
            {
                return node;
            }
        }
    });
    assert_eq!(again.await.status.pools, first.status.pools);
}

#[tokio::test(flavor = "multi_thread")]
async fn rule_15_a_deletion_destroys_the_twin_of_a_snapshot_and_spares_another_of_its_name() {
    let mut rig = Rig::new().await;
    let source = rig.create_ready(volume("v")).await;
    rig.take("s", &[&source]).await;
    {
        let zvols = &mut rig.host.world.lock().unwrap().zvols;
        let first = zvols.get_mut("tank/csi/block/v").unwrap();
        let twin = first.clone();
        let mut other = first.clone();
        other.snapshots[0].guid += 1000;
        let record = CopyRecord {
            role: Role::Replica,
            ..CopyRecord::default()
        };
        first
            .properties
            .insert(property_name(COPY), record.to_text());
        zvols.insert("tank/csi/block/twin".into(), twin);
        zvols.insert("tank/csi/block/other".into(), other);
    }
    ask_to_delete(rig.store.snapshots(), "s").await;
    rig.wait_until_snapshot("s", |s| s.is_none()).await;
    let left = ["v", "twin", "other"].map(|name| {
        rig.host.world.lock().unwrap().zvols[&format!("tank/csi/block/{name}")]
            .snapshots
            .len()
    });
    assert_eq!(left, [0, 0, 1]);
    rig.stop().await;
}
