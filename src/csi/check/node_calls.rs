//! Validates NodeStageVolume, NodePublishVolume and NodeExpandVolume messages, and converts them to the request types of `crate::node`.

use std::collections::HashMap;
use std::path::PathBuf;

use zvolt_kernel::mount::Access;
use zvolt_proto::csi;

use super::{any_path, capability, handle, handle_or_not_found, kubelet_path, optional_path};
use crate::model::access::ReadOnly;
use crate::model::authentication::NodeSecret;
use crate::model::capability::Capability;
use crate::model::capacity::Range;
use crate::model::error::Error;
use crate::model::publish::{Content, Published, Target};
use crate::model::volume::{VolumeMode, VolumeType};
use crate::node::{ExpandRequest, KubeletDir, PublishRequest, StageRequest};

const STAGING_PATH: &str = "staging_target_path";

/// A checked NodeStageVolume without its publish context, which direct attach provides only once the node is admitted.
pub struct StageCall {
    pub volume: String,
    pub staging_path: PathBuf,
    capability: Capability,
}

impl StageCall {
    pub fn new(
        message: &csi::NodeStageVolumeRequest,
        kubelet_dir: &KubeletDir,
    ) -> Result<Self, Error> {
        Ok(Self {
            volume: handle(&message.volume_id)?,
            staging_path: kubelet_path(STAGING_PATH, &message.staging_target_path, kubelet_dir)?,
            capability: capability(message.volume_capability.as_ref())?,
        })
    }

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
    is_read_only: bool,
}

impl PublishCall {
    pub fn new(
        message: &csi::NodePublishVolumeRequest,
        kubelet_dir: &KubeletDir,
    ) -> Result<Self, Error> {
        let volume = handle(&message.volume_id)?;
        let target_path = kubelet_path("target_path", &message.target_path, kubelet_dir)?;
        let capability = capability(message.volume_capability.as_ref())?;
        // The field is optional in CSI, but required for a driver that stages. FailedPrecondition distinguishes this case from a malformed
        // call.
        if message.staging_target_path.is_empty() {
            return Err(Error::failed_precondition(
                "staging_target_path is missing: call NodeStageVolume first, and name the path that it was given",
            ));
        }
        let staging_path = kubelet_path(STAGING_PATH, &message.staging_target_path, kubelet_dir)?;
        Ok(Self {
            stage: StageCall {
                volume,
                staging_path,
                capability,
            },
            target_path,
            is_read_only: message.readonly,
        })
    }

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
fn check_volume_mode(capability: &Capability, target: &Target) -> Result<(), Error> {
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

pub fn expand(request: &csi::NodeExpandVolumeRequest) -> Result<ExpandRequest, Error> {
    let volume = handle_or_not_found(&request.volume_id)?;
    let path = any_path("volume_path", &request.volume_path)?;
    if request.volume_capability.is_some() {
        capability(request.volume_capability.as_ref())?;
    }
    let asked = request.capacity_range.unwrap_or_default();
    let range = Range::new(asked.required_bytes, asked.limit_bytes)?;
    Ok(ExpandRequest {
        volume,
        path,
        staging_path: optional_path(STAGING_PATH, &request.staging_target_path)?,
        required_bytes: range.required,
        limit_bytes: Some(range.limit).filter(|limit| *limit != 0),
    })
}
