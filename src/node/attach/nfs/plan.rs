//! Plans the stage and the publish of a filesystem volume.

use std::path::{Path, PathBuf};

use zvolt_kernel::mount::Access;

use crate::model::access::AccessMode;
use crate::model::mount_options::{self, NfsMount};
use crate::model::publish::SharedTarget;
use crate::node::error::not_a_directory_error;
use crate::node::observe::{MountedDevice, PathState};
use crate::node::{Error, PublishRequest, StageRequest};
use crate::ops;

/// What a stage finds on the staging path.
#[derive(Debug)]
pub(crate) enum Staging {
    /// The volume, mounted with this access. Its server answers.
    Working(Access),
    /// The volume, but the node was fenced after mounting it. This mount will never work again.
    Fenced {
        /// Where it is still published.
        used_at: Vec<PathBuf>,
    },
    /// Anything but the volume.
    Other(PathState),
}

/// The state from which a publish is planned.
#[derive(Debug)]
pub(crate) struct PublishState {
    pub(crate) staging: PathState,
    pub(crate) target: PathState,
    /// Whether the target path is mounted read-only or writable. `None` unless it is a bind mount of the staged mount.
    pub(crate) published: Option<Access>,
    /// The paths where the volume is already published. Only filled in if the access mode allows a single publish.
    pub(crate) used_at: Vec<PathBuf>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StageStep {
    /// Removes a mount that the server refuses.
    Unmount,
    /// Creates the staging directory and mounts the volume on it.
    Mount,
}

impl ops::Step for StageStep {
    fn name(&self) -> &'static str {
        match self {
            Self::Unmount => "mount.detach",
            Self::Mount => "mount.attach",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PublishStep {
    /// Removes the bind mount of an earlier stage.
    Unmount,
    /// Creates the directory to mount on.
    MakeDirectory,
    /// Bind-mounts the staged mount on the target path.
    Bind(Access),
}

impl ops::Step for PublishStep {
    fn name(&self) -> &'static str {
        match self {
            Self::Unmount => "mount.detach",
            Self::MakeDirectory => "directory.make",
            Self::Bind(_) => "mount.bind",
        }
    }
}

/// Refuses the publish context of another volume, and mount options that would lead to another server (rule 12).
pub(crate) fn check_request(request: &StageRequest<SharedTarget>) -> Result<(), Error> {
    if request.target.share.handle != request.volume {
        return Err(Error::invalid(format!(
            "publish_context \"nfsPath\" is of volume {}, not of {}",
            request.target.share.handle, request.volume
        )));
    }
    mount_options(request).map(drop)
}

/// The version, the TLS and the other options that the volume is to be mounted with.
pub(super) fn mount_options(request: &StageRequest<SharedTarget>) -> Result<NfsMount, Error> {
    mount_options::for_nfs(&request.target, &request.mount_flags).map_err(|faults| {
        let faults: Vec<String> = faults.iter().map(ToString::to_string).collect();
        Error::invalid(faults.join("; "))
    })
}

pub(crate) fn stage(
    request: &StageRequest<SharedTarget>,
    observed: &Staging,
) -> Result<Vec<StageStep>, Error> {
    let path = &request.staging_path;
    match observed {
        Staging::Working(access) => {
            check_access(path, *access, request.access).map(|()| Vec::new())
        }
        Staging::Fenced { used_at } => {
            check_unpublished(used_at).map(|()| vec![StageStep::Unmount, StageStep::Mount])
        }
        Staging::Other(state) => {
            check_free("staging path", path, state).map(|()| vec![StageStep::Mount])
        }
    }
}

pub(crate) fn publish(
    request: &PublishRequest<SharedTarget>,
    observed: &PublishState,
) -> Result<Vec<PublishStep>, Error> {
    let (stage, path) = (&request.stage, &request.target_path);
    if mount_of(&stage.volume, &observed.staging).is_none() {
        return Err(Error::failed_precondition(format!(
            "volume {} is not mounted on {}: NodeStageVolume comes first",
            stage.volume,
            stage.staging_path.display()
        )));
    }
    if let Some(access) = observed.published {
        return check_access(path, access, request.access).map(|()| Vec::new());
    }
    let mut plan = Vec::with_capacity(3);
    match mount_of(&stage.volume, &observed.target) {
        // The volume was staged again after it was published here, so replace the stale mount.
        Some(_) => plan.push(PublishStep::Unmount),
        None => check_free("target path", path, &observed.target)?,
    }
    if request.mode == AccessMode::SingleNodeSingleWriter {
        check_unpublished(&observed.used_at)?;
    }
    plan.extend([
        PublishStep::MakeDirectory,
        PublishStep::Bind(request.access),
    ]);
    Ok(plan)
}

/// The mount at a path, if it is this volume's.
pub(super) fn mount_of<'a>(volume: &str, state: &'a PathState) -> Option<&'a MountedDevice> {
    match state {
        PathState::Mount(mounted) if mounted.of_volume(volume).is_some() => Some(mounted),
        _ => None,
    }
}

/// Fails if the volume is still published to a pod.
pub(crate) fn check_unpublished(used_at: &[PathBuf]) -> Result<(), Error> {
    match used_at.first() {
        None => Ok(()),
        Some(first) => Err(Error::failed_precondition(format!(
            "the volume is still in use on {}: unpublish it there first",
            first.display()
        ))),
    }
}

/// Fails unless a volume can be mounted on the path.
fn check_free(what: &str, path: &Path, state: &PathState) -> Result<(), Error> {
    match state {
        PathState::Directory | PathState::Missing => Ok(()),
        PathState::OtherFile | PathState::EmptyFile => Err(not_a_directory_error(what, path)),
        PathState::Mount(_) | PathState::BoundDevice(_) => {
            Err(Error::failed_precondition(format!(
                "something else is mounted on {what} {}: unmount it first",
                path.display()
            )))
        }
    }
}

fn check_access(path: &Path, found: Access, wanted: Access) -> Result<(), Error> {
    if found == wanted {
        return Ok(());
    }
    Err(Error::already_exists(format!(
        "the volume is mounted on {} already, with the other access: unmount it first",
        path.display()
    )))
}
