//! Tests of single plans. [`sweep`] interrupts plans after every step.

mod imports;
mod pooled;
mod publish;
mod sweep;

use std::path::PathBuf;

use uuid::Uuid;
use zvolt_kernel::block::DevId;
use zvolt_kernel::nvme;

use super::super::fixtures::{NVME, controller, nvme_volume};
use super::super::observe::{
    AttachedVolume, DeviceKind, ExpandState, PathState, PublishState, StageState, UnstageState,
};
use super::super::owner::Owner;
use super::super::{ExpandRequest, PublishRequest, StageRequest};
use super::*;
use crate::model::access::{AccessMode, ReadOnly};
use crate::model::publish::Content;
use crate::model::volume::FsType;

const ZVOL: DevId = DevId {
    major: 230,
    minor: 0,
};

fn target(content: Content) -> Target {
    Target {
        nqn: crate::model::subsystem::format1("pvc-1"),
        portal: "10.0.0.1:4420".parse().expect("a portal"),
        other_portals: Vec::new(),
        has_write_cache: false,
        namespace_uuid: Uuid::from_u128(1),
        nguid: [1; 16],
        size_bytes: 1 << 30,
        content,
        read_only: ReadOnly::No,
        owner_node: "storage0".into(),
        authentication: None,
        dataset: "tank/csi/block/pvc-1".into(),
    }
}

fn ext4() -> Content {
    Content::Filesystem {
        fs_type: FsType::Ext4,
        uuid: Uuid::from_u128(2),
    }
}

fn request(content: Content) -> StageRequest {
    StageRequest {
        volume: "pvc-1".into(),
        target: target(content),
        staging_path: "/var/lib/kubelet/s".into(),
        access: Access::ReadWrite,
        mount_flags: Vec::new(),
        secret: None,
    }
}

fn read_only(content: Content) -> StageRequest {
    let mut request = request(content);
    request.target.read_only = ReadOnly::Yes;
    request.access = Access::ReadOnly;
    request
}

fn publish_request(content: Content, access: Access) -> PublishRequest {
    PublishRequest {
        stage: request(content),
        target_path: "/var/lib/kubelet/t".into(),
        mode: AccessMode::SingleNodeWriter,
        access,
    }
}

fn nvme_mount(handle: &str, uuid: u128) -> MountedDevice {
    MountedDevice {
        dev: NVME,
        source: Source::Volume(nvme_volume(handle, uuid, "live")),
    }
}

fn zvol_mount(handle: &str) -> MountedDevice {
    MountedDevice {
        dev: ZVOL,
        source: Source::Volume(AttachedVolume {
            owner: Owner::Handle(handle.into()),
            block: "zd0".into(),
            attachment: Attachment::Zvol {
                dataset: format!("tank/csi/block/{handle}"),
            },
        }),
    }
}

fn gone_mount() -> MountedDevice {
    MountedDevice {
        dev: NVME,
        source: Source::Gone,
    }
}

fn foreign_mount() -> MountedDevice {
    MountedDevice {
        dev: DevId { major: 8, minor: 1 },
        source: Source::Foreign,
    }
}

fn stage_state(staging: PathState, controllers: Vec<nvme::Controller>) -> StageState {
    StageState {
        device_kind: DeviceKind::Nvme,
        staging,
        staging_access: Access::ReadWrite,
        controllers,
        used_at: Vec::new(),
    }
}

fn unstage_state(staging: PathState, controllers: Vec<nvme::Controller>) -> UnstageState {
    UnstageState {
        staging,
        staging_access: Access::ReadWrite,
        controllers,
        is_pooled: false,
        shared_controllers: Vec::new(),
        busy_devices: Vec::new(),
        is_share_busy: false,
        zvol: None,
    }
}

fn publish_state(staging: PathState, target: PathState) -> PublishState {
    PublishState {
        is_staging_unusable: false,
        errors: 0,
        device_kind: DeviceKind::Nvme,
        staging,
        staging_access: Access::ReadWrite,
        target,
        target_access: Access::ReadWrite,
        device: Some(NVME),
        used_at: Vec::new(),
    }
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(outcome: Result<T, Error>, kind: ErrorKind, word: &str) {
    let error = outcome.expect_err("a refusal");
    assert_eq!(error.kind(), kind, "{error}");
    assert!(
        error.to_string().contains(word),
        "{word:?} is not in {error}"
    );
}

#[test]
fn a_fresh_stage_connects_waits_verifies_mounts_and_grows() {
    let plan = stage(&request(ext4()), &stage_state(PathState::Directory, vec![])).expect("a plan");
    assert_eq!(
        plan,
        [
            Step::Connect,
            Step::AwaitNamespace,
            Step::Verify,
            Step::LimitRequestSize,
            Step::Mount,
            Step::Grow,
        ]
    );
}

#[test]
fn rule_05_what_is_staged_read_only_is_never_grown() {
    let plan = stage(
        &read_only(ext4()),
        &stage_state(PathState::Directory, vec![]),
    )
    .expect("a plan");
    assert_eq!(plan.last(), Some(&Step::Mount));
}

#[test]
fn a_raw_device_is_attached_and_verified_but_not_mounted() {
    for staging in [PathState::Directory, PathState::Missing] {
        let plan = stage(&request(Content::Raw), &stage_state(staging, vec![])).expect("a plan");
        assert_eq!(
            plan,
            [
                Step::Connect,
                Step::AwaitNamespace,
                Step::Verify,
                Step::LimitRequestSize,
            ]
        );
    }
}

#[test]
fn rule_03_nothing_is_mounted_or_bound_before_it_is_verified() {
    let position = |plan: &[Step], wanted: fn(&Step) -> bool| plan.iter().position(wanted);
    for device_kind in [DeviceKind::Nvme, DeviceKind::Zvol] {
        for staging in [PathState::Missing, PathState::Directory] {
            for controllers in [
                vec![],
                vec![controller("live")],
                vec![controller("connecting")],
            ] {
                let mut observed = stage_state(staging.clone(), controllers);
                observed.device_kind = device_kind;
                let plan = stage(&request(ext4()), &observed).expect("a plan");
                let verify = position(&plan, |s| *s == Step::Verify).expect("verified");
                let mount = position(&plan, |s| *s == Step::Mount).expect("mounted");
                assert!(verify < mount);
            }
        }
    }
    let observed = publish_state(PathState::Directory, PathState::Missing);
    let plan = publish(&publish_request(Content::Raw, Access::ReadWrite), &observed);
    assert_eq!(
        plan.expect("a plan"),
        [
            Step::Verify,
            Step::MakeFile,
            Step::BindNode(Access::ReadWrite)
        ]
    );
}

#[test]
fn a_volume_whose_pool_is_on_this_node_needs_no_connection() {
    let mut observed = stage_state(PathState::Directory, vec![]);
    observed.device_kind = DeviceKind::Zvol;
    let plan = stage(&request(ext4()), &observed).expect("a plan");
    assert_eq!(
        plan,
        [
            Step::AwaitZvol,
            Step::Verify,
            Step::SetAccess(Access::ReadWrite),
            Step::Mount,
            Step::Grow,
        ]
    );
    let plan = stage(&read_only(Content::Raw), &observed).expect("a plan");
    assert_eq!(
        plan,
        [
            Step::AwaitZvol,
            Step::Verify,
            Step::SetAccess(Access::ReadOnly)
        ]
    );
}

#[test]
fn an_old_connection_is_deleted_before_the_zvol_is_used() {
    let mut observed = stage_state(PathState::Directory, vec![controller("connecting")]);
    observed.device_kind = DeviceKind::Zvol;
    let plan = stage(&request(ext4()), &observed).expect("a plan");
    assert_eq!(
        plan[..3],
        [
            Step::CheckUnused("pvc-1".into()),
            Step::Disconnect(vec!["nvme0".into()]),
            Step::AwaitZvol,
        ]
    );
}

/// The volume was on another node and has come back with another namespace, or its pool has moved. Nothing that is written
/// to the old mount reaches it any more.
#[test]
fn rule_04_a_mount_of_an_earlier_attachment_is_replaced_only_when_no_pod_uses_it() {
    for (device_kind, staging) in [
        (DeviceKind::Nvme, zvol_mount("pvc-1")),
        (DeviceKind::Zvol, nvme_mount("pvc-1", 1)),
        (DeviceKind::Nvme, nvme_mount("pvc-1", 9)),
    ] {
        let mut observed = stage_state(PathState::Mount(staging), vec![controller("live")]);
        observed.device_kind = device_kind;
        let plan = stage(&request(ext4()), &observed).expect("a plan");
        assert_eq!(plan[0], Step::Unmount);
        assert!(plan.contains(&Step::Mount));
        observed.used_at = vec!["/var/lib/kubelet/pod".into()];
        assert_refused(
            stage(&request(ext4()), &observed),
            ErrorKind::FailedPrecondition,
            "/var/lib/kubelet/pod",
        );
    }
}

#[test]
fn a_repeated_stage_only_finishes_the_growth_and_a_foreign_mount_is_refused() {
    let at = |mounted| stage_state(PathState::Mount(mounted), vec![controller("live")]);
    assert_eq!(
        stage(&request(ext4()), &at(nvme_mount("pvc-1", 1))).expect("a plan"),
        [Step::Grow]
    );
    for other in [nvme_mount("pvc-2", 1), foreign_mount()] {
        assert_refused(
            stage(&request(ext4()), &at(other)),
            ErrorKind::FailedPrecondition,
            "",
        );
    }
    for file in [PathState::OtherFile, PathState::EmptyFile] {
        assert_refused(
            stage(&request(ext4()), &stage_state(file, vec![])),
            ErrorKind::InvalidArgument,
            "not a directory",
        );
    }
    let mut dead = nvme_mount("pvc-1", 1);
    if let Source::Volume(volume) = &mut dead.source
        && let Attachment::Nvme { controllers, .. } = &mut volume.attachment
    {
        controllers[0].state = "connecting".into();
    }
    assert_eq!(stage(&request(ext4()), &at(dead)).expect("a plan"), []);
}

#[test]
fn rule_05_a_repeated_stage_with_another_access_is_refused() {
    for (request, found, word) in [
        (read_only(ext4()), Access::ReadWrite, "allows writes"),
        (request(ext4()), Access::ReadOnly, "allows no writes"),
    ] {
        let mut observed = stage_state(
            PathState::Mount(nvme_mount("pvc-1", 1)),
            vec![controller("live")],
        );
        observed.staging_access = found;
        assert_refused(stage(&request, &observed), ErrorKind::AlreadyExists, word);
    }
    let mut observed = stage_state(
        PathState::Mount(nvme_mount("pvc-1", 1)),
        vec![controller("live")],
    );
    observed.staging_access = Access::ReadOnly;
    assert_eq!(stage(&read_only(ext4()), &observed).expect("a plan"), []);
}

#[test]
fn a_mount_without_a_device_is_replaced_only_when_no_pod_uses_it() {
    let mut observed = stage_state(PathState::Mount(gone_mount()), vec![]);
    let plan = stage(&request(ext4()), &observed).expect("a plan");
    assert_eq!(
        plan,
        [
            Step::Connect,
            Step::AwaitNamespace,
            Step::Verify,
            Step::LimitRequestSize,
            Step::Unmount,
            Step::Mount,
            Step::Grow,
        ],
        "while the volume cannot be attached, the mount stays and shows that it must be staged again"
    );
    observed.used_at = vec![PathBuf::from("/var/lib/kubelet/pods/1")];
    assert_refused(
        stage(&request(ext4()), &observed),
        ErrorKind::FailedPrecondition,
        "/var/lib/kubelet/pods/1",
    );
}

#[test]
fn a_context_of_another_volume_is_refused() {
    let mut wrong = request(ext4());
    wrong.target.nqn = crate::model::subsystem::format1("pvc-2");
    assert_refused(
        stage(&wrong, &stage_state(PathState::Directory, vec![])),
        ErrorKind::InvalidArgument,
        "\"nqn\"",
    );
    let mut wrong = publish_request(Content::Raw, Access::ReadWrite);
    wrong.stage.target.dataset = "tank/csi/block/pvc-2".into();
    assert_refused(
        publish(
            &wrong,
            &publish_state(PathState::Directory, PathState::Missing),
        ),
        ErrorKind::InvalidArgument,
        "\"dataset\"",
    );
}

#[test]
fn unstage_unmounts_before_it_disconnects_and_leaves_foreign_mounts() {
    let live = || vec![controller("live")];
    assert_eq!(
        unstage(
            "pvc-1",
            &unstage_state(PathState::Mount(nvme_mount("pvc-1", 1)), live())
        )
        .expect("a plan"),
        [
            Step::Unmount,
            Step::CheckUnused("pvc-1".into()),
            Step::Disconnect(vec!["nvme0".into()])
        ]
    );
    for other in [
        PathState::Mount(foreign_mount()),
        PathState::BoundDevice(foreign_mount()),
    ] {
        assert_refused(
            unstage("pvc-1", &unstage_state(other, live())),
            ErrorKind::FailedPrecondition,
            "left alone",
        );
    }
    assert_refused(
        unstage(
            "pvc-2",
            &unstage_state(PathState::Mount(nvme_mount("pvc-1", 1)), live()),
        ),
        ErrorKind::FailedPrecondition,
        "pvc-1",
    );
}

#[test]
fn a_raw_device_is_flushed_before_its_controller_is_deleted() {
    for staging in [PathState::Directory, PathState::Missing] {
        assert_eq!(
            unstage("pvc-1", &unstage_state(staging, vec![controller("live")])).expect("a plan"),
            [
                Step::CheckUnused("pvc-1".into()),
                Step::Flush("pvc-1".into()),
                Step::Disconnect(vec!["nvme0".into()])
            ]
        );
    }
    assert_eq!(
        unstage("pvc-1", &unstage_state(PathState::Directory, vec![])).expect("a plan"),
        [],
        "of a volume that is not here there is nothing"
    );
}

#[test]
fn unstage_makes_a_read_only_zvol_writable_again() {
    let mut observed = unstage_state(PathState::Mount(zvol_mount("pvc-1")), vec![]);
    observed.zvol = Some((ZVOL, Access::ReadOnly));
    assert_eq!(
        unstage("pvc-1", &observed).expect("a plan"),
        [
            Step::SetAccess(Access::ReadWrite),
            Step::Unmount,
            Step::FlushZvol
        ]
    );
    observed.staging = PathState::Directory;
    assert_eq!(
        unstage("pvc-1", &observed).expect("a plan"),
        [Step::SetAccess(Access::ReadWrite), Step::FlushZvol]
    );
    observed.zvol = Some((ZVOL, Access::ReadWrite));
    assert_eq!(
        unstage("pvc-1", &observed).expect("a plan"),
        [Step::FlushZvol],
        "what a raw zvol's users wrote is not left to be written later"
    );
}

#[test]
fn rule_10_a_filesystem_that_was_detached_lazily_keeps_its_controller() {
    let mut observed = unstage_state(PathState::Directory, vec![controller("connecting")]);
    observed.busy_devices = vec!["nvme0n1".into()];
    assert_refused(
        unstage("pvc-1", &observed),
        ErrorKind::Unavailable,
        "nvme0n1",
    );
}

fn expand_state(at: PathState, access: Access) -> ExpandState {
    let volume = match &at {
        PathState::Mount(m) | PathState::BoundDevice(m) => match &m.source {
            Source::Volume(volume) => Some(volume.clone()),
            _ => None,
        },
        _ => None,
    };
    ExpandState {
        path_state: at,
        access,
        volume,
    }
}

#[test]
fn rule_09_a_filesystem_grows_after_its_device_and_a_raw_device_has_none() {
    let request = ExpandRequest {
        volume: "pvc-1".into(),
        path: "/var/lib/kubelet/t".into(),
        staging_path: None,
        required_bytes: 2 << 30,
        limit_bytes: None,
    };
    let plan = |at, access| expand(&request, &expand_state(at, access));
    for mounted in [nvme_mount("pvc-1", 1), zvol_mount("pvc-1")] {
        assert_eq!(
            plan(PathState::Mount(mounted.clone()), Access::ReadWrite).expect("a plan"),
            [Step::AwaitSize, Step::Grow]
        );
        for (at, access) in [
            (PathState::Mount(mounted.clone()), Access::ReadOnly),
            (PathState::BoundDevice(mounted), Access::ReadWrite),
        ] {
            assert_eq!(plan(at, access).expect("a plan"), [Step::AwaitSize]);
        }
    }
    assert_refused(
        plan(PathState::Directory, Access::ReadWrite),
        ErrorKind::NotFound,
        "pvc-1",
    );
    assert_refused(
        plan(PathState::Mount(gone_mount()), Access::ReadWrite),
        ErrorKind::FailedPrecondition,
        "gone",
    );
    let mut dead = expand_state(PathState::Mount(nvme_mount("pvc-1", 1)), Access::ReadWrite);
    if let Some(AttachedVolume {
        attachment: Attachment::Nvme { controllers, .. },
        ..
    }) = &mut dead.volume
    {
        controllers.clear();
    }
    assert_refused(expand(&request, &dead), ErrorKind::Unavailable, "live");
}
