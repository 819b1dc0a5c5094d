//! Publish and unpublish.

use zvolt_kernel::block::DevId;
use zvolt_kernel::mount::Access;

use crate::model::access::AccessMode;
use crate::model::publish::Content;

use super::super::observe::{MountedDevice, PathState, PublishState, Source};
use super::super::{Error, ErrorKind, PublishRequest};
use super::{
    Step, check_context, describe, failed_precondition, is_ours_or_gone, list_paths,
    not_a_directory_error,
};

pub(in super::super) fn publish(
    request: &PublishRequest,
    observed: &PublishState,
) -> Result<Vec<Step>, Error> {
    check_context(&request.stage.volume, &request.stage.target)?;
    match request.stage.target.content {
        Content::Filesystem { .. } => publish_mount(request, observed),
        Content::Raw => publish_device(request, observed),
    }
}

/// Whether publish must stage the volume again itself, because the staged mount is unusable and no pod uses it. kubelet
/// would not do it: it counts the volume as staged.
pub(in super::super) fn must_restage(request: &PublishRequest, observed: &PublishState) -> bool {
    observed.is_staging_unusable
        && observed.used_at.is_empty()
        && check_context(&request.stage.volume, &request.stage.target).is_ok()
}

fn publish_mount(request: &PublishRequest, observed: &PublishState) -> Result<Vec<Step>, Error> {
    let staged = check_staged_mount(request, observed)?;
    let mut plan = Vec::with_capacity(2);
    match &observed.target {
        PathState::Mount(mounted) if mounted.dev == staged.dev => {
            return plan_repeated_publish(request, observed);
        }
        // The volume has been staged anew since it was published here, so the stale mount is replaced.
        PathState::Mount(mounted)
            if mounted.is_stale(
                &request.stage.volume,
                &request.stage.target,
                observed.device_kind,
            ) =>
        {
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
    if observed.errors > 0 {
        return Err(failed_precondition(format!(
            "the ext4 of volume {} has met {} errors, so it is not published to another pod: stop the pods that use it, and \
             {} (dmesg | grep EXT4-fs)",
            request.stage.volume,
            observed.errors,
            super::how_it_is_repaired(&request.stage.volume)
        )));
    }
    plan.push(Step::Bind(request.access));
    Ok(plan)
}

fn check_staged_mount<'a>(
    request: &PublishRequest,
    observed: &'a PublishState,
) -> Result<&'a MountedDevice, Error> {
    let PathState::Mount(staged) = &observed.staging else {
        return Err(failed_precondition(format!(
            "volume {} is not mounted on {}: NodeStageVolume comes first",
            request.stage.volume,
            request.stage.staging_path.display()
        )));
    };
    match &staged.source {
        Source::Volume(found)
            if found.matches(
                &request.stage.volume,
                &request.stage.target,
                observed.device_kind,
            ) => {}
        other => {
            return Err(failed_precondition(format!(
                "{} is a mount of {}, not of volume {} as publish_context describes it: unstage it, then stage it again",
                request.stage.staging_path.display(),
                describe(other),
                request.stage.volume
            )));
        }
    }
    if observed.staging_access == Access::ReadOnly && request.access == Access::ReadWrite {
        return Err(failed_precondition(format!(
            "the filesystem of volume {} on {} allows no writes, which this call asks for: it was staged read-only, or \
             the kernel has made it so after an error (dmesg); unpublish and unstage it, then stage it again",
            request.stage.volume,
            request.stage.staging_path.display()
        )));
    }
    Ok(staged)
}

/// Plans the bind mount of a device node on a file. The staging path keeps no trace of the device that was verified, so it
/// is verified again.
fn publish_device(request: &PublishRequest, observed: &PublishState) -> Result<Vec<Step>, Error> {
    if let PathState::Mount(mounted) | PathState::BoundDevice(mounted) = &observed.staging {
        return Err(failed_precondition(format!(
            "{} is a mount of {}: a raw device is staged without one",
            request.stage.staging_path.display(),
            describe(&mounted.source)
        )));
    }
    let Some(device) = observed.device else {
        return Err(failed_precondition(format!(
            "volume {} is not attached to this node: NodeStageVolume comes first",
            request.stage.volume
        )));
    };
    let mut plan = vec![Step::Verify];
    match &observed.target {
        PathState::BoundDevice(mounted) if is_published(request, observed, mounted, device) => {
            return plan_repeated_publish(request, observed);
        }
        PathState::BoundDevice(mounted)
            if mounted.is_stale(
                &request.stage.volume,
                &request.stage.target,
                observed.device_kind,
            ) =>
        {
            plan.push(Step::Unmount);
        }
        PathState::BoundDevice(mounted) | PathState::Mount(mounted) => {
            return Err(target_in_use_error(request, mounted));
        }
        PathState::Directory | PathState::OtherFile => {
            return Err(Error::new(
                ErrorKind::InvalidArgument,
                format!(
                    "target path {} exists and is not an empty file: a device node can only be bind-mounted on one",
                    request.target_path.display()
                ),
            ));
        }
        PathState::Missing => plan.push(Step::MakeFile),
        PathState::EmptyFile => {}
    }
    check_single_writer(request, observed)?;
    plan.push(Step::BindNode(request.access));
    Ok(plan)
}

fn is_published(
    request: &PublishRequest,
    observed: &PublishState,
    mounted: &MountedDevice,
    device: DevId,
) -> bool {
    let request = &request.stage;
    mounted.dev == device
        && matches!(&mounted.source, Source::Volume(found) if found.matches(&request.volume, &request.target, observed.device_kind))
}

fn plan_repeated_publish(
    request: &PublishRequest,
    observed: &PublishState,
) -> Result<Vec<Step>, Error> {
    if observed.target_access == request.access {
        return Ok(Vec::new());
    }
    Err(Error::new(
        ErrorKind::AlreadyExists,
        format!(
            "{} is published with readonly={} already: unpublish it first",
            request.target_path.display(),
            observed.target_access == Access::ReadOnly
        ),
    ))
}

/// SINGLE_NODE_SINGLE_WRITER allows one publish on one node.
fn check_single_writer(request: &PublishRequest, observed: &PublishState) -> Result<(), Error> {
    if request.mode != AccessMode::SingleNodeSingleWriter || observed.used_at.is_empty() {
        return Ok(());
    }
    Err(failed_precondition(format!(
        "volume {} is published on {} already, and its access mode {} allows one place: unpublish that first",
        request.stage.volume,
        list_paths(&observed.used_at),
        request.mode.as_str()
    )))
}

fn target_in_use_error(request: &PublishRequest, mounted: &MountedDevice) -> Error {
    failed_precondition(format!(
        "{} is a mount of {} already: unmount it first",
        request.target_path.display(),
        describe(&mounted.source)
    ))
}

pub(in super::super) fn unpublish(volume: &str, target: &PathState) -> Result<Vec<Step>, Error> {
    match target {
        PathState::Missing => Ok(Vec::new()),
        PathState::Directory => Ok(vec![Step::RemoveDirectory]),
        PathState::EmptyFile => Ok(vec![Step::RemoveFile]),
        PathState::OtherFile => Err(failed_precondition(
            "the target path is neither a directory nor an empty file: it is left alone",
        )),
        PathState::Mount(mounted) if is_ours_or_gone(mounted, volume) => {
            Ok(vec![Step::Unmount, Step::RemoveDirectory])
        }
        PathState::BoundDevice(mounted) if is_ours_or_gone(mounted, volume) => {
            Ok(vec![Step::Unmount, Step::RemoveFile])
        }
        PathState::Mount(mounted) | PathState::BoundDevice(mounted) => {
            Err(failed_precondition(format!(
                "the target path is a mount of {}, not of volume {volume}: it is left alone",
                describe(&mounted.source)
            )))
        }
    }
}
