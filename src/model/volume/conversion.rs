//! The conversion of a raw volume into one whose filesystem is mounted. Backup tools need it: they write the image of a filesystem to a
//! raw volume, and then give that volume a PersistentVolume with `volumeMode: Filesystem`.
//!
//! 1. When a node is to mount a raw volume that no node holds, the controller sets `spec.wantsFilesystem`.
//! 2. The agent reads the superblock, and answers in `status.probe`. It drops the answer if it admits a node to the raw device again.
//! 3. If the filesystem is the requested one, the controller changes `spec.volumeMode` and `spec.fsType`.
//! 4. The agent writes the format record, before it admits a node.
//! 5. After each admission, the agent looks whether the superblock shows a mount. Until it does, the controller changes the mode back
//!    for a node that asks for the raw device, so that a pod can repair or rewrite an image that cannot be mounted.
//!
//! None of these steps writes to the device.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{FsType, Volume, VolumeMode};

/// What the agent has found at the start of a raw volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct Probe {
    /// The generation of the spec that this answers.
    #[cfg_attr(test, schemars(range(min = 0)))]
    pub generation: i64,
    /// The filesystem. Absent if there is none that can be mounted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fs_type: Option<FsType>,
    /// The UUID of that filesystem.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uuid: Option<Uuid>,
    /// What the volume holds instead.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[cfg_attr(test, schemars(length(max = 1024)))]
    pub other_content: String,
    /// What the superblock says about the last mount. Absent once a node has mounted the volume for writing, which makes its conversion
    /// final.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(length(max = 20)))]
    pub mount_stamp: Option<String>,
    /// Whether a node may have mounted the volume since the agent has compared `mountStamp`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub may_be_mounted: bool,
}

impl Volume {
    /// Whether the volume has to be converted before it can be used in this mode. An imported zvol is never converted, because its
    /// VolumeImport says how it is used.
    pub fn needs_conversion_for(&self, mode: VolumeMode) -> bool {
        match mode {
            VolumeMode::Filesystem => {
                self.spec.volume_mode == VolumeMode::Block && !self.is_imported()
            }
            VolumeMode::Block => self.can_become_raw(),
        }
    }

    /// Whether the volume was converted, and no mount is known to have worked.
    pub fn can_become_raw(&self) -> bool {
        let probe = self.status.probe.as_ref();
        self.converted_filesystem().is_some()
            && probe.is_some_and(|probe| probe.mount_stamp.is_some())
    }

    /// The agent's answer to the present spec. An older one may be about another copy of the volume.
    pub fn current_probe(&self) -> Option<&Probe> {
        let probe = self.status.probe.as_deref();
        probe.filter(|probe| probe.generation == self.metadata.generation)
    }

    /// The UUID of the filesystem, if the volume was made as a raw device and has been converted.
    pub fn converted_filesystem(&self) -> Option<Uuid> {
        let (probe, fs_type) = (self.status.probe.as_ref()?, self.filesystem_on_zvol()?);
        probe.uuid.filter(|_| probe.fs_type == Some(fs_type))
    }
}
