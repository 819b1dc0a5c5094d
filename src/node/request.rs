//! The requests of node calls, after they were validated.

use std::path::PathBuf;

use zvolt_kernel::mount::Access;

use crate::model::access::AccessMode;
use crate::model::authentication::NodeSecret;
use crate::model::publish::Target;

/// A NodeStageVolume request. `T` is the publish context: `Published` when the call arrives, then the type for its kind of volume.
#[derive(Debug, Clone)]
pub struct StageRequest<T = Target> {
    /// Volume handle.
    pub volume: String,
    /// From the publish context: how the volume is reached, and what must be found there.
    pub target: T,
    /// Where the filesystem is mounted. Nothing is mounted there for a raw block volume.
    pub staging_path: PathBuf,
    /// Whether this node may write, as the access mode, the publish context and the mount options say.
    pub access: Access,
    /// The caller's mount options without `ro` and `rw`.
    pub mount_flags: Vec<String>,
    /// The node secret that the publish context refers to, if the caller passed it. It is only needed to connect.
    pub secret: Option<NodeSecret>,
}

impl<T> StageRequest<T> {
    /// A copy of the request with `target` as its publish context.
    pub(crate) fn with_target<U>(&self, target: U) -> StageRequest<U> {
        StageRequest {
            volume: self.volume.clone(),
            target,
            staging_path: self.staging_path.clone(),
            access: self.access,
            mount_flags: self.mount_flags.clone(),
            secret: self.secret.clone(),
        }
    }
}

/// A NodePublishVolume request.
#[derive(Debug, Clone)]
pub struct PublishRequest<T = Target> {
    /// The matching stage request. It is used to stage the volume again if the staged mount has become unusable.
    pub stage: StageRequest<T>,
    /// The pod's path.
    pub target_path: PathBuf,
    /// How many pods and nodes may use the volume at the same time.
    pub mode: AccessMode,
    /// Whether the pod may write.
    pub access: Access,
}

impl<T> PublishRequest<T> {
    /// A copy of the request with `target` as its publish context.
    pub(crate) fn with_target<U>(&self, target: U) -> PublishRequest<U> {
        PublishRequest {
            stage: self.stage.with_target(target),
            target_path: self.target_path.clone(),
            mode: self.mode,
            access: self.access,
        }
    }
}

/// A NodeExpandVolume request.
#[derive(Debug, Clone)]
pub struct ExpandRequest {
    /// Volume handle.
    pub volume: String,
    /// Where the volume is published or staged.
    pub path: PathBuf,
    /// Where the volume is staged, if the caller passed that path.
    pub staging_path: Option<PathBuf>,
    /// The smallest acceptable size in bytes; 0 accepts whatever size the device has.
    pub required_bytes: u64,
    /// The largest acceptable size in bytes.
    pub limit_bytes: Option<u64>,
}
