//! CreateVolume and DeleteVolume.

use super::*;
use crate::model::volume::{FINALIZER, reason};

#[tokio::test]
async fn creating_a_volume_is_idempotent() {
    let cluster = Cluster::new(Agent::Succeeds);
    let made = cluster.create_default().await;
    assert_eq!(made.volume_id, "pvc-1");
    assert_eq!(made.capacity_bytes, (1 << 30) + (16 << 10));
    let before = cluster.volume().await.unwrap();
    assert_eq!(before.metadata.finalizers, [FINALIZER]);
    assert_eq!(cluster.create_default().await, made);
    assert_eq!(
        cluster.volume().await.unwrap(),
        before,
        "nothing was written"
    );
    assert_eq!(
        cluster.steps()[0],
        ["volume.place", "volume.create", "volume.await-ready"]
    );
    assert_eq!(cluster.steps()[1], ["volume.await-ready"]);
}

#[tokio::test]
async fn rule_07_a_retry_that_asks_for_something_else_is_refused() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.create_default().await;
    let source = |r: &mut csi::CreateVolumeRequest| {
        r.volume_content_source = Some(sources::from_volume("pvc-2"));
    };
    for (other, word) in [
        (
            request_with(|r| r.capacity_range = Some(range(2 << 30, 0))),
            "required_bytes",
        ),
        (
            request_with(|r| r.capacity_range = Some(range(0, 1 << 30))),
            "limit_bytes",
        ),
        (request_with_parameter("fsType", "xfs"), "xfs"),
        (request_with_parameter("pool", "other"), "other"),
        (request_with_parameter("volBlockSize", "8k"), "8k"),
        (request_with_parameter("compression", "lz4"), "lz4"),
        (request_with_parameter("provisioning", "thick"), "Thick"),
        (request_with_parameter("reclaimPolicy", "Retain"), "Retain"),
        (
            request_with(|r| r.volume_capabilities = vec![block(Mode::SingleNodeWriter)]),
            "Block",
        ),
        (request_with(source), "pvc-2"),
    ] {
        assert_refused(cluster.create(&other).await, ErrorKind::AlreadyExists, word);
    }
    cluster
        .create(&request_with(|r| r.capacity_range = None))
        .await
        .expect("a retry without a size matches the existing volume");
    cluster
        .create(&request_with_parameter("pool", "other,tank"))
        .await
        .expect("a retry that lists the volume's pool matches");
    cluster
        .create(&request_with(|r| {
            r.volume_capabilities = vec![mount(Mode::MultiNodeReaderOnly)];
        }))
        .await
        .expect("a retry with another supported access mode matches");
}

#[tokio::test]
async fn a_volume_whose_name_equals_the_handle_of_another_is_refused() {
    let cluster = Cluster::new(Agent::Succeeds);
    let odd = request_with(|r| r.name = "My Volume".into());
    let id = cluster.create(&odd).await.unwrap().volume_id;
    let twin = request_with(|r| r.name = id.clone());
    assert_refused(
        cluster.create(&twin).await,
        ErrorKind::AlreadyExists,
        "My Volume",
    );
}

#[tokio::test]
async fn a_volume_that_cannot_be_created_leaves_nothing() {
    for (reason, kind) in [
        (reason::POOL_NOT_FOUND, ErrorKind::InvalidArgument),
        (reason::NO_SPACE, ErrorKind::ResourceExhausted),
        (reason::BAD_PROPERTY, ErrorKind::InvalidArgument),
        (reason::DATASET_FOREIGN, ErrorKind::FailedPrecondition),
        (reason::SOURCE_MISSING, ErrorKind::NotFound),
        ("Unheard", ErrorKind::Internal),
    ] {
        let cluster = Cluster::new(Agent::Fails(reason));
        assert_refused(cluster.create(&request()).await, kind, "cannot be made");
        assert_eq!(cluster.volume().await, None, "{reason}");
    }
}

#[tokio::test]
async fn rule_02_a_volume_that_was_ready_is_not_deleted_after_an_error() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.create_default().await;
    cluster
        .edit_status(|v| {
            v.status.state = State::Error;
            v.status.conditions = vec![ready_is_false(
                reason::DATASET_MISSING,
                "the dataset is gone",
            )];
        })
        .await;
    let gone = "the dataset is gone";
    assert_refused(
        cluster.create(&request()).await,
        ErrorKind::FailedPrecondition,
        gone,
    );
    assert_refused(
        cluster.publish("node0").await,
        ErrorKind::FailedPrecondition,
        gone,
    );
    assert_refused(
        cluster.expand(2 * GIB, 0).await,
        ErrorKind::FailedPrecondition,
        gone,
    );
    assert_refused(
        cluster.snapshot("snap", "pvc-1").await,
        ErrorKind::FailedPrecondition,
        gone,
    );
    let volume = cluster.volume().await.unwrap();
    assert!(!volume.is_deleting() && volume.status.mapped_initiators.is_empty());
    assert_eq!(volume.spec.capacity, GIB + BLOCK);
}

#[tokio::test]
async fn rule_10_every_wait_times_out_and_says_what_it_waited_for() {
    let cluster = Cluster::new(Agent::Silent);
    let wanted = check::volume(&request()).unwrap();
    let timed_out = answers::create(&cluster.controller, wanted.clone(), short_deadline()).await;
    assert_refused(timed_out, ErrorKind::DeadlineExceeded, "storage0");
    cluster
        .edit_status(|v| {
            v.status.conditions = vec![ready_is_false(reason::KERNEL, "the disk is slow")]
        })
        .await;
    assert_refused(
        answers::create(&cluster.controller, wanted, short_deadline()).await,
        ErrorKind::DeadlineExceeded,
        "the disk is slow",
    );
    assert_refused(
        cluster.publish("node0").await,
        ErrorKind::Unavailable,
        "the disk is slow",
    );
    cluster.edit_status(make_ready).await;
    let node0 = writer("node0");
    let timed_out = cluster
        .controller
        .publish("pvc-1", &node0, short_deadline())
        .await;
    assert_refused(timed_out, ErrorKind::DeadlineExceeded, "node0");
    cluster
        .edit_status(|v| v.status.published_initiators = vec![names::host_nqn("node0")])
        .await;
    let timed_out = cluster
        .controller
        .unpublish("pvc-1", Some("node0"), short_deadline())
        .await;
    assert_refused(timed_out, ErrorKind::DeadlineExceeded, "node0");
    cluster
        .edit_status(|v| v.status.published_initiators.clear())
        .await;
    assert_refused(
        cluster.controller.delete("pvc-1", short_deadline()).await,
        ErrorKind::DeadlineExceeded,
        "pvc-1",
    );
    assert_refused(
        cluster.create(&request()).await,
        ErrorKind::Aborted,
        "being deleted",
    );
    assert_refused(
        cluster.expand(2 * GIB, 0).await,
        ErrorKind::FailedPrecondition,
        "being deleted",
    );
}

#[tokio::test]
async fn deleting_is_idempotent_and_frees_the_name() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.delete("pvc-1").await.unwrap();
    cluster.create_default().await;
    cluster.delete("pvc-1").await.unwrap();
    assert_eq!(cluster.volume().await, None);
    cluster.create_default().await;
}

#[tokio::test]
async fn a_raw_device_ignores_fs_type_and_has_no_minimum_size() {
    let cluster = Cluster::new(Agent::Succeeds);
    let raw = request_with(|r| {
        r.volume_capabilities = vec![block(Mode::MultiNodeMultiWriter)];
        r.parameters.insert("fsType".into(), "xfs".into());
        r.capacity_range = Some(range(1, 0));
    });
    let made = cluster.create(&raw).await.unwrap();
    assert_eq!(made.capacity_bytes.unsigned_abs(), BLOCK);
    let volume = cluster.volume().await.unwrap();
    assert_eq!(volume.spec.volume_mode, VolumeMode::Block);
    cluster.create(&raw).await.expect("a retry succeeds");
    let plain = request_with(|r| {
        r.volume_capabilities = raw.volume_capabilities.clone();
        r.capacity_range = raw.capacity_range;
    });
    cluster
        .create(&plain)
        .await
        .expect("a raw device has no fsType to compare");
}

#[tokio::test]
async fn mutable_parameters_override_parameters() {
    let cluster = Cluster::new(Agent::Succeeds);
    let both = request_with(|r| {
        r.parameters.insert("compression".into(), "lz4".into());
        r.parameters.insert("sync".into(), "always".into());
        let mutable = [("compression", "zstd"), ("refreservation", "auto")];
        r.mutable_parameters = mutable
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .into();
    });
    cluster.create(&both).await.unwrap();
    let tuning = cluster.volume().await.unwrap().spec.tuning;
    assert_eq!(
        (tuning.compression.as_str(), tuning.sync.as_str()),
        ("zstd", "always")
    );
    assert_eq!(
        tuning.provisioning,
        crate::model::volume::Provisioning::Thick
    );
    cluster.create(&both).await.expect("a retry succeeds");
}

#[test]
fn invalid_create_requests_are_refused() {
    let refuse = |change: fn(&mut csi::CreateVolumeRequest), word: &str| {
        assert_refused(
            check::volume(&request_with(change)),
            ErrorKind::InvalidArgument,
            word,
        );
    };
    refuse(|r| r.name.clear(), "name");
    refuse(|r| r.volume_capabilities.clear(), "volume_capabilities");
    refuse(
        |r| r.volume_capabilities.push(block(Mode::SingleNodeWriter)),
        "mount and block",
    );
    refuse(
        |r| r.volume_capabilities = vec![mount(Mode::MultiNodeMultiWriter)],
        "raw block",
    );
    refuse(
        |r| drop(r.parameters.insert("colour".into(), "blue".into())),
        "colour",
    );
    refuse(
        |r| drop(r.mutable_parameters.insert("pool".into(), "b".into())),
        "pool",
    );
    refuse(
        |r| r.volume_content_source = Some(Default::default()),
        "volume_content_source",
    );
    refuse(
        |r| r.volume_content_source = Some(sources::from_snapshot("")),
        "snapshot_id",
    );
    refuse(
        |r| r.volume_content_source = Some(sources::from_volume("a\0")),
        "volume_id",
    );
    refuse(
        |r| {
            r.accessibility_requirements = Some(csi::TopologyRequirement {
                requisite: vec![csi::Topology::default()],
                preferred: Vec::new(),
            });
        },
        "accessibility_requirements",
    );
    refuse(|r| r.capacity_range = Some(range(-1, 0)), "required_bytes");
}
