//! Plans the stage of a block volume. The caller supplies the steps that attach the device, and this file adds the mount steps.

use std::path::PathBuf;

use zvolt_kernel::mount::Access;
use zvolt_kernel::nvme;

use super::{ExpectedDevice, list_paths};
use crate::model::names;
use crate::model::publish::Content;
use crate::node::error::not_a_directory_error;
use crate::node::observe::{AttachedVolume, DeviceKind, MountedDevice, PathState};
use crate::node::{Error, StageRequest};
use crate::ops;

/// The state from which the stage of a block volume is planned.
#[derive(Debug)]
pub(crate) struct StageState {
    pub(crate) staging: PathState,
    /// Whether the staged mount allows writes; meaningless where nothing is mounted.
    pub(crate) staging_access: Access,
    pub(crate) controllers: Vec<nvme::Controller>,
    /// The other paths where the staged filesystem is mounted. Only filled in if the staged mount is stale.
    pub(crate) used_at: Vec<PathBuf>,
}

/// A step of a stage. `D` is the type of the NVMe-specific or zvol-specific steps.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step<D> {
    /// A step that attaches or verifies the device.
    Device(D),
    /// Removes a stale mount.
    Unmount,
    /// Creates the directory to mount on.
    MakeDirectory,
    /// Mounts the filesystem.
    Mount,
    /// Grows the filesystem to the size of its device.
    Grow,
}

impl<D: ops::Step> ops::Step for Step<D> {
    fn name(&self) -> &'static str {
        match self {
            Self::Device(step) => step.name(),
            Self::Unmount => "mount.detach",
            Self::MakeDirectory => "directory.make",
            Self::Mount => "mount.attach",
            Self::Grow => "filesystem.grow",
        }
    }
}

/// Plans the stage. `device_steps` are skipped if the volume is already mounted.
pub(crate) fn plan<D>(
    request: &StageRequest,
    observed: &StageState,
    device_kind: DeviceKind,
    device_steps: impl IntoIterator<Item = D>,
) -> Result<Vec<Step<D>>, Error> {
    let expected = ExpectedDevice::new(request, device_kind);
    expected.check_context()?;
    let is_raw = request.target.content == Content::Raw;
    let is_gone = observed.staging.is_gone();
    let mut plan = Vec::with_capacity(8);
    match &observed.staging {
        PathState::Mount(mounted) if !is_raw && expected.matches(mounted) => {
            return plan_repeated_stage(request, observed);
        }
        PathState::Mount(mounted) if !is_raw && expected.is_stale(mounted) => {
            check_stale_mount_is_unused(request, observed)?;
            if !is_gone {
                plan.push(Step::Unmount);
            }
        }
        PathState::Mount(mounted) | PathState::BoundDevice(mounted) => {
            return Err(foreign_mount_error(request, mounted));
        }
        PathState::OtherFile | PathState::EmptyFile => {
            return Err(not_a_directory_error("staging path", &request.staging_path));
        }
        PathState::Directory | PathState::Missing => {}
    }
    plan.extend(device_steps.into_iter().map(Step::Device));
    if is_raw {
        return Ok(plan); // Nothing is mounted on the staging path: publish binds the device node itself.
    }
    if observed.staging == PathState::Missing {
        plan.push(Step::MakeDirectory);
    }
    // Remove a mount whose device is gone only after the volume is attached again. If attaching fails, the next publish still sees the dead
    // mount and stages the volume again. Kubelet would not repeat the stage.
    if is_gone {
        plan.push(Step::Unmount);
    }
    plan.push(Step::Mount);
    if may_grow(request) {
        plan.push(Step::Grow);
    }
    Ok(plan)
}

/// Whether the stage may grow a filesystem that is smaller than its device. On an imported zvol the filesystem may be smaller on purpose,
/// so only NodeExpandVolume grows it.
fn may_grow(request: &StageRequest) -> bool {
    let is_import = names::handle_of_zvol(&request.target.dataset).is_none();
    request.access == Access::ReadWrite && !is_import
}

/// Plans the stage of a volume that is already mounted. The previous call may have been interrupted before it grew the filesystem.
fn plan_repeated_stage<D>(
    request: &StageRequest,
    observed: &StageState,
) -> Result<Vec<Step<D>>, Error> {
    if observed.staging_access != request.access {
        let why = match request.access {
            Access::ReadWrite => {
                "it allows no writes; when it did before, the kernel has taken them away after an error (dmesg)"
            }
            Access::ReadOnly => "it allows writes",
        };
        return Err(Error::already_exists(format!(
            "volume {} is mounted on {} already, but {why}: unstage it first",
            request.volume,
            request.staging_path.display()
        )));
    }
    // Do not grow the filesystem while its device is unreachable, because that would only block this call.
    let found = observed.staging.mounted_volume();
    let grows = may_grow(request) && found.is_some_and(AttachedVolume::is_live);
    Ok(if grows { vec![Step::Grow] } else { Vec::new() })
}

/// Fails if a pod still uses the stale mount. Such a mount never works again, even after the volume is reconnected. If we replaced only the
/// staged mount, the pod would keep running on the dead one.
fn check_stale_mount_is_unused(request: &StageRequest, observed: &StageState) -> Result<(), Error> {
    if observed.used_at.is_empty() {
        return Ok(());
    }
    Err(Error::failed_precondition(format!(
        "the device that volume {} had on this node is gone, and its dead filesystem is still published on {}: stop the pods that use it, so that NodeUnpublishVolume is called, then stage it again",
        request.volume,
        list_paths(&observed.used_at)
    )))
}

fn foreign_mount_error(request: &StageRequest, mounted: &MountedDevice) -> Error {
    Error::failed_precondition(format!(
        "{} is a mount of {}, not of volume {} as publish_context describes it: unstage that first",
        request.staging_path.display(),
        mounted.source,
        request.volume
    ))
}
