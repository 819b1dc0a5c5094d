use super::*;
use crate::model::volume::copies::{CopyState, CopyStatus};
use crate::model::volume::{FINALIZER, NamespaceAdmission};
use crate::store::Store;
use crate::store::dir::DirStore;
use crate::store::{conformance, full};

const DRY_RUN: Adopter = Adopter {
    may_write: false,
    may_use_replicas: false,
    is_served: |_, _| Ok(true),
};
const WRITE: Adopter = Adopter {
    may_write: true,
    ..DRY_RUN
};
const WRITE_REPLICAS: Adopter = Adopter {
    may_use_replicas: true,
    ..WRITE
};

/// A dataset in a pool of the host `owner`.
fn backing(guid: u64, pool_guid: u64, owner: &str) -> BackingDataset {
    let mut volume = conformance::volume("pvc-1");
    volume.spec.owner_node = owner.into();
    let identity = volume.identity(pool_guid, guid);
    volume.status.device_guid = Some(identity.nguid_hex());
    volume.status.device_uuid = Some(identity.namespace_uuid);
    volume.status.pool_guid = Some(pool_guid.to_string());
    volume.status.was_ready = true;
    BackingDataset {
        is_set_aside: false,
        dataset: "tank/csi/block/pvc-1".into(),
        guid,
        createtxg: 1,
        snapshots: Vec::new(),
        uid: Some("lost".into()),
        received: Default::default(),
        volume: Ok(volume),
        notes: Vec::new(),
        copy: None,
    }
}

fn store() -> (tempfile::TempDir, DirStore) {
    let dir = tempfile::tempdir().unwrap();
    let store = DirStore::open(dir.path()).unwrap();
    (dir, store)
}

async fn adopt(store: &DirStore, adopter: Adopter, backing: &BackingDataset) -> Outcome {
    let volume = backing.volume.as_ref().unwrap();
    let outcome = adopter.adopt_volume(store.volumes(), backing, volume).await;
    outcome.unwrap()
}

async fn stored(store: &DirStore) -> Volume {
    store.volumes().get("pvc-1").await.unwrap().unwrap()
}

#[tokio::test]
async fn a_volume_is_written_once_and_not_in_a_dry_run() {
    let (_dir, store) = store();
    let backing = backing(9, 7, "s0");
    for (adopter, state) in [
        (DRY_RUN, State::Adoptable),
        (WRITE, State::Adopted),
        (WRITE, State::Known),
        (DRY_RUN, State::Known),
    ] {
        assert_eq!(adopt(&store, adopter, &backing).await.state, state);
    }
    let (written, volume) = (stored(&store).await, backing.volume.unwrap());
    assert!(written.metadata.guards_data(true));
    assert_eq!((written.spec, written.status), (volume.spec, volume.status));
}

#[tokio::test]
async fn an_interrupted_adoption_is_finished_and_a_volume_in_creation_left_alone() {
    let (_dir, store) = store();
    let mut backing = backing(9, 7, "s0");
    let volume = backing.volume.clone().unwrap();
    let incomplete = store.volumes().create(volume).await.unwrap();
    backing.uid = Some(incomplete.metadata.uid);
    assert_eq!(adopt(&store, WRITE, &backing).await.state, State::Known);
    assert!(!stored(&store).await.status.was_ready);
    backing.uid = Some("lost".into());
    assert_eq!(adopt(&store, WRITE, &backing).await.state, State::Adopted);
    let mut unmarked = stored(&store).await;
    assert!(unmarked.status.was_ready);

    unmarked.metadata.annotations.had_data = None;
    store.volumes().annotate(unmarked).await.unwrap();
    let own = stored(&store).await.metadata.uid;
    for (adopter, uid, marks) in [
        (WRITE, &*own, false),
        (DRY_RUN, "lost", false),
        (WRITE, "lost", true),
    ] {
        backing.uid = Some(uid.into());
        assert_eq!(adopt(&store, adopter, &backing).await.state, State::Known);
        assert_eq!(stored(&store).await.metadata.had_data(), marks);
    }
}

/// CreateVolume takes back the object of a volume whose name a dataset has, again and again.
#[tokio::test]
async fn rule_15_a_failed_creation_that_is_being_deleted_gets_no_dataset() {
    let (_dir, store) = store();
    let backing = backing(9, 7, "s0");
    let mut volume = backing.volume.clone().unwrap();
    volume.metadata.finalizers = vec![FINALIZER.into()];
    let failed = store.volumes().create(volume).await.unwrap();
    store.volumes().delete(&failed).await.unwrap();
    assert_eq!(adopt(&store, WRITE, &backing).await.state, State::Refused);
    assert!(!stored(&store).await.status.was_ready);
}

#[tokio::test]
async fn the_dataset_of_an_earlier_object_is_named_also_where_a_new_replica_is_to_go() {
    let (_dir, store) = store();
    let earlier = backing(10, 8, "s1");
    let mut volume = published(&store).await;
    volume.status.copies = vec![CopyStatus {
        place: earlier.volume.as_ref().unwrap().place(),
        state: CopyState::Following,
        ..CopyStatus::default()
    }];
    store.volumes().update_status(volume).await.unwrap();
    let why = adopt(&store, WRITE_REPLICAS, &earlier).await.reason;
    assert!(why.unwrap().contains("an earlier Volume"));
}

#[tokio::test]
async fn a_restored_volume_is_adopted_with_its_replica_and_its_last_move() {
    let (_dir, store) = store();
    let backing = backing(9, 7, "renamed");
    let mut restored = conformance::volume("pvc-1");
    let moved = full::volume("pvc-1").spec;
    restored.metadata.labels.velero_restore = Some("monday".into());
    restored.spec.replica = moved.replica.clone();
    restored.spec.arrival = moved.arrival;
    restored.spec.resyncs = 3;
    store.volumes().create(restored).await.unwrap();
    assert_eq!(adopt(&store, WRITE, &backing).await.state, State::Adopted);
    let adopted = stored(&store).await;
    assert_eq!(adopted.spec.replica, moved.replica);
    assert_eq!(adopted.pending_arrival(), None);
    assert_eq!(adopted.status.resyncs, 3);
    assert_eq!(adopt(&store, WRITE, &backing).await.state, State::Known);
}

/// Stores a volume that is published to `node1`: its dataset has GUID 9, in a pool with GUID 7 on `s0`.
async fn published(store: &DirStore) -> Volume {
    let backing = backing(9, 7, "s0");
    adopt(store, WRITE, &backing).await;
    let mut volume = stored(store).await;
    volume.status.published_initiators = vec!["node1".into()];
    volume.status.admissions = vec![Admission::Namespace(NamespaceAdmission {
        initiator_id: "node1".into(),
        target_nqn: "nqn".into(),
        nsid: 1025,
        device_uuid: volume.status.device_uuid,
        device_guid: volume.status.device_guid.clone(),
        portal: Some("10.0.0.1:4420".into()),
        authentication: None,
        guest: None,
    })];
    store.volumes().update_status(volume).await.unwrap()
}

#[tokio::test]
async fn a_new_pool_guid_is_accepted_and_nodes_stay_admitted() {
    let (_dir, store) = store();
    let before = published(&store).await;
    let backing = backing(9, 8, "s0");
    let planned = adopt(&store, DRY_RUN, &backing).await;
    assert_eq!(planned.state, State::Adoptable);
    assert!(planned.reason.unwrap().contains("zpool reguid"));
    assert_eq!(adopt(&store, WRITE, &backing).await.state, State::Adopted);
    let after = stored(&store).await;
    assert_eq!(after.status.pool_guid.as_deref(), Some("8"));
    assert_eq!(after.status.admissions, before.status.admissions);
    assert_eq!(adopt(&store, WRITE, &backing).await.state, State::Known);
}

/// The other half of a split pool has the same datasets, with older data.
#[tokio::test]
async fn rule_04_nodes_must_be_admitted_again_after_the_pool_was_exported() {
    let (_dir, store) = store();
    let before = published(&store).await;
    let backing = backing(9, 8, "s0");
    let unknown = Adopter {
        is_served: |_, _| Err("EACCES".into()),
        ..WRITE
    };
    assert_eq!(adopt(&store, unknown, &backing).await.state, State::Refused);
    assert_eq!(stored(&store).await, before);
    let exported = Adopter {
        is_served: |dataset, admissions| {
            assert_eq!((dataset, admissions.len()), ("tank/csi/block/pvc-1", 1));
            Ok(false)
        },
        ..WRITE
    };
    let planned = Adopter {
        may_write: false,
        ..exported
    };
    let reason = adopt(&store, planned, &backing).await.reason.unwrap();
    assert!(reason.contains("VolumeAttachments"), "{reason}");
    assert_eq!(
        adopt(&store, exported, &backing).await.state,
        State::Adopted
    );
    let after = stored(&store).await;
    assert_eq!(after.status.pool_guid.as_deref(), Some("8"));
    assert!(after.status.admissions.is_empty());
    assert!(after.status.published_initiators.is_empty());
}

#[tokio::test]
async fn a_pool_on_another_host_changes_the_owner_and_nodes_stay_admitted() {
    let (_dir, store) = store();
    let before = published(&store).await;
    let backing = backing(9, 7, "s1");
    let planned = adopt(&store, DRY_RUN, &backing).await;
    assert!(planned.reason.unwrap().contains("s0 has served it"));
    assert_eq!(adopt(&store, WRITE, &backing).await.state, State::Adopted);
    let after = stored(&store).await;
    assert_eq!(after.spec.owner_node, "s1");
    assert_eq!(after.status.admissions, before.status.admissions);
    assert_eq!(adopt(&store, DRY_RUN, &backing).await.state, State::Known);
}

#[tokio::test]
async fn rule_03_a_replica_is_adopted_only_when_that_is_allowed() {
    let (_dir, store) = store();
    published(&store).await;
    let backing = backing(10, 8, "s0");
    let refused = adopt(&store, WRITE, &backing).await;
    assert_eq!(refused.state, State::Refused);
    assert!(refused.reason.unwrap().contains("--replica"));
    assert_eq!(
        adopt(&store, WRITE_REPLICAS, &backing).await.state,
        State::Adopted
    );
    let after = stored(&store).await;
    assert!(after.status.admissions.is_empty());
    let expected = backing.volume.as_ref().unwrap();
    assert_eq!(after.status.device_guid, expected.status.device_guid);
    assert_eq!(adopt(&store, DRY_RUN, &backing).await.state, State::Known);
}

#[tokio::test]
async fn a_volume_object_of_another_zvol_is_not_changed() {
    let (_dir, store) = store();
    let before = published(&store).await;
    let mut other = backing(10, 7, "s0");
    if let Ok(volume) = &mut other.volume {
        volume.status.filesystem_uuid = Some(uuid::Uuid::from_u128(1));
    }
    let refused = adopt(&store, WRITE_REPLICAS, &other).await;
    assert!(refused.reason.unwrap().contains("not its dataset"));
    assert_eq!(stored(&store).await, before);
}

#[tokio::test]
async fn an_adopted_snapshot_never_looks_like_a_request_for_a_new_one() {
    let (_dir, store) = store();
    let mut snapshot = full::snapshot("s");
    snapshot.metadata.annotations = Default::default();
    snapshot.metadata.labels = Default::default();
    snapshot.status.was_ready = true;
    let mut watch = store.snapshots().watch(None);
    WRITE
        .adopt_snapshot(store.snapshots(), &snapshot)
        .await
        .unwrap();
    let Some(store::Change::Stored(first)) = watch.next().await else {
        panic!("nothing was stored");
    };
    assert!(first.metadata.had_data());
}

#[tokio::test]
async fn a_lost_snapshot_object_is_written_and_follows_a_new_pool_guid() {
    let (_dir, store) = store();
    let mut snapshot = full::snapshot("s");
    snapshot.status.was_ready = true;
    let adopt = async |adopter: Adopter, snapshot: &Snapshot| {
        let outcome = adopter.adopt_snapshot(store.snapshots(), snapshot).await;
        outcome.unwrap().state
    };
    assert_eq!(adopt(DRY_RUN, &snapshot).await, State::Adoptable);
    assert_eq!(adopt(WRITE, &snapshot).await, State::Adopted);
    assert_eq!(adopt(WRITE, &snapshot).await, State::Known);
    snapshot.spec.pool_guid = "8".into();
    assert_eq!(adopt(WRITE, &snapshot).await, State::Adopted);
    let now = store.snapshots().get("s").await.unwrap().unwrap();
    assert_eq!(now.spec, snapshot.spec);
    snapshot.spec.pool = "split-off".into();
    assert_eq!(adopt(WRITE, &snapshot).await, State::Refused);
}
