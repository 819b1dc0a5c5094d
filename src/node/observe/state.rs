//! What was observed at a path. This is plain data, from which plans are made.

use std::fmt;

use zvolt_kernel::block::DevId;
use zvolt_kernel::nvme;

use crate::node::devices::Owner;

/// What is at a staging or target path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PathState {
    /// The path does not exist.
    Missing,
    /// A directory with nothing mounted on it.
    Directory,
    /// An empty regular file with nothing mounted on it.
    EmptyFile,
    /// Anything else with nothing mounted on it.
    OtherFile,
    /// A mounted filesystem.
    Mount(MountedDevice),
    /// A bind-mounted device node.
    BoundDevice(MountedDevice),
}

impl PathState {
    /// The device whose filesystem or device node is mounted here.
    pub(crate) fn device(&self) -> Option<&MountedDevice> {
        match self {
            Self::Mount(mounted) | Self::BoundDevice(mounted) => Some(mounted),
            _ => None,
        }
    }

    /// The volume whose filesystem is mounted here.
    pub(crate) fn mounted_volume(&self) -> Option<&AttachedVolume> {
        match self {
            Self::Mount(mounted) => mounted.source.volume(),
            _ => None,
        }
    }

    /// Whether a mount is here that has outlived its device.
    pub(crate) fn is_gone(&self) -> bool {
        self.device()
            .is_some_and(|mounted| mounted.source == Source::Gone)
    }
}

/// The block device whose filesystem or device node is mounted at a path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MountedDevice {
    /// Device number. For a raw volume with a layer, it is that of the layer.
    pub(crate) dev: DevId,
    /// What the device is.
    pub(crate) source: Source,
}

impl MountedDevice {
    /// The attached volume, if this device belongs to the volume with this handle.
    pub(crate) fn of_volume(&self, handle: &str) -> Option<&AttachedVolume> {
        self.source
            .volume()
            .filter(|found| found.owner.is_volume(handle))
    }
}

/// What a block device is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Source {
    /// A volume of this driver.
    Volume(AttachedVolume),
    /// A block device that is gone, or has no controller left. The mount has outlived it.
    Gone,
    /// Anything else.
    Foreign,
}

impl Source {
    pub(crate) fn volume(&self) -> Option<&AttachedVolume> {
        match self {
            Self::Volume(found) => Some(found),
            Self::Gone | Self::Foreign => None,
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Volume(AttachedVolume {
                owner, attachment, ..
            }) => match attachment {
                Attachment::Nvme { namespace, .. } => match namespace.uuid {
                    Some(uuid) => write!(f, "{owner}, NVMe namespace {uuid}"),
                    None => write!(f, "{owner}"),
                },
                Attachment::Zvol { dataset } => write!(f, "{owner}, zvol {dataset}"),
                Attachment::Share => write!(f, "{owner}, over NFS"),
            },
            Self::Gone => f.write_str("a device that is gone"),
            Self::Foreign => f.write_str("something that is not a volume of this driver"),
        }
    }
}

/// A volume that is attached to this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AttachedVolume {
    /// The volume that the device belongs to.
    pub(crate) owner: Owner,
    /// Kernel name of the NVMe disk or the zvol, and never that of a layer.
    pub(crate) block: String,
    /// How the volume is attached.
    pub(crate) attachment: Attachment,
}

/// How a volume is attached, with what was observed of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Attachment {
    /// As an NVMe namespace.
    Nvme {
        /// The namespace.
        namespace: nvme::Namespace,
        /// Our controllers of the subsystem.
        controllers: Vec<nvme::Controller>,
    },
    /// Directly as a zvol, because its pool is on this machine.
    Zvol {
        /// The dataset of the zvol.
        dataset: String,
    },
    /// Over NFS, without a device.
    Share,
}

impl AttachedVolume {
    /// Our controllers for the volume. Only an NVMe namespace has any.
    pub(crate) fn controllers(&self) -> &[nvme::Controller] {
        match &self.attachment {
            Attachment::Nvme { controllers, .. } => controllers,
            Attachment::Zvol { .. } | Attachment::Share => &[],
        }
    }

    /// Whether its controllers serve other volumes too, and therefore stay when it is detached.
    pub(crate) fn is_pooled(&self) -> bool {
        matches!(self.owner, Owner::Tag(_))
    }

    /// Whether the volume is reachable. For NVMe, a controller must be live. Always true for a local zvol, and also for NFS, where we could
    /// only find out by asking the server.
    pub(crate) fn is_live(&self) -> bool {
        match &self.attachment {
            Attachment::Nvme { controllers, .. } => any_live(controllers),
            Attachment::Zvol { .. } | Attachment::Share => true,
        }
    }
}

/// Whether one of these controllers reaches its target.
pub(crate) fn any_live(controllers: &[nvme::Controller]) -> bool {
    controllers.iter().any(|c| c.state == "live")
}

/// Which kind of block device a volume has on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeviceKind {
    /// A namespace that is connected by NVMe/TCP.
    Nvme,
    /// The zvol itself, because its pool is on this node.
    Zvol,
}
