//! Tests of the plans of all node calls, and the requests and observations that they start from.

mod crash;
mod expand;
pub(super) mod fixtures;
mod format1;
mod imports;
mod nfs;
mod pooled;
mod publish;
mod stage;
mod unstage;

use std::path::PathBuf;

use uuid::Uuid;
use zvolt_kernel::block::DevId;
use zvolt_kernel::mount::Access;
use zvolt_kernel::nvme;

use super::attach::Attach;
use super::attach::block::publish_plan::{
    LayerState, PublishState, Step as PublishStep, plan as publish,
};
use super::attach::block::stage_plan::Step::Device;
use super::attach::block::stage_plan::{StageState, Step as StageStep};
use super::attach::nvme::Nvme;
use super::attach::nvme::plan::NvmeStep;
use super::attach::zvol::Zvol;
use super::attach::zvol::plan::ZvolStep;
use super::detach::plan::{UnpublishStep, UnstageState, UnstageStep, unpublish, unstage};
use super::devices::Owner;
use super::expand::plan::{Step as ExpandStep, expand};
use super::observe::{
    AttachedVolume, Attachment, DeviceKind, MountedDevice, PathState, Source, VolumeAtPath,
};
use super::{Error, ErrorKind, ExpandRequest, PublishRequest, StageRequest};
use crate::model::access::{AccessMode, ReadOnly};
use crate::model::names;
use crate::model::publish::{Content, Target};
use crate::model::volume::FsType;
use crate::ops::Step;

use fixtures::{NVME, controller, nvme_volume, own_nqn, pooled_nqn};

const ZVOL: DevId = DevId {
    major: 230,
    minor: 0,
};

fn target(content: Content) -> Target {
    Target {
        nqn: own_nqn("pvc-1"),
        portal: "10.0.0.1:4420".parse().expect("a portal"),
        other_portals: Vec::new(),
        must_stay_open: false,
        io_limits: Default::default(),
        trim_interval: None,
        namespace_uuid: Uuid::from_u128(1),
        nguid: [1; 16],
        size_bytes: 1 << 30,
        content,
        read_only: ReadOnly::No,
        owner_node: "storage0".into(),
        authentication: None,
        guest: None,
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
        pooled_controllers: Vec::new(),
        busy_devices: Vec::new(),
        is_nfs_busy: false,
        nfs_published_at: Vec::new(),
        zvol: None,
        layers: Vec::new(),
    }
}

fn publish_state(staging: PathState, target: PathState) -> PublishState {
    PublishState {
        errors: 0,
        has_shut_down: false,
        device_kind: DeviceKind::Nvme,
        staging,
        staging_access: Access::ReadWrite,
        target,
        target_access: Access::ReadWrite,
        device: Some(NVME),
        layer: LayerState::Unwanted,
        used_at: Vec::new(),
    }
}

fn expand_state(at: PathState, access: Access) -> VolumeAtPath {
    VolumeAtPath {
        volume: at.device().and_then(|m| m.source.volume()).cloned(),
        path_state: at,
        access,
    }
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(outcome: Result<T, Error>, kind: ErrorKind, word: &str) {
    let error = outcome.expect_err("a refusal");
    assert_eq!(error.kind, kind, "{error}");
    assert!(
        error.to_string().contains(word),
        "{word:?} is not in {error}"
    );
}
