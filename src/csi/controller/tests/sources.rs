//! Volumes that are copies of snapshots or of other volumes.

use zvolt_proto::csi::volume_content_source::{SnapshotSource, Type, VolumeSource};

use super::*;
use crate::model::volume::FsType;

pub(super) fn from_snapshot(id: &str) -> csi::VolumeContentSource {
    csi::VolumeContentSource {
        r#type: Some(Type::Snapshot(SnapshotSource {
            snapshot_id: id.into(),
        })),
    }
}

pub(super) fn from_volume(id: &str) -> csi::VolumeContentSource {
    csi::VolumeContentSource {
        r#type: Some(Type::Volume(VolumeSource {
            volume_id: id.into(),
        })),
    }
}

/// A request for a copy named `pvc-2`, of any size.
fn copy(source: csi::VolumeContentSource) -> csi::CreateVolumeRequest {
    request_with(|r| {
        r.name = "pvc-2".into();
        r.capacity_range = None;
        r.volume_content_source = Some(source.clone());
    })
}

impl Cluster {
    async fn copied(&self) -> Volume {
        let volumes = self.controller.store.volumes();
        volumes.get("pvc-2").await.unwrap().unwrap()
    }
}

#[tokio::test]
async fn a_copy_inherits_block_size_and_filesystem() {
    let cluster = Cluster::new(Agent::Succeeds);
    let source = request_with(|r| {
        r.parameters.insert("volBlockSize".into(), "32k".into());
        r.parameters.insert("fsType".into(), "xfs".into());
    });
    let size = cluster.create(&source).await.unwrap().capacity_bytes;
    cluster.snapshot("snap-1", "pvc-1").await.unwrap();
    for (origin, snapshot, volume) in [
        (from_snapshot("pvc-1@snap-1"), Some("pvc-1@snap-1"), None),
        (from_volume("pvc-1"), None, Some("pvc-1")),
    ] {
        let request = copy(origin.clone());
        let made = cluster.create(&request).await.unwrap();
        assert_eq!(made.content_source, Some(origin));
        // The simulated agent reports a fixed size for every snapshot.
        let expected = snapshot.map_or(size, |_| (GIB + BLOCK).cast_signed());
        assert_eq!(made.capacity_bytes, expected);
        let spec = cluster.copied().await.spec;
        assert_eq!(
            (spec.vol_block_size.as_str(), spec.fs_type),
            ("32k", FsType::Xfs)
        );
        assert_eq!(
            (
                spec.source_snapshot_id.as_deref(),
                spec.source_volume_id.as_deref()
            ),
            (snapshot, volume)
        );
        assert_eq!(
            cluster.create(&request).await.unwrap(),
            made,
            "a retry returns the same volume"
        );
        let other = copy(from_volume("pvc-3"));
        assert_refused(
            cluster.create(&other).await,
            ErrorKind::AlreadyExists,
            "pvc-3",
        );
        let none = request_with(|r| r.name = "pvc-2".into());
        assert_refused(
            cluster.create(&none).await,
            ErrorKind::AlreadyExists,
            "nothing",
        );
        cluster.delete("pvc-2").await.unwrap();
    }
}

#[tokio::test]
async fn a_retry_succeeds_after_its_source_was_deleted() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.create_default().await;
    let request = copy(from_volume("pvc-1"));
    let made = cluster.create(&request).await.unwrap();
    cluster.delete("pvc-1").await.unwrap();
    assert_eq!(cluster.create(&request).await.unwrap(), made);
}

#[tokio::test]
async fn rule_07_a_copy_is_never_smaller_than_its_source() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.create_default().await;
    let sized = |required, limit| {
        let mut request = copy(from_volume("pvc-1"));
        request.capacity_range = Some(range(required, limit));
        request
    };
    for (required, limit) in [(1 << 30, 0), (0, 1 << 30), (1, 2)] {
        assert_refused(
            cluster.create(&sized(required, limit)).await,
            ErrorKind::OutOfRange,
            "source",
        );
    }
    let made = cluster.create(&sized((1 << 30) + 1, 0)).await.unwrap();
    assert_eq!(made.capacity_bytes, (1 << 30) + (16 << 10));
    cluster.delete("pvc-2").await.unwrap();
    let larger = cluster.create(&sized(3 << 30, 0)).await.unwrap();
    assert_eq!(larger.capacity_bytes, 3 << 30);
}

#[tokio::test]
async fn missing_sources_are_not_found() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.create_default().await;
    cluster.snapshot("snap-1", "pvc-1").await.unwrap();
    for (origin, word) in [
        (from_snapshot("non-existing-snapshot-id"), "non-existing"),
        (from_snapshot("pvc-1@none"), "pvc-1@none"),
        (from_snapshot("pvc-9@snap-1"), "pvc-9@snap-1"),
        (from_volume("pvc-9"), "pvc-9"),
        (from_volume("No Handle"), "No Handle"),
        (from_volume("pvc-2"), "pvc-2"),
    ] {
        assert_refused(
            cluster.create(&copy(origin)).await,
            ErrorKind::NotFound,
            word,
        );
    }
    cluster.set_agent(Agent::Silent);
    let timed_out = cluster
        .controller
        .delete_snapshot(("pvc-1", "snap-1"), short_deadline())
        .await;
    assert_refused(timed_out, ErrorKind::DeadlineExceeded, "snap-1");
    assert_refused(
        cluster.create(&copy(from_snapshot("pvc-1@snap-1"))).await,
        ErrorKind::NotFound,
        "snap-1",
    );
}

#[tokio::test]
async fn sources_that_are_not_ready_are_unavailable() {
    let cluster = Cluster::new(Agent::Silent);
    cluster.write_unanswered().await;
    assert_refused(
        cluster.create(&copy(from_volume("pvc-1"))).await,
        ErrorKind::Unavailable,
        "pvc-1",
    );
    cluster.edit_status(make_ready).await;
    let timed_out = cluster
        .snapshot_by("snap-1", "pvc-1", short_deadline())
        .await;
    assert_refused(timed_out, ErrorKind::DeadlineExceeded, "storage0");
    assert_refused(
        cluster.create(&copy(from_snapshot("pvc-1@snap-1"))).await,
        ErrorKind::Unavailable,
        "snap-1",
    );
}

#[tokio::test]
async fn a_copy_with_another_pool_block_size_or_filesystem_is_refused() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.create_default().await;
    let with = |key: &str, value: &str| {
        let mut request = copy(from_volume("pvc-1"));
        request.parameters.insert(key.into(), value.into());
        request
    };
    for (request, word) in [
        (with("pool", "other,fast"), "tank"),
        (with("volBlockSize", "8k"), "16k"),
        (with("fsType", "xfs"), "ext4"),
    ] {
        assert_refused(
            cluster.create(&request).await,
            ErrorKind::InvalidArgument,
            word,
        );
    }
    cluster
        .create(&with("pool", "other,tank"))
        .await
        .expect("the list of pools includes the source's pool");
    let mut volume = cluster.volume().await.unwrap();
    volume.spec.vol_block_size = String::new();
    cluster
        .controller
        .store
        .volumes()
        .update_spec(volume)
        .await
        .unwrap();
    let mut third = copy(from_volume("pvc-1"));
    third.name = "pvc-3".into();
    assert_refused(
        cluster.create(&third).await,
        ErrorKind::FailedPrecondition,
        "volBlockSize",
    );
}

#[tokio::test]
async fn rule_01_a_copy_of_a_raw_device_must_be_raw() {
    let cluster = Cluster::new(Agent::Succeeds);
    let raw = vec![block(Mode::SingleNodeWriter)];
    cluster
        .create(&request_with(|r| r.volume_capabilities = raw.clone()))
        .await
        .unwrap();
    cluster.snapshot("snap-1", "pvc-1").await.unwrap();
    for origin in [from_volume("pvc-1"), from_snapshot("pvc-1@snap-1")] {
        assert_refused(
            cluster.create(&copy(origin.clone())).await,
            ErrorKind::InvalidArgument,
            "not formatted",
        );
        let mut request = copy(origin);
        request.volume_capabilities = raw.clone();
        cluster
            .create(&request)
            .await
            .expect("a raw volume can be copied to a raw volume");
        cluster.delete("pvc-2").await.unwrap();
    }
}

#[tokio::test]
async fn a_copy_of_a_filesystem_can_be_raw() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.create_default().await;
    let mut request = copy(from_volume("pvc-1"));
    request.volume_capabilities = vec![block(Mode::SingleNodeWriter)];
    cluster.create(&request).await.unwrap();
    assert_eq!(cluster.copied().await.spec.volume_mode, VolumeMode::Block);
}

#[tokio::test]
async fn closed_a_new_key_has_the_prefix_of_its_pool_and_a_copy_keeps_its_key() {
    for (class, start) in [("transit", "transit/zvolt-"), ("kv/a", "kv/a/")] {
        for prefix in [format!("{}.", guid_of("tank")), String::new()] {
            let cluster = Cluster::new(Agent::Succeeds);
            let report = || cluster.report_pools("storage0", vec![pool("tank", 9 * GIB)]);
            if !prefix.is_empty() {
                report().await;
            }
            let request = request_with_parameter("encryption", class);
            cluster.create(&request).await.unwrap();
            report().await;
            cluster.create(&request).await.expect("a repeated call");
            let spec = cluster.volume().await.unwrap().spec;
            let key = spec.encryption_key_ref.unwrap();
            assert!(key.starts_with(&format!("{start}{prefix}pvc-1-")), "{key}");
            let mut clone = copy(from_volume("pvc-1"));
            clone.parameters = request.parameters;
            cluster.create(&clone).await.unwrap();
            assert_eq!(cluster.copied().await.spec.encryption_key_ref, Some(key));
        }
    }
}
