//! Plans the publish of a block volume.

use std::path::PathBuf;

use zvolt_kernel::block::DevId;
use zvolt_kernel::mount::Access;

use super::{ExpectedDevice, how_it_is_repaired, list_paths};
use crate::model::access::AccessMode;
use crate::model::publish::Content;
use crate::node::error::not_a_directory_error;
use crate::node::observe::{DeviceKind, MountedDevice, PathState};
use crate::node::{Error, PublishRequest};
use crate::ops;

/// The state from which the publish of a block volume is planned.
#[derive(Debug)]
pub(crate) struct PublishState {
    pub(crate) device_kind: DeviceKind,
    pub(crate) staging: PathState,
    /// Whether the staged mount allows writes; meaningless where nothing is mounted.
    pub(crate) staging_access: Access,
    pub(crate) target: PathState,
    /// Whether the target's mount allows writes; meaningless where nothing is mounted.
    pub(crate) target_access: Access,
    /// Whether the staged filesystem fails even a `statx`, as an XFS does after a shutdown.
    pub(crate) has_shut_down: bool,
    /// Number of errors that a staged ext4 has counted.
    pub(crate) errors: u64,
    /// The device of a raw block volume, if it is attached.
    pub(crate) device: Option<DevId>,
    /// Whether pods get a layer instead of that device.
    pub(crate) layer: LayerState,
    /// The paths where the volume is already published. Only filled in if the access mode allows a single publish, or if
    /// the staged mount is unusable.
    pub(crate) used_at: Vec<PathBuf>,
}

/// The layer of a raw volume (`devices/layer/`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LayerState {
    /// The volume needs none, or a pod has its disk without one. Two devices would have two page caches, which know nothing of each other.
    Unwanted,
    Missing,
    /// It has this number. A crash may have left it unfinished.
    Present(DevId),
}

impl PublishState {
    /// The device that the pods of a raw volume have, if there are any.
    pub(crate) fn device_of_pods(&self) -> Option<DevId> {
        match self.layer {
            LayerState::Present(layer) => Some(layer),
            LayerState::Unwanted | LayerState::Missing => self.device,
        }
    }
}

/// A step of a publish.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// Checks that a raw device is the right one (rule 3).
    Verify(DevId),
    /// Makes or finishes the layer on this disk.
    MakeLayer(DevId),
    /// Removes a stale mount.
    Unmount,
    /// Creates the directory to mount on.
    MakeDirectory,
    /// Creates the file on which a device node is bind-mounted.
    MakeFile,
    /// Bind-mounts the staged filesystem on the target path.
    Bind(Access),
    /// Bind-mounts the device node on the target path.
    BindNode(Access),
}

impl ops::Step for Step {
    fn name(&self) -> &'static str {
        match self {
            Self::Verify(_) => "device.verify",
            Self::MakeLayer(_) => "layer.make",
            Self::Unmount => "mount.detach",
            Self::MakeDirectory => "directory.make",
            Self::MakeFile => "file.make",
            Self::Bind(_) | Self::BindNode(_) => "mount.bind",
        }
    }
}

pub(crate) fn plan(request: &PublishRequest, observed: &PublishState) -> Result<Vec<Step>, Error> {
    let expected = ExpectedDevice::new(&request.stage, observed.device_kind);
    expected.check_context()?;
    match request.stage.target.content {
        Content::Filesystem { .. } => publish_mount(request, observed, expected),
        Content::Raw => publish_device(request, observed, expected),
    }
}

/// Whether the staged mount can never be published. That is so if it is stale, or if it is this volume's mount but has shut down, or is
/// read-only although the node may write (as happens after a filesystem error).
pub(crate) fn is_staging_unusable(request: &PublishRequest, observed: &PublishState) -> bool {
    let PathState::Mount(staged) = &observed.staging else {
        return false;
    };
    let stage = &request.stage;
    let lacks_access =
        (observed.staging_access, stage.access) == (Access::ReadOnly, Access::ReadWrite);
    ExpectedDevice::new(stage, observed.device_kind).is_stale(staged)
        || ((lacks_access || observed.has_shut_down) && staged.of_volume(&stage.volume).is_some())
}

/// Whether the publish must first stage the volume again, because the staged mount is unusable and no pod uses it. Kubelet will not do
/// this, because it believes that the volume is still staged.
pub(crate) fn must_restage(request: &PublishRequest, observed: &PublishState) -> bool {
    let expected = ExpectedDevice::new(&request.stage, observed.device_kind);
    is_staging_unusable(request, observed)
        && observed.used_at.is_empty()
        && expected.check_context().is_ok()
}

fn publish_mount(
    request: &PublishRequest,
    observed: &PublishState,
    expected: ExpectedDevice<'_>,
) -> Result<Vec<Step>, Error> {
    let staged = check_staged_mount(request, observed, expected)?;
    let mut plan = Vec::with_capacity(2);
    match &observed.target {
        PathState::Mount(mounted) if mounted.dev == staged.dev => {
            return plan_repeated_publish(request, observed);
        }
        // The volume was staged again after it was published here, so replace the stale mount.
        PathState::Mount(mounted) if expected.is_stale(mounted) => {
            plan.push(Step::Unmount);
        }
        PathState::Mount(mounted) | PathState::BoundDevice(mounted) => {
            return Err(target_in_use_error(request, mounted));
        }
        PathState::OtherFile | PathState::EmptyFile => {
            return Err(not_a_directory_error("target path", &request.target_path));
        }
        PathState::Missing => plan.push(Step::MakeDirectory),
        PathState::Directory => {}
    }
    check_single_writer(request, observed)?;
    if observed.has_shut_down {
        return Err(Error::failed_precondition(format!(
            "the filesystem of volume {} has shut down, so it is not published to another pod: it is mounted anew when the pods that \
             use it are gone",
            request.stage.volume
        )));
    }
    if observed.errors > 0 {
        return Err(Error::failed_precondition(format!(
            "the ext4 of volume {} has met {} errors, so it is not published to another pod: stop the pods that use it, and \
             {} (dmesg | grep EXT4-fs)",
            request.stage.volume,
            observed.errors,
            how_it_is_repaired(&request.stage.volume)
        )));
    }
    plan.push(Step::Bind(request.access));
    Ok(plan)
}

fn check_staged_mount<'a>(
    request: &PublishRequest,
    observed: &'a PublishState,
    expected: ExpectedDevice<'_>,
) -> Result<&'a MountedDevice, Error> {
    let PathState::Mount(staged) = &observed.staging else {
        return Err(Error::failed_precondition(format!(
            "volume {} is not mounted on {}: NodeStageVolume comes first",
            request.stage.volume,
            request.stage.staging_path.display()
        )));
    };
    if !expected.matches(staged) {
        return Err(Error::failed_precondition(format!(
            "{} is a mount of {}, not of volume {} as publish_context describes it: unstage it, then stage it again",
            request.stage.staging_path.display(),
            staged.source,
            request.stage.volume
        )));
    }
    if observed.staging_access == Access::ReadOnly && request.access == Access::ReadWrite {
        return Err(Error::failed_precondition(format!(
            "the filesystem of volume {} on {} allows no writes, which this call asks for: it was staged read-only, or \
             the kernel has made it so after an error (dmesg); unpublish and unstage it, then stage it again",
            request.stage.volume,
            request.stage.staging_path.display()
        )));
    }
    Ok(staged)
}

/// Plans the bind mount of a device node onto a file. Staging a raw volume leaves no record of which device was verified,
/// so the device is verified again.
fn publish_device(
    request: &PublishRequest,
    observed: &PublishState,
    expected: ExpectedDevice<'_>,
) -> Result<Vec<Step>, Error> {
    if let Some(mounted) = observed.staging.device() {
        return Err(Error::failed_precondition(format!(
            "{} is a mount of {}: a raw device is staged without one",
            request.stage.staging_path.display(),
            mounted.source
        )));
    }
    let Some(device) = observed.device else {
        return Err(Error::failed_precondition(format!(
            "volume {} is not attached to this node: NodeStageVolume comes first",
            request.stage.volume
        )));
    };
    let mut plan = vec![Step::Verify(device)];
    match &observed.target {
        PathState::BoundDevice(mounted)
            if (mounted.dev == device || observed.layer == LayerState::Present(mounted.dev))
                && expected.matches(mounted) =>
        {
            return plan_repeated_publish(request, observed);
        }
        PathState::BoundDevice(mounted) if expected.is_stale(mounted) => {
            plan.push(Step::Unmount);
        }
        PathState::BoundDevice(mounted) | PathState::Mount(mounted) => {
            return Err(target_in_use_error(request, mounted));
        }
        PathState::Directory | PathState::OtherFile => {
            return Err(Error::invalid(format!(
                "target path {} exists and is not an empty file: a device node can only be bind-mounted on one",
                request.target_path.display()
            )));
        }
        PathState::Missing => plan.push(Step::MakeFile),
        PathState::EmptyFile => {}
    }
    check_single_writer(request, observed)?;
    if observed.layer != LayerState::Unwanted {
        plan.push(Step::MakeLayer(device));
    }
    plan.push(Step::BindNode(request.access));
    Ok(plan)
}

fn plan_repeated_publish(
    request: &PublishRequest,
    observed: &PublishState,
) -> Result<Vec<Step>, Error> {
    if observed.target_access == request.access {
        return Ok(Vec::new());
    }
    Err(Error::already_exists(format!(
        "{} is published with readonly={} already: unpublish it first",
        request.target_path.display(),
        observed.target_access == Access::ReadOnly
    )))
}

/// SINGLE_NODE_SINGLE_WRITER allows one publish on one node.
fn check_single_writer(request: &PublishRequest, observed: &PublishState) -> Result<(), Error> {
    if request.mode != AccessMode::SingleNodeSingleWriter || observed.used_at.is_empty() {
        return Ok(());
    }
    Err(Error::failed_precondition(format!(
        "volume {} is published on {} already, and its access mode {} allows one place: unpublish that first",
        request.stage.volume,
        list_paths(&observed.used_at),
        request.mode.as_str()
    )))
}

fn target_in_use_error(request: &PublishRequest, mounted: &MountedDevice) -> Error {
    Error::failed_precondition(format!(
        "{} is a mount of {} already: unmount it first",
        request.target_path.display(),
        mounted.source
    ))
}
