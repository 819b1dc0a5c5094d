//! CreateVolume with parameters as people write them.

use super::*;
use crate::model::parameters::Changes;
use crate::model::volume::{FsType, VolumeType};

/// A request as external-provisioner makes it: the filesystem of the class is in the capability, as it was typed.
fn request_of_class(fs_type: &str, parameters: &[(&str, &str)]) -> csi::CreateVolumeRequest {
    use csi::volume_capability::{AccessType, MountVolume};

    request_with(|request| {
        let pairs = parameters.iter();
        request.parameters = pairs.map(|(k, v)| ((*k).into(), (*v).into())).collect();
        request.volume_capabilities[0].access_type = Some(AccessType::Mount(MountVolume {
            fs_type: fs_type.into(),
            ..MountVolume::default()
        }));
    })
}

#[tokio::test]
async fn zfs_as_the_filesystem_of_a_class_gives_a_dataset_whose_size_is_not_rounded() {
    let cluster = Cluster::new(Agent::Succeeds);
    let parameters = [
        ("poolname", "tank"),
        ("recordsize", "16M"),
        ("nfsExportCIDRs", "10.0.0.0/24"),
    ];
    let mut request = request_of_class("zfs", &parameters);
    request.capacity_range = Some(range(100 << 20, 0));
    cluster.create(&request).await.unwrap();
    let spec = cluster.volume().await.unwrap().spec;
    assert_eq!(
        (spec.volume_type, &*spec.vol_block_size, spec.capacity),
        (VolumeType::Filesystem, "16384k", 100 << 20)
    );
    cluster.create(&request).await.expect("a retry succeeds");
}

#[tokio::test]
async fn rule_07_a_zvol_is_rounded_up_to_a_large_block_size() {
    let cluster = Cluster::new(Agent::Succeeds);
    let parameters = [
        ("Pool", "tank"),
        ("fstype", "XFS"),
        ("volblocksize", "16Mi"),
    ];
    let mut request = request_of_class("XFS", &parameters);
    request.capacity_range = Some(range(1, 0));
    cluster.create(&request).await.unwrap();
    let spec = cluster.volume().await.unwrap().spec;
    assert_eq!((spec.fs_type, spec.capacity), (FsType::Xfs, 304 << 20));
}

#[test]
fn one_message_has_the_faults_of_the_capability_and_of_both_classes() {
    let mut request = request_of_class("btrfs", &[("pool", "tank"), ("dedup", "on")]);
    request.mutable_parameters.insert("synk".into(), "x".into());
    for word in ["btrfs", "dedup", "did you mean sync?"] {
        let outcome = check::volume(&request);
        assert_refused(outcome, ErrorKind::InvalidArgument, word);
    }
}

#[tokio::test]
async fn io_limit_of_a_filesystem_volume_is_refused_by_name() {
    let refusal = "writeIOPS: is only for volumes of type block";
    let request = request_of_class(
        "zfs",
        &[("pool", "tank"), ("nfsExportCIDRs", "10.0.0.0/24")],
    );
    let (mut in_class, mut in_attributes) = (request.clone(), request.clone());
    in_class.parameters.insert("writeIOPS".into(), "50".into());
    in_attributes
        .mutable_parameters
        .insert("writeIOPS".into(), "50".into());
    for refused in [&in_class, &in_attributes] {
        assert_refused(check::volume(refused), ErrorKind::InvalidArgument, refusal);
    }
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.create(&request).await.unwrap();
    let changes = Changes::parse(&in_attributes.mutable_parameters).unwrap();
    let outcome = cluster
        .controller
        .modify("pvc-1", changes, deadline())
        .await;
    assert_refused(outcome, ErrorKind::InvalidArgument, refusal);
    in_attributes
        .mutable_parameters
        .insert("writeIOPS".into(), "none".into());
    check::volume(&in_attributes).unwrap();
}
