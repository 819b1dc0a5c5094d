//! Validates NodeStageVolume, NodePublishVolume and NodeExpandVolume messages, and converts them to the request types of `crate::node`.

use zvolt_proto::csi;

use super::{any_path, capability, handle, handle_or_not_found, kubelet_path, optional_path};
use crate::model::capacity::Range;
use crate::model::error::Error;
use crate::node::calls::{PublishCall, StageCall};
use crate::node::{ExpandRequest, KubeletDir};

const STAGING_PATH: &str = "staging_target_path";

pub fn stage_call(
    message: &csi::NodeStageVolumeRequest,
    kubelet_dir: &KubeletDir,
) -> Result<StageCall, Error> {
    Ok(StageCall {
        volume: handle(&message.volume_id)?,
        staging_path: kubelet_path(STAGING_PATH, &message.staging_target_path, kubelet_dir)?,
        capability: capability(message.volume_capability.as_ref())?,
    })
}

pub fn publish_call(
    message: &csi::NodePublishVolumeRequest,
    kubelet_dir: &KubeletDir,
) -> Result<PublishCall, Error> {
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
    Ok(PublishCall {
        stage: StageCall {
            volume,
            staging_path,
            capability,
        },
        target_path,
        is_read_only: message.readonly,
    })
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
