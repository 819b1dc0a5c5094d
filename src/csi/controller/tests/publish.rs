//! ControllerPublishVolume and ControllerUnpublishVolume.

use super::*;
use crate::model::access::ReadOnly;
use crate::model::publish::Content;
use crate::model::volume::{DirectAdmission, FsType, reason};

#[tokio::test]
async fn rule_04_one_writer_until_it_is_fenced() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.create_default().await;
    let target = cluster.publish("node0").await.unwrap();
    assert_eq!(target.nqn, crate::model::subsystem::format1("pvc-1"));
    assert_eq!(target.dataset, "tank/csi/block/pvc-1");
    assert_eq!(target.read_only, ReadOnly::No);
    assert_eq!(
        cluster.publish("node0").await.unwrap(),
        target,
        "a retry returns the same target"
    );
    assert_refused(
        cluster.publish("node1").await,
        ErrorKind::FailedPrecondition,
        "node0",
    );
    assert_refused(
        cluster.delete("pvc-1").await,
        ErrorKind::FailedPrecondition,
        "node0",
    );
    cluster
        .unpublish("node1")
        .await
        .expect("unpublishing from a node that does not have the volume succeeds");
    assert_refused(
        cluster.publish("node1").await,
        ErrorKind::FailedPrecondition,
        "node0",
    );
    cluster.unpublish("node0").await.unwrap();
    cluster.unpublish("node0").await.unwrap();
    cluster.publish("node1").await.unwrap();
    cluster
        .controller
        .unpublish("pvc-1", None, deadline())
        .await
        .expect("unpublishing from all nodes succeeds");
    assert_eq!(
        cluster.volume().await.unwrap().status.published_initiators,
        [""; 0]
    );
}

#[tokio::test]
async fn rule_04_a_node_that_is_not_fenced_yet_still_holds_the_volume() {
    let cluster = Cluster::new(Agent::Silent);
    cluster.write_unanswered().await;
    cluster
        .edit_status(|v| {
            make_ready(v);
            v.status.published_initiators = vec![names::host_nqn("node0")];
        })
        .await;
    // The unpublish of node0 has timed out: node0 is not mapped any more, but may still write.
    assert_refused(
        cluster.publish("node1").await,
        ErrorKind::FailedPrecondition,
        "node0",
    );
    assert_refused(
        cluster
            .publish_as("node1", &mount(Mode::MultiNodeReaderOnly), false)
            .await,
        ErrorKind::FailedPrecondition,
        "fenced",
    );
    assert_refused(
        cluster.delete("pvc-1").await,
        ErrorKind::FailedPrecondition,
        "node0",
    );
    let node0 = writer("node0");
    let back = cluster
        .controller
        .publish("pvc-1", &node0, short_deadline())
        .await;
    assert_refused(back, ErrorKind::DeadlineExceeded, "fenced");
    let volume = cluster.volume().await.unwrap();
    assert!(
        volume.status.mapped_initiators.is_empty(),
        "a node that is being fenced is not mapped again"
    );
}

#[tokio::test]
async fn concurrent_publishes_to_two_nodes_admit_one_writer() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.create_default().await;
    // These calls bypass the volume lock, as if they ran on two controllers.
    let (one, other) = tokio::join!(cluster.publish("node0"), cluster.publish("node1"));
    assert!(one.is_ok() != other.is_ok(), "{one:?} {other:?}");
    assert_eq!(
        cluster
            .volume()
            .await
            .unwrap()
            .status
            .mapped_initiators
            .len(),
        1
    );
}

#[tokio::test]
async fn a_failed_publish_is_unmapped_again() {
    let cluster = Cluster::new(Agent::Silent);
    cluster.write_unanswered().await;
    cluster.edit_status(make_ready).await;
    let mut watch = cluster.controller.store.volumes().watch(Some("pvc-1"));
    let fails = async {
        while let Some(Change::Stored(volume)) = watch.next().await {
            if !volume.status.mapped_initiators.is_empty() {
                break;
            }
        }
        cluster
            .edit_status(|v| {
                v.status.state = State::Error;
                v.status.conditions = vec![ready_is_false(reason::POOL_REPLACED, "another pool")];
            })
            .await;
    };
    let (published, ()) = tokio::join!(cluster.publish("node0"), fails);
    assert_refused(published, ErrorKind::FailedPrecondition, "another pool");
    assert!(
        cluster
            .volume()
            .await
            .unwrap()
            .status
            .mapped_initiators
            .is_empty()
    );
}

#[tokio::test]
async fn rule_05_readers_share_a_volume_and_no_writer_joins_them() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.create_default().await;
    let readers = mount(Mode::MultiNodeReaderOnly);
    for node in ["node0", "node1"] {
        let target = cluster.publish_as(node, &readers, false).await.unwrap();
        assert_eq!(target.read_only, ReadOnly::Yes);
    }
    assert_refused(
        cluster.publish("node2").await,
        ErrorKind::FailedPrecondition,
        "node0",
    );
    let mapped = cluster.volume().await.unwrap().status.mapped_initiators;
    assert!(mapped.iter().all(|m| m.read_only) && mapped.len() == 2);
    cluster.unpublish("node0").await.unwrap();
    assert_refused(
        cluster.publish("node2").await,
        ErrorKind::FailedPrecondition,
        "node1",
    );
    cluster.unpublish("node1").await.unwrap();
    cluster
        .publish("node2")
        .await
        .expect("publishing succeeds once the other node is unpublished");
    assert_refused(
        cluster.publish_as("node0", &readers, false).await,
        ErrorKind::FailedPrecondition,
        "node2",
    );
}

#[tokio::test]
async fn rule_05_a_readonly_publish_stays_readonly() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.create_default().await;
    let writer = mount(Mode::SingleNodeMultiWriter);
    let target = cluster.publish_as("node0", &writer, true).await.unwrap();
    assert_eq!(target.read_only, ReadOnly::Yes);
    assert_refused(
        cluster.publish_as("node0", &writer, false).await,
        ErrorKind::AlreadyExists,
        "readonly=true",
    );
    assert_refused(
        cluster.publish_as("node1", &writer, true).await,
        ErrorKind::FailedPrecondition,
        "node0",
    );
}

#[tokio::test]
async fn a_second_access_mode_on_the_same_node_is_refused_unless_it_means_the_same() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.create_default().await;
    let as_mode = |mode| {
        let capability = mount(mode);
        let cluster = &cluster;
        async move { cluster.publish_as("node0", &capability, false).await }
    };
    as_mode(Mode::SingleNodeWriter).await.unwrap();
    as_mode(Mode::SingleNodeMultiWriter)
        .await
        .expect("the newer name of the same access mode is compatible");
    for mode in [
        Mode::SingleNodeSingleWriter,
        Mode::MultiNodeReaderOnly,
        Mode::SingleNodeReaderOnly,
    ] {
        assert_refused(
            as_mode(mode).await,
            ErrorKind::AlreadyExists,
            mode.as_str_name(),
        );
    }
}

#[tokio::test]
async fn a_raw_device_can_have_many_writers() {
    let cluster = Cluster::new(Agent::Succeeds);
    let many = block(Mode::MultiNodeMultiWriter);
    cluster
        .create(&request_with(|r| {
            r.volume_capabilities = vec![many.clone()]
        }))
        .await
        .unwrap();
    for node in ["node0", "node1", "node2"] {
        let target = cluster.publish_as(node, &many, false).await.unwrap();
        assert_eq!(
            (target.content, target.read_only),
            (Content::Raw, ReadOnly::No)
        );
    }
    assert_refused(
        cluster
            .publish_as("node3", &block(Mode::SingleNodeWriter), false)
            .await,
        ErrorKind::FailedPrecondition,
        "node0",
    );
    assert_refused(
        cluster.publish("node3").await,
        ErrorKind::FailedPrecondition,
        "raw device",
    );
}

#[tokio::test]
async fn a_capability_must_fit_the_volume() {
    let cluster = Cluster::new(Agent::Succeeds);
    assert_refused(cluster.publish("node0").await, ErrorKind::NotFound, "pvc-1");
    cluster
        .unpublish("node0")
        .await
        .expect("unpublishing a missing volume succeeds");
    cluster.create_default().await;
    assert_refused(
        cluster
            .publish_as("node0", &block(Mode::SingleNodeWriter), false)
            .await,
        ErrorKind::InvalidArgument,
        "filesystem",
    );
    let mut xfs = mount(Mode::SingleNodeWriter);
    xfs.access_type = Some(AccessType::Mount(MountVolume {
        fs_type: "xfs".into(),
        ..Default::default()
    }));
    assert_refused(
        cluster.publish_as("node0", &xfs, false).await,
        ErrorKind::InvalidArgument,
        "ext4",
    );
    let target = cluster.publish("node0").await.unwrap();
    assert!(
        matches!(target.content, Content::Filesystem { fs_type: FsType::Ext4, uuid } if uuid.as_u128() == 2)
    );
}

#[tokio::test]
async fn only_configured_consumers_get_volumes() {
    let cluster = Cluster::with_consumers(Agent::Succeeds, &["node0"]);
    cluster.create_default().await;
    assert_refused(cluster.publish("node1").await, ErrorKind::NotFound, "node1");
    cluster
        .unpublish("node1")
        .await
        .expect("unpublishing from an unknown node succeeds");
    cluster.publish("node0").await.unwrap();
    cluster.unpublish("node0").await.unwrap();
    cluster
        .publish("storage0")
        .await
        .expect("the volume's own storage host is always allowed");
}

/// Publishes the volume to node0, and marks the admission as adopted by direct attach.
async fn adopt(cluster: &Cluster, ending: bool) {
    cluster.create_default().await;
    cluster.publish("node0").await.unwrap();
    let adopt = |volume: &mut Volume| {
        volume.status.mapped_initiators[0].direct = Some(DirectAdmission {
            fault: None,
            id: "1".into(),
            pod: Default::default(),
            ending,
            addresses: Vec::new(),
        });
    };
    cluster.edit_status(adopt).await;
}

#[tokio::test]
async fn rule_04_an_unpublish_fences_a_direct_admission_only_if_direct_attach_is_off() {
    for (cluster, stays) in [
        (Cluster::with_direct_attach(), true),
        (Cluster::new(Agent::Succeeds), false),
    ] {
        adopt(&cluster, false).await;
        cluster.unpublish("node0").await.unwrap();
        let every_node = cluster.controller.unpublish("pvc-1", None, deadline());
        every_node.await.unwrap();
        let volume = cluster.volume().await.unwrap();
        assert_eq!(volume.is_published(&names::host_nqn("node0")), stays);
    }
}

#[tokio::test]
async fn unpublish_and_delete_wait_for_the_release_of_an_ending_admission() {
    let cluster = Cluster::with_direct_attach();
    adopt(&cluster, true).await;
    let controller = &cluster.controller;
    let unpublish = controller.unpublish("pvc-1", Some("node0"), short_deadline());
    let (unpublished, deleted) =
        tokio::join!(unpublish, controller.delete("pvc-1", short_deadline()));
    assert_refused(unpublished, ErrorKind::DeadlineExceeded, "node0");
    assert_refused(deleted, ErrorKind::DeadlineExceeded, "released");
    let release = cluster.edit_status(|volume| volume.status.mapped_initiators.clear());
    let (deleted, ()) = tokio::join!(cluster.delete("pvc-1"), release);
    deleted.unwrap();
}
