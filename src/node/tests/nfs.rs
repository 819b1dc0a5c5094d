//! Tests the plans for filesystem volumes, which are mounted over NFS.

use super::*;
use crate::model::publish::SharedTarget;
use crate::model::share::Share;
use crate::node::attach::nfs::Nfs;
use crate::node::attach::nfs::plan::{
    PublishState, PublishStep, StageStep, Staging, check_request, publish,
};

const POD: &str = "/var/lib/kubelet/pod";
const BIND: [PublishStep; 2] = [
    PublishStep::MakeDirectory,
    PublishStep::Bind(Access::ReadWrite),
];

fn request() -> StageRequest<SharedTarget> {
    StageRequest {
        volume: "pvc-1".into(),
        target: SharedTarget {
            server: "10.0.0.1:2049".parse().expect("an address"),
            share: Share::new("pvc-1"),
            read_only: ReadOnly::No,
            has_tls: false,
        },
        staging_path: "/var/lib/kubelet/s".into(),
        access: Access::ReadWrite,
        mount_flags: Vec::new(),
        secret: None,
    }
}

fn publish_request() -> PublishRequest<SharedTarget> {
    PublishRequest {
        stage: request(),
        target_path: "/var/lib/kubelet/t".into(),
        mode: AccessMode::SingleNodeMultiWriter,
        access: Access::ReadWrite,
    }
}

/// An NFS mount of the volume. Each stage gets a new minor number.
fn share(handle: &str, minor: u32) -> PathState {
    PathState::Mount(MountedDevice {
        dev: DevId { major: 0, minor },
        source: Source::Volume(AttachedVolume {
            owner: Owner::Tag(names::tag(handle)),
            block: String::new(),
            attachment: Attachment::Share,
        }),
    })
}

fn staged(target: PathState) -> PublishState {
    PublishState {
        staging: share("pvc-1", 50),
        target,
        published: None,
        used_at: Vec::new(),
    }
}

#[test]
fn rule_12_a_request_cannot_lead_to_another_volume_or_server() {
    let mut wrong = request();
    wrong.target.share = Share::new("pvc-2");
    assert_refused(
        check_request(&wrong),
        ErrorKind::InvalidArgument,
        "of volume pvc-2",
    );
    let with = |flag: &str| {
        let mut request = request();
        request.mount_flags = vec!["noatime".into(), flag.into()];
        check_request(&request)
    };
    for flag in ["addr=10.0.0.9", "port=1", "vers=3", "sec=none", "proto"] {
        assert_refused(with(flag), ErrorKind::InvalidArgument, flag);
    }
    with("nconnect=8").expect("an option of the caller");
}

#[test]
fn the_volume_is_mounted_on_an_unused_path() {
    for free in [PathState::Directory, PathState::Missing] {
        let plan = Nfs::plan(&request(), &Staging::Other(free.clone()));
        assert_eq!(plan.expect("a plan"), [StageStep::Mount]);
        assert_eq!(
            publish(&publish_request(), &staged(free)).expect("a plan"),
            BIND
        );
    }
}

#[test]
fn other_mounts_and_files_at_a_path_are_left_alone() {
    let mounted = (ErrorKind::FailedPrecondition, "unmount it first");
    let file = (ErrorKind::InvalidArgument, "is not a directory");
    for (state, (kind, word)) in [
        (share("pvc-2", 51), mounted),
        (PathState::Mount(foreign_mount()), mounted),
        (PathState::Mount(gone_mount()), mounted),
        (PathState::BoundDevice(nvme_mount("pvc-1", 1)), mounted),
        (PathState::EmptyFile, file),
        (PathState::OtherFile, file),
    ] {
        for word in [word, "staging path /var/lib/kubelet/s"] {
            assert_refused(
                Nfs::plan(&request(), &Staging::Other(state.clone())),
                kind,
                word,
            );
        }
        for word in [word, "target path /var/lib/kubelet/t"] {
            assert_refused(
                publish(&publish_request(), &staged(state.clone())),
                kind,
                word,
            );
        }
    }
}

#[test]
fn rule_05_a_repeated_call_does_nothing_and_one_with_another_access_is_refused() {
    let stage = |found| Nfs::plan(&request(), &Staging::Working(found));
    assert_eq!(stage(Access::ReadWrite).expect("a plan"), []);
    assert_refused(
        stage(Access::ReadOnly),
        ErrorKind::AlreadyExists,
        "other access",
    );

    let mut request = publish_request();
    request.access = Access::ReadOnly;
    let mut observed = staged(share("pvc-1", 50));
    observed.published = Some(Access::ReadOnly);
    assert_eq!(publish(&request, &observed).expect("a plan"), []);
    observed.published = Some(Access::ReadWrite);
    assert_refused(
        publish(&request, &observed),
        ErrorKind::AlreadyExists,
        "other access",
    );
}

#[test]
fn rule_05_a_pod_that_may_only_read_gets_a_read_only_mount() {
    let mut request = publish_request();
    request.access = Access::ReadOnly;
    let plan = publish(&request, &staged(PathState::Missing)).expect("a plan");
    assert_eq!(plan.last(), Some(&PublishStep::Bind(Access::ReadOnly)));
}

#[test]
fn rule_04_a_mount_from_before_a_fence_is_replaced_only_when_no_pod_uses_it() {
    let stage = |used_at| Nfs::plan(&request(), &Staging::Fenced { used_at });
    assert_eq!(
        stage(vec![]).expect("a plan"),
        [StageStep::Unmount, StageStep::Mount]
    );
    assert_refused(stage(vec![POD.into()]), ErrorKind::FailedPrecondition, POD);
}

#[test]
fn publish_needs_the_staged_volume() {
    for staging in [
        PathState::Missing,
        PathState::Directory,
        PathState::Mount(foreign_mount()),
        share("pvc-2", 51),
    ] {
        let observed = PublishState {
            staging,
            ..staged(PathState::Missing)
        };
        let outcome = publish(&publish_request(), &observed);
        assert_refused(outcome, ErrorKind::FailedPrecondition, "NodeStageVolume");
    }
}

#[test]
fn a_bind_mount_of_an_earlier_stage_is_replaced() {
    let plan = publish(&publish_request(), &staged(share("pvc-1", 49))).expect("a plan");
    assert_eq!((&plan[0], &plan[1..]), (&PublishStep::Unmount, &BIND[..]));
}

#[test]
fn rule_04_a_single_writer_on_one_node_has_one_target_path() {
    let (mut request, mut observed) = (publish_request(), staged(PathState::Missing));
    request.mode = AccessMode::SingleNodeSingleWriter;
    assert_eq!(publish(&request, &observed).expect("a plan"), BIND);
    observed.used_at = vec![POD.into()];
    assert_refused(
        publish(&request, &observed),
        ErrorKind::FailedPrecondition,
        POD,
    );
    request.mode = AccessMode::SingleNodeMultiWriter;
    assert_eq!(publish(&request, &observed).expect("a plan"), BIND);
}

#[test]
fn unstage_waits_for_pods_and_for_data_that_is_not_written() {
    let mut observed = unstage_state(share("pvc-1", 50), vec![]);
    assert_eq!(
        unstage("pvc-1", &observed).expect("a plan"),
        [UnstageStep::Unmount, UnstageStep::DropCopies]
    );
    observed.nfs_published_at = vec![POD.into()];
    assert_refused(
        unstage("pvc-1", &observed),
        ErrorKind::FailedPrecondition,
        POD,
    );
    let mut detached = unstage_state(PathState::Directory, vec![]);
    detached.is_nfs_busy = true;
    assert_refused(
        unstage("pvc-1", &detached),
        ErrorKind::Unavailable,
        "data to write",
    );
}
