//! Observes the kernel's state, which is the first thing that every node call does. Each call picks what its plan needs.

mod find;
mod identify;
mod mounts;
mod state;

use std::path::Path;

use super::devices::Devices;

pub(super) use find::{VolumeAtPath, server_and_share};

pub(super) use identify::mount_access;
pub(super) use mounts::filesystem_root_mounts;
pub(crate) use state::{
    AttachedVolume, Attachment, DeviceKind, MountedDevice, PathState, Source, any_live,
};

/// Reads sysfs, the mount table and the index of devices.
pub(super) struct Observer<'a> {
    pub(super) sys: &'a Path,
    pub(super) dev: &'a Path,
    pub(super) proc: &'a Path,
    pub(super) devices: &'a Devices,
}
