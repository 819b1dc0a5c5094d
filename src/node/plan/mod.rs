//! Plans the steps of a call from the request and the observed state. Everything here is a pure function.

mod expand;
mod publish;
mod stage;
#[cfg(test)]
mod tests;

use std::path::Path;

use uuid::Uuid;
use zvolt_kernel::mount::Access;

use crate::model::names;
use crate::model::publish::Target;
use crate::model::subsystem::Subsystem;
use crate::ops::Step as Named;

use super::observe::{Attachment, MountedDevice, Source};
use super::{Error, ErrorKind};

pub(super) use expand::expand;
pub(super) use publish::{must_restage, publish, unpublish};
pub(super) use stage::{stage, unstage};

/// A step of a node plan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    /// Waits until an existing controller is live again. Connects anew if the controller is removed instead.
    AwaitController,
    /// Checks that a live controller still answers. Connects to the publish context's portal if none does.
    AskController,
    /// Connects to the subsystem, by one write to `/dev/nvme-fabrics`.
    Connect,
    /// Waits for the namespace with the volume's UUID.
    AwaitNamespace,
    /// Waits for the device of a zvol on this machine.
    AwaitZvol,
    /// Checks that the device is the right one (rule 3).
    Verify,
    /// Limits the size of I/O requests to what the target accepts.
    LimitRequestSize,
    /// Makes the kernel refuse or accept writes to a zvol on this machine.
    SetAccess(Access),
    /// Creates the directory to mount on.
    MakeDirectory,
    /// Creates the file on which a device node is bind-mounted.
    MakeFile,
    /// Mounts the filesystem.
    Mount,
    /// Bind-mounts the staged filesystem on the target path.
    Bind(Access),
    /// Bind-mounts the device node on the target path.
    BindNode(Access),
    /// Waits until the device has the requested size.
    AwaitSize,
    /// Checks that growing the filesystem of an import would overwrite nothing.
    CheckRoom,
    /// Grows the filesystem to the size of its device.
    Grow,
    /// Unmounts within the deadline.
    Unmount,
    /// Checks that nothing else uses the volume's device.
    CheckUnused(String),
    /// Writes the dirty pages of the volume's device.
    Flush(String),
    /// Writes the dirty pages of the volume's zvol on this machine, and drops its clean ones.
    FlushZvol,
    /// Deletes these controllers and checks that they are gone.
    Disconnect(Vec<String>),
    /// Removes the empty directory that was the mount point.
    RemoveDirectory,
    /// Removes the empty file that was the mount point.
    RemoveFile,
}

impl Named for Step {
    fn name(&self) -> &'static str {
        match self {
            Self::AwaitController => "controller.await",
            Self::AskController => "controller.ask",
            Self::Connect => "fabrics.connect",
            Self::AwaitNamespace => "namespace.await",
            Self::AwaitZvol => "zvol.await",
            Self::Verify => "device.verify",
            Self::LimitRequestSize => "queue.bound",
            Self::SetAccess(_) => "zvol.access",
            Self::MakeDirectory => "directory.make",
            Self::MakeFile => "file.make",
            Self::Mount => "mount.attach",
            Self::Bind(_) | Self::BindNode(_) => "mount.bind",
            Self::AwaitSize => "size.await",
            Self::CheckRoom => "filesystem.check-room",
            Self::Grow => "filesystem.grow",
            Self::Unmount => "mount.detach",
            Self::CheckUnused(_) => "device.released",
            Self::Flush(_) => "device.flush",
            Self::FlushZvol => "zvol.flush",
            Self::Disconnect(_) => "fabrics.disconnect",
            Self::RemoveDirectory => "directory.remove",
            Self::RemoveFile => "file.remove",
        }
    }
}

/// Refuses a publish context that belongs to another volume.
fn check_context(volume: &str, target: &Target) -> Result<(), Error> {
    let refuse = |key: &str, value: &str, what: &str| {
        Err(Error::new(
            ErrorKind::InvalidArgument,
            format!(
                "publish_context {key:?} is {value}, which is not the {what} of volume {volume}"
            ),
        ))
    };
    // The NQN of a pooled subsystem names no volume, so there the tag in the NGUID is compared.
    let subsystem = Subsystem::parse(&target.nqn);
    if subsystem.is_none_or(|s| s.handle().is_some_and(|handle| handle != volume)) {
        return refuse("nqn", &target.nqn, "subsystem");
    }
    if is_pooled(target) && names::nguid_tag(&target.nguid) != names::tag(volume) {
        let nguid = Uuid::from_bytes(target.nguid).simple().to_string();
        return refuse("nguid", &nguid, "namespace");
    }
    if names::handle_of_any_zvol(&target.dataset).as_deref() != Some(volume) {
        return refuse("dataset", &target.dataset, "zvol");
    }
    Ok(())
}

/// Whether the volume shares its subsystem with others. Its controller then serves them too, and must stay.
pub(super) fn is_pooled(target: &Target) -> bool {
    Subsystem::parse(&target.nqn).is_some_and(|s| s.has_many_volumes())
}

/// What becomes of an ext4 with errors once its pods are stopped, for a message.
pub(super) fn how_it_is_repaired(volume: &str) -> &'static str {
    match names::is_import_handle(volume) {
        true => "run e2fsck on its zvol on the storage host once no node has the volume any more",
        false => "it is repaired once no node has the volume any more",
    }
}

/// Whether the mount is the volume's, or has lost its device. In that case nothing says which volume it was, but it lies on
/// a path of this volume.
fn is_ours_or_gone(mounted: &MountedDevice, volume: &str) -> bool {
    match &mounted.source {
        Source::Volume(found) => found.owner.is_volume(volume),
        Source::Gone => true,
        Source::Foreign => false,
    }
}

fn describe(source: &Source) -> String {
    match source {
        Source::Volume(found) => match &found.attachment {
            Attachment::Nvme { namespace, .. } => match namespace.uuid {
                Some(uuid) => format!("{}, NVMe namespace {uuid}", found.owner),
                None => found.owner.to_string(),
            },
            Attachment::Zvol { dataset } => format!("{}, zvol {dataset}", found.owner),
            Attachment::Share => format!("{}, over NFS", found.owner),
        },
        Source::Gone => "a device that is gone".into(),
        Source::Foreign => "something that is not a volume of this driver".into(),
    }
}

/// Lists the first few paths for a message.
fn list_paths(paths: &[std::path::PathBuf]) -> String {
    let shown: Vec<_> = paths
        .iter()
        .take(3)
        .map(|p| p.display().to_string())
        .collect();
    match paths.len() - shown.len() {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

pub(super) fn not_a_directory_error(what: &str, path: &Path) -> Error {
    Error::new(
        ErrorKind::InvalidArgument,
        format!("{what} {} is not a directory", path.display()),
    )
}

fn failed_precondition(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::FailedPrecondition, message)
}
