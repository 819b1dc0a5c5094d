//! Completes a stage or a publish with its publish context, and decides its access.

use std::collections::HashMap;
use std::path::PathBuf;

use zvolt_kernel::mount::Access;

use crate::model::access::ReadOnly;
use crate::model::authentication::NodeSecret;
use crate::model::capability::Capability;
use crate::model::error::Error;
use crate::model::publish::{Content, Published, Target};
use crate::model::volume::{VolumeMode, VolumeType};
use crate::node::{PublishRequest, StageRequest};

/// A checked NodeStageVolume without its publish context, which direct attach provides only once the node is admitted.
pub struct StageCall {
    pub volume: String,
    pub staging_path: PathBuf,
    pub capability: Capability,
}

impl StageCall {
    /// Checks the publish context, and completes the request with it.
    pub fn with_context(
        self,
        context: &HashMap<String, String>,
        secrets: &HashMap<String, String>,
    ) -> Result<StageRequest<Published>, Error> {
        let target = Published::from_context(context)?;
        match &target {
            Published::Device(device) => check_volume_mode(&self.capability, device)?,
            Published::Share(_) => self.capability.check_type(VolumeType::Filesystem)?,
        }
        let secret = target
            .secret_name()
            .and_then(|name| secrets.get_key_value(name));
        let secret = secret.map(|(name, content)| NodeSecret::new(name, content.as_bytes()));
        // Rule 5: if anything in the request says read-only, the access is read-only.
        let mut mount_flags = self.capability.mount_flags;
        let by_flag = mount_flags.iter().any(|flag| flag == "ro");
        let by_caller = ReadOnly::of(self.capability.mode, by_flag);
        mount_flags.retain(|flag| flag != "ro" && flag != "rw");
        Ok(StageRequest {
            volume: self.volume,
            staging_path: self.staging_path,
            access: match by_caller.is_set() || target.read_only().is_set() {
                true => Access::ReadOnly,
                false => Access::ReadWrite,
            },
            mount_flags,
            secret: secret.transpose().map_err(Error::invalid)?,
            target,
        })
    }
}

/// A checked NodePublishVolume without its publish context.
pub struct PublishCall {
    pub stage: StageCall,
    pub target_path: PathBuf,
    pub is_read_only: bool,
}

impl PublishCall {
    /// Checks the publish context, and completes the request with it.
    pub fn with_context(
        self,
        context: &HashMap<String, String>,
        secrets: &HashMap<String, String>,
    ) -> Result<PublishRequest<Published>, Error> {
        let mode = self.stage.capability.mode;
        let stage = self.stage.with_context(context, secrets)?;
        Ok(PublishRequest {
            target_path: self.target_path,
            mode,
            access: match self.is_read_only {
                true => Access::ReadOnly,
                false => stage.access,
            },
            stage,
        })
    }
}

/// Checks that the volume has the requested mode (mount or block). A mismatch is FailedPrecondition, because the call itself is well
/// formed.
pub fn check_volume_mode(capability: &Capability, target: &Target) -> Result<(), Error> {
    capability.check_type(VolumeType::Block)?;
    let problem = match (capability.volume_mode, target.content) {
        (VolumeMode::Filesystem, Content::Filesystem { .. })
        | (VolumeMode::Block, Content::Raw) => return Ok(()),
        (VolumeMode::Filesystem, Content::Raw) => {
            "volume_capability asks for a mount, but publish_context \"volumeMode\" says that the volume is a raw device: \
             ask for block"
        }
        (VolumeMode::Block, Content::Filesystem { .. }) => {
            "volume_capability asks for block, but publish_context \"volumeMode\" says that the volume has a filesystem: \
             ask for a mount"
        }
    };
    Err(Error::failed_precondition(problem))
}
