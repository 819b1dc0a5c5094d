//! Plans unpublish and unstage.

use std::path::PathBuf;

use zvolt_kernel::block::DevId;
use zvolt_kernel::mount::Access;
use zvolt_kernel::nvme;

use crate::node::Error;
use crate::node::attach::nfs::plan::check_unpublished;
use crate::node::devices::layer::Layer;
use crate::node::observe::{Attachment, MountedDevice, PathState, Source, any_live};
use crate::ops;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum UnpublishStep {
    /// Unmounts within the deadline.
    Unmount,
    /// Removes the empty directory that was the mount point.
    RemoveDirectory,
    /// Removes the empty file that was the mount point.
    RemoveFile,
}

impl ops::Step for UnpublishStep {
    fn name(&self) -> &'static str {
        match self {
            Self::Unmount => "mount.detach",
            Self::RemoveDirectory => "directory.remove",
            Self::RemoveFile => "file.remove",
        }
    }
}

pub(crate) fn unpublish(volume: &str, target: &PathState) -> Result<Vec<UnpublishStep>, Error> {
    use UnpublishStep::{RemoveDirectory, RemoveFile, Unmount};
    match target {
        PathState::Missing => Ok(Vec::new()),
        PathState::Directory => Ok(vec![RemoveDirectory]),
        PathState::EmptyFile => Ok(vec![RemoveFile]),
        PathState::OtherFile => Err(Error::failed_precondition(
            "the target path is neither a directory nor an empty file: it is left alone",
        )),
        PathState::Mount(mounted) if is_ours_or_gone(mounted, volume) => {
            Ok(vec![Unmount, RemoveDirectory])
        }
        PathState::BoundDevice(mounted) if is_ours_or_gone(mounted, volume) => {
            Ok(vec![Unmount, RemoveFile])
        }
        PathState::Mount(mounted) | PathState::BoundDevice(mounted) => {
            Err(Error::failed_precondition(format!(
                "the target path is a mount of {}, not of volume {volume}: it is left alone",
                mounted.source
            )))
        }
    }
}

/// The state from which an unstage is planned.
#[derive(Debug)]
pub(crate) struct UnstageState {
    pub(crate) staging: PathState,
    /// Whether the staged mount allows writes; meaningless where nothing is mounted.
    pub(crate) staging_access: Access,
    /// The controllers that serve only this volume.
    pub(crate) controllers: Vec<nvme::Controller>,
    /// Whether the volume is attached through a shared controller, which stays connected.
    pub(crate) is_pooled: bool,
    /// The controllers that a raw volume shares with other volumes. For a mounted volume, they are in `staging`.
    pub(crate) pooled_controllers: Vec<nvme::Controller>,
    /// The volume's namespaces that are still open exclusively, although nothing is mounted on the staging path.
    pub(crate) busy_devices: Vec<String>,
    /// Whether the volume still has data to write to its NFS server, although nothing is mounted on the staging path.
    pub(crate) is_nfs_busy: bool,
    /// Where a staged filesystem volume is still published. For a block volume, the step `CheckUnused` finds that out.
    pub(crate) nfs_published_at: Vec<PathBuf>,
    /// The volume's zvol if its pool is on this machine, and whether it accepts writes.
    pub(crate) zvol: Option<(DevId, Access)>,
    /// The layers of a raw volume.
    pub(crate) layers: Vec<Layer>,
}

impl UnstageState {
    /// The controllers through which the volume is reached, including those that it shares with others.
    pub(crate) fn all_controllers(&self) -> &[nvme::Controller] {
        match self.staging.mounted_volume().map(|found| &found.attachment) {
            Some(Attachment::Nvme { controllers, .. }) => controllers,
            _ if self.controllers.is_empty() => &self.pooled_controllers,
            _ => &self.controllers,
        }
    }

    /// Whether the volume has controllers, but none of them is live.
    pub(crate) fn has_no_live_controller(&self) -> bool {
        let controllers = self.all_controllers();
        !controllers.is_empty() && !any_live(controllers)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum UnstageStep {
    /// Makes the kernel accept writes to this local zvol again.
    AllowWrites(DevId),
    /// Unmounts within the deadline.
    Unmount,
    /// Drops the copies of the staging mount in other mount namespaces.
    DropCopies,
    /// Writes the dirty pages of this local zvol, and drops its clean ones.
    FlushZvol(DevId),
    /// Checks that nothing else uses the volume's namespaces.
    CheckUnused,
    /// Writes the dirty pages of the volume's namespaces.
    Flush,
    /// Removes the layer of a raw volume.
    RemoveLayer(Layer),
    /// Deletes the controllers of the volume's own subsystems, and checks that they are gone.
    Disconnect,
}

impl ops::Step for UnstageStep {
    fn name(&self) -> &'static str {
        match self {
            Self::AllowWrites(_) => "zvol.access",
            Self::Unmount => "mount.detach",
            Self::DropCopies => "mount.drop-copies",
            Self::FlushZvol(_) => "zvol.flush",
            Self::CheckUnused => "device.released",
            Self::Flush => "device.flush",
            Self::RemoveLayer(_) => "layer.remove",
            Self::Disconnect => "fabrics.disconnect",
        }
    }
}

pub(crate) fn unstage(volume: &str, observed: &UnstageState) -> Result<Vec<UnstageStep>, Error> {
    check_unpublished(&observed.nfs_published_at)?;
    let mut plan = Vec::with_capacity(4);
    let is_mounted = match &observed.staging {
        PathState::Mount(mounted) if is_ours_or_gone(mounted, volume) => true,
        PathState::Mount(mounted) | PathState::BoundDevice(mounted) => {
            return Err(Error::failed_precondition(format!(
                "the staging path is a mount of {}, not of volume {volume}: it is left alone",
                mounted.source
            )));
        }
        _ => false,
    };
    if !is_mounted && observed.is_nfs_busy {
        return Err(Error::unavailable(format!(
            "volume {volume} was detached, but still waits for its NFS server with data to write: bring the storage host \
             back and call again"
        )));
    }
    if !is_mounted && !observed.busy_devices.is_empty() {
        return Err(Error::unavailable(format!(
            "/dev/{} is still in use, though nothing is mounted on the staging path: a filesystem that was \
             detached waits for its target, or somebody holds the device (see /sys/block/{}/holders); \
             deleting the controller now would lose what is not written yet",
            observed.busy_devices.join(", /dev/"),
            observed.busy_devices[0],
        )));
    }
    if is_mounted {
        plan.extend([UnstageStep::Unmount, UnstageStep::DropCopies]);
    }
    // This comes after the unmount, in which even a read-only XFS would write to its log (rule 5).
    if let Some((zvol, Access::ReadOnly)) = observed.zvol {
        plan.push(UnstageStep::AllowWrites(zvol));
    }
    // Flush explicitly: the NVMe target keeps the zvol open, so the last local close does not write back its dirty pages. If they were
    // written later, they would overwrite what another node has written in the meantime.
    if let Some((zvol, _)) = observed.zvol {
        plan.push(UnstageStep::FlushZvol(zvol));
    }
    if observed.is_pooled || !observed.controllers.is_empty() {
        plan.push(UnstageStep::CheckUnused);
        if !is_mounted {
            plan.push(UnstageStep::Flush);
        }
    }
    plan.extend(
        observed
            .layers
            .iter()
            .cloned()
            .map(UnstageStep::RemoveLayer),
    );
    // The controller of a pooled volume stays: the target removes only this volume's namespace from it.
    if !observed.controllers.is_empty() {
        plan.push(UnstageStep::Disconnect);
    }
    Ok(plan)
}

/// Whether the mount belongs to the volume, or has lost its device. Without a device we cannot identify the volume, so we assume that the
/// mount is ours, because it is on this volume's path.
fn is_ours_or_gone(mounted: &MountedDevice, volume: &str) -> bool {
    mounted.source == Source::Gone || mounted.of_volume(volume).is_some()
}
