//! Tests the plans for publish and unpublish.

use super::*;
use crate::node::attach::block::publish_plan::{is_staging_unusable, must_restage};

#[test]
fn rule_05_a_repeated_publish_with_another_access_is_refused() {
    for (content, staging, target) in [
        (
            ext4(),
            PathState::Mount(nvme_mount("pvc-1", 1)),
            PathState::Mount(nvme_mount("pvc-1", 1)),
        ),
        (
            Content::Raw,
            PathState::Directory,
            PathState::BoundDevice(nvme_mount("pvc-1", 1)),
        ),
    ] {
        let mut observed = publish_state(staging, target);
        let mut request = publish_request(content, Access::ReadOnly);
        request.stage.target.read_only = ReadOnly::Yes;
        assert_refused(
            publish(&request, &observed),
            ErrorKind::AlreadyExists,
            "readonly=false",
        );
        observed.target_access = Access::ReadOnly;
        assert_eq!(publish(&request, &observed).expect("a plan"), []);
    }
}

/// For writes to a device node the kernel checks the device's own read-only flag and never the mount's. What keeps the pod
/// from writing is the device cgroup that kubelet sets up.
#[test]
fn a_raw_device_can_be_published_read_only_on_a_node_that_may_write() {
    let observed = publish_state(PathState::Directory, PathState::Missing);
    assert_eq!(
        publish(&publish_request(Content::Raw, Access::ReadOnly), &observed).expect("a plan"),
        [
            PublishStep::Verify(NVME),
            PublishStep::MakeFile,
            PublishStep::BindNode(Access::ReadOnly)
        ]
    );
}

#[test]
fn an_unusable_mount_is_staged_again_when_no_pod_uses_it() {
    let request = publish_request(ext4(), Access::ReadWrite);
    let mut observed = publish_state(PathState::Mount(nvme_mount("pvc-1", 1)), PathState::Missing);
    assert!(!must_restage(&request, &observed));
    observed.staging = PathState::Mount(nvme_mount("pvc-1", 9));
    assert!(must_restage(&request, &observed));
    observed.used_at = vec!["/var/lib/kubelet/pod".into()];
    assert!(!must_restage(&request, &observed));
}

#[test]
fn a_read_only_staging_mount_is_unusable_only_if_it_is_this_volume() {
    let request = publish_request(ext4(), Access::ReadWrite);
    let is_unusable = |staged| {
        let mut observed = publish_state(PathState::Mount(staged), PathState::Missing);
        observed.staging_access = Access::ReadOnly;
        is_staging_unusable(&request, &observed)
    };
    assert!(is_unusable(nvme_mount("pvc-1", 1)));
    for other in [nvme_mount("pvc-2", 1), foreign_mount()] {
        assert!(!is_unusable(other), "it must not be unmounted");
    }
}

#[test]
fn a_filesystem_with_errors_is_not_published_to_another_pod() {
    let request = publish_request(ext4(), Access::ReadWrite);
    let mut observed = publish_state(PathState::Mount(nvme_mount("pvc-1", 1)), PathState::Missing);
    observed.errors = 3;
    assert_refused(
        publish(&request, &observed),
        ErrorKind::FailedPrecondition,
        "met 3 errors",
    );
}

#[test]
fn rule_05_what_the_kernel_made_read_only_is_not_published_for_writing() {
    let mut observed = publish_state(PathState::Mount(nvme_mount("pvc-1", 1)), PathState::Missing);
    observed.staging_access = Access::ReadOnly;
    assert_refused(
        publish(&publish_request(ext4(), Access::ReadWrite), &observed),
        ErrorKind::FailedPrecondition,
        "dmesg",
    );
    assert_eq!(
        publish(&publish_request(ext4(), Access::ReadOnly), &observed).expect("a plan"),
        [
            PublishStep::MakeDirectory,
            PublishStep::Bind(Access::ReadOnly)
        ]
    );
}

#[test]
fn publish_needs_the_staged_volume() {
    let fine = publish_state(PathState::Mount(nvme_mount("pvc-1", 1)), PathState::Missing);
    let request = publish_request(ext4(), Access::ReadWrite);
    assert_eq!(
        publish(&request, &fine).expect("a plan"),
        [
            PublishStep::MakeDirectory,
            PublishStep::Bind(Access::ReadWrite)
        ]
    );
    for staging in [
        PathState::Missing,
        PathState::Directory,
        PathState::Mount(foreign_mount()),
        PathState::Mount(gone_mount()),
        PathState::Mount(nvme_mount("pvc-2", 1)),
        PathState::Mount(nvme_mount("pvc-1", 2)),
        PathState::Mount(zvol_mount("pvc-1")),
    ] {
        assert_refused(
            publish(&request, &publish_state(staging, PathState::Missing)),
            ErrorKind::FailedPrecondition,
            "",
        );
    }
    let mut detached = publish_state(PathState::Directory, PathState::Missing);
    detached.device = None;
    assert_refused(
        publish(&publish_request(Content::Raw, Access::ReadWrite), &detached),
        ErrorKind::FailedPrecondition,
        "NodeStageVolume",
    );
}

#[test]
fn a_target_mount_without_a_device_is_replaced() {
    let observed = publish_state(
        PathState::Mount(zvol_mount("pvc-1")),
        PathState::Mount(gone_mount()),
    );
    let mut request = publish_request(ext4(), Access::ReadWrite);
    let mut here = observed;
    here.device_kind = DeviceKind::Zvol;
    assert_eq!(
        publish(&request, &here).expect("a plan"),
        [PublishStep::Unmount, PublishStep::Bind(Access::ReadWrite)]
    );
    request.stage.target.content = Content::Raw;
    let observed = publish_state(PathState::Directory, PathState::BoundDevice(gone_mount()));
    assert_eq!(
        publish(&request, &observed).expect("a plan"),
        [
            PublishStep::Verify(NVME),
            PublishStep::Unmount,
            PublishStep::BindNode(Access::ReadWrite)
        ]
    );
}

#[test]
fn rule_04_a_single_writer_on_one_node_has_one_target_path() {
    for (content, staging) in [
        (ext4(), PathState::Mount(nvme_mount("pvc-1", 1))),
        (Content::Raw, PathState::Directory),
    ] {
        let mut observed = publish_state(staging.clone(), PathState::Missing);
        observed.used_at = vec![PathBuf::from("/var/lib/kubelet/other")];
        let mut request = publish_request(content, Access::ReadWrite);
        request.mode = AccessMode::SingleNodeSingleWriter;
        assert_refused(
            publish(&request, &observed),
            ErrorKind::FailedPrecondition,
            "/var/lib/kubelet/other",
        );
        observed.used_at.clear();
        publish(&request, &observed).expect("the first place");
        // Publishing on the same path again does not count as a second publish.
        let there = match content {
            Content::Raw => PathState::BoundDevice(nvme_mount("pvc-1", 1)),
            Content::Filesystem { .. } => PathState::Mount(nvme_mount("pvc-1", 1)),
        };
        let mut again = publish_state(staging, there);
        again.used_at = vec![PathBuf::from("/var/lib/kubelet/t")];
        assert_eq!(publish(&request, &again).expect("a plan"), []);
    }
}

#[test]
fn a_device_is_bound_onto_an_empty_file_and_nothing_else() {
    let request = publish_request(Content::Raw, Access::ReadWrite);
    for taken in [PathState::Directory, PathState::OtherFile] {
        assert_refused(
            publish(&request, &publish_state(PathState::Directory, taken)),
            ErrorKind::InvalidArgument,
            "not an empty file",
        );
    }
    for taken in [
        PathState::Mount(foreign_mount()),
        PathState::BoundDevice(foreign_mount()),
        PathState::BoundDevice(nvme_mount("pvc-2", 2)),
    ] {
        assert_refused(
            publish(&request, &publish_state(PathState::Directory, taken)),
            ErrorKind::FailedPrecondition,
            "unmount it first",
        );
    }
    // The device's number has changed, so the bind-mounted node no longer refers to the volume's device.
    let mut renumbered = publish_state(
        PathState::Directory,
        PathState::BoundDevice(nvme_mount("pvc-1", 1)),
    );
    renumbered.device = Some(ZVOL);
    assert_refused(
        publish(&request, &renumbered),
        ErrorKind::FailedPrecondition,
        "unmount it first",
    );
}

#[test]
fn unpublish_unmounts_the_volume_and_removes_its_mount_point() {
    for (at, expected) in [
        (PathState::Missing, vec![]),
        (PathState::Directory, vec![UnpublishStep::RemoveDirectory]),
        (PathState::EmptyFile, vec![UnpublishStep::RemoveFile]),
        (
            PathState::Mount(nvme_mount("pvc-1", 1)),
            vec![UnpublishStep::Unmount, UnpublishStep::RemoveDirectory],
        ),
        (
            PathState::BoundDevice(zvol_mount("pvc-1")),
            vec![UnpublishStep::Unmount, UnpublishStep::RemoveFile],
        ),
        (
            PathState::BoundDevice(gone_mount()),
            vec![UnpublishStep::Unmount, UnpublishStep::RemoveFile],
        ),
        (
            PathState::Mount(gone_mount()),
            vec![UnpublishStep::Unmount, UnpublishStep::RemoveDirectory],
        ),
    ] {
        assert_eq!(unpublish("pvc-1", &at).expect("a plan"), expected, "{at:?}");
    }
    for other in [
        PathState::OtherFile,
        PathState::Mount(foreign_mount()),
        PathState::BoundDevice(nvme_mount("pvc-2", 1)),
    ] {
        assert_refused(
            unpublish("pvc-1", &other),
            ErrorKind::FailedPrecondition,
            "left alone",
        );
    }
}
