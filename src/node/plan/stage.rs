//! Stage and unstage.

use zvolt_kernel::mount::Access;

use crate::model::names;
use crate::model::publish::Content;

use super::super::observe::{
    AttachedVolume, DeviceKind, MountedDevice, PathState, Source, StageState, UnstageState,
};
use super::super::{Error, ErrorKind, StageRequest};
use super::{
    Step, check_context, describe, failed_precondition, is_ours_or_gone, is_pooled, list_paths,
    not_a_directory_error,
};

pub(in super::super) fn stage(
    request: &StageRequest,
    observed: &StageState,
) -> Result<Vec<Step>, Error> {
    check_context(&request.volume, &request.target)?;
    let is_raw = request.target.content == Content::Raw;
    let mut plan = Vec::with_capacity(8);
    let mut is_gone = false;
    match &observed.staging {
        PathState::Mount(mounted) if !is_raw => match &mounted.source {
            Source::Volume(found)
                if found.matches(&request.volume, &request.target, observed.device_kind) =>
            {
                return plan_repeated_stage(request, observed, found);
            }
            _ if mounted.is_stale(&request.volume, &request.target, observed.device_kind) => {
                check_stale_mount_is_unused(request, observed)?;
                is_gone = mounted.source == Source::Gone;
                if !is_gone {
                    plan.push(Step::Unmount);
                }
            }
            _ => return Err(foreign_mount_error(request, mounted)),
        },
        PathState::Mount(mounted) | PathState::BoundDevice(mounted) => {
            return Err(foreign_mount_error(request, mounted));
        }
        PathState::OtherFile | PathState::EmptyFile => {
            return Err(not_a_directory_error("staging path", &request.staging_path));
        }
        PathState::Directory | PathState::Missing => {}
    }
    match observed.device_kind {
        DeviceKind::Nvme => add_nvme_steps(request, observed, &mut plan),
        DeviceKind::Zvol => add_zvol_steps(request, observed, &mut plan),
    }
    if is_raw {
        return Ok(plan); // Nothing is mounted on the staging path: publish binds the device node itself.
    }
    if observed.staging == PathState::Missing {
        plan.push(Step::MakeDirectory);
    }
    // A mount without a device stays until the volume is attached again. If that fails, the mount shows the next publish that
    // the volume must be staged, which kubelet would not do.
    if is_gone {
        plan.push(Step::Unmount);
    }
    plan.push(Step::Mount);
    if may_grow(request) {
        plan.push(Step::Grow);
    }
    Ok(plan)
}

/// Whether the stage grows a filesystem that is smaller than its device. That of an import may be so on purpose, and only
/// NodeExpandVolume grows it.
fn may_grow(request: &StageRequest) -> bool {
    let is_import = names::handle_of_zvol(&request.target.dataset).is_none();
    request.access == Access::ReadWrite && !is_import
}

fn add_nvme_steps(request: &StageRequest, observed: &StageState, plan: &mut Vec<Step>) {
    let controllers = &observed.controllers;
    let is_live = controllers.iter().any(|c| c.state == "live");
    let target = &request.target;
    let is_portal = |portal| target.portal == portal || target.other_portals.contains(&portal);
    let has_portal = controllers
        .iter()
        .any(|c| c.portal().is_some_and(is_portal));
    // Without a controller at the portal, the storage host may have got another address. A connection to that one revives all
    // volumes of the subsystem.
    plan.extend(match (is_live, has_portal) {
        (true, true) => None,
        (true, false) => Some(Step::AskController),
        (false, true) => Some(Step::AwaitController),
        (false, false) => Some(Step::Connect),
    });
    plan.extend([Step::AwaitNamespace, Step::Verify, Step::LimitRequestSize]);
}

/// Plans to use the zvol itself. A connection from the time when the pool was on another host is deleted first: with two
/// devices the volume would have two page caches, which could differ.
fn add_zvol_steps(request: &StageRequest, observed: &StageState, plan: &mut Vec<Step>) {
    if !observed.controllers.is_empty() && !is_pooled(&request.target) {
        let names = observed.controllers.iter().map(|c| c.name.clone());
        plan.push(Step::CheckUnused(request.volume.clone()));
        plan.push(Step::Disconnect(names.collect()));
    }
    plan.extend([
        Step::AwaitZvol,
        Step::Verify,
        Step::SetAccess(request.access),
    ]);
}

/// Plans a repeated stage. The call before may have been interrupted between the mount and the growth of the filesystem.
fn plan_repeated_stage(
    request: &StageRequest,
    observed: &StageState,
    found: &AttachedVolume,
) -> Result<Vec<Step>, Error> {
    if observed.staging_access != request.access {
        let why = match request.access {
            Access::ReadWrite => {
                "it allows no writes; when it did before, the kernel has taken them away after an error (dmesg)"
            }
            Access::ReadOnly => "it allows writes",
        };
        return Err(Error::new(
            ErrorKind::AlreadyExists,
            format!(
                "volume {} is mounted on {} already, but {why}: unstage it first",
                request.volume,
                request.staging_path.display()
            ),
        ));
    }
    // With a device that does not answer, growing the filesystem would only block this call.
    let grows = may_grow(request) && found.is_live();
    Ok(if grows { vec![Step::Grow] } else { Vec::new() })
}

/// A mount whose device is gone never works again, even after the volume is connected anew. It may be replaced only if no
/// pod uses it, because a pod would go on with the dead mount.
fn check_stale_mount_is_unused(request: &StageRequest, observed: &StageState) -> Result<(), Error> {
    if observed.used_at.is_empty() {
        return Ok(());
    }
    Err(failed_precondition(format!(
        "the device that volume {} had on this node is gone, and its dead filesystem is still published on {}: stop the pods that use it, so that NodeUnpublishVolume is called, then stage it again",
        request.volume,
        list_paths(&observed.used_at)
    )))
}

fn foreign_mount_error(request: &StageRequest, mounted: &MountedDevice) -> Error {
    failed_precondition(format!(
        "{} is a mount of {}, not of volume {} as publish_context describes it: unstage that first",
        request.staging_path.display(),
        describe(&mounted.source),
        request.volume
    ))
}

pub(in super::super) fn unstage(volume: &str, observed: &UnstageState) -> Result<Vec<Step>, Error> {
    let mut plan = Vec::with_capacity(4);
    let is_mounted = match &observed.staging {
        PathState::Mount(mounted) if is_ours_or_gone(mounted, volume) => true,
        PathState::Mount(mounted) | PathState::BoundDevice(mounted) => {
            return Err(failed_precondition(format!(
                "the staging path is a mount of {}, not of volume {volume}: it is left alone",
                describe(&mounted.source)
            )));
        }
        _ => false,
    };
    if !is_mounted && observed.is_share_busy {
        return Err(Error::new(
            ErrorKind::Unavailable,
            format!(
                "volume {volume} was detached, but still waits for its NFS server with data to write: bring the storage host \
                 back and call again"
            ),
        ));
    }
    if !is_mounted && !observed.busy_devices.is_empty() {
        return Err(Error::new(
            ErrorKind::Unavailable,
            format!(
                "/dev/{} is still in use, though nothing is mounted on the staging path: a filesystem that was \
                 detached waits for its target, or somebody holds the device (see /sys/block/{}/holders); \
                 deleting the controller now would lose what is not written yet",
                observed.busy_devices.join(", /dev/"),
                observed.busy_devices[0],
            ),
        ));
    }
    // This comes before the unmount, because the zvol's device may not be found by the handle afterwards.
    if let Some((_, Access::ReadOnly)) = observed.zvol {
        plan.push(Step::SetAccess(Access::ReadWrite));
    }
    if is_mounted {
        plan.push(Step::Unmount);
    }
    // The target keeps the zvol open, so the close by the last local user does not write its dirty pages. If they were
    // written later, they would overwrite what another node has written in the meantime.
    if observed.zvol.is_some() {
        plan.push(Step::FlushZvol);
    }
    if observed.is_pooled || !observed.controllers.is_empty() {
        plan.push(Step::CheckUnused(volume.to_owned()));
        if !is_mounted {
            plan.push(Step::Flush(volume.to_owned()));
        }
    }
    // The controller of a pooled volume stays: the target removes only this volume's namespace from it.
    if !observed.controllers.is_empty() {
        let names = observed.controllers.iter().map(|c| c.name.clone());
        plan.push(Step::Disconnect(names.collect()));
    }
    Ok(plan)
}
