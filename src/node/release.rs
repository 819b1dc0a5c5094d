//! Lets go of a volume before its admission ends (direct attach). The kernel decides whether that is possible: kubelet may have
//! removed the pod long before it unmounts, and after a restart it may never call NodeUnstageVolume.

use std::path::PathBuf;
use std::time::Instant;

use zvolt_kernel::block;
use zvolt_kernel::mount::Shown;

use super::kubelet::{self, Role};
use super::{Error, ErrorKind, Node};

/// What a release does with a staging mount that no pod uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StagingMount {
    /// It fails, and leaves the mount to kubelet.
    Keep,
    /// It unmounts it.
    Remove,
}

impl Node {
    /// Succeeds when nothing of the volume is mounted or held, and all its data is written. A fence then loses nothing.
    pub fn release(
        &self,
        volume: &str,
        staging_mount: StagingMount,
        deadline: Instant,
    ) -> Result<(), Error> {
        let mounts = self.mounts_of(volume)?;
        let is_staging = |path: &PathBuf| kubelet::parse_path(path).role == Role::Staging;
        let mut in_the_way = mounts.iter().filter(|path| !is_staging(path));
        let kept = mounts
            .first()
            .filter(|_| staging_mount == StagingMount::Keep);
        if let Some(path) = in_the_way.next().or(kept) {
            return Err(Error::new(
                ErrorKind::FailedPrecondition,
                format!("volume {volume} is still mounted on {}", path.display()),
            ));
        }
        // Where kubelet's directory is mounted at several places, the others have copies, which go with this one.
        let mut ours = mounts.iter();
        let staging = ours.find(|path| self.paths.kubelet_dir.below(path).is_some());
        let path = staging.cloned().unwrap_or_else(|| self.no_staging_path());
        self.unstage_as("node.release", volume, &path, deadline)?;
        match mounts.is_empty() {
            true => Ok(()),
            // A mount of a local zvol that is left would not have made the unstage fail.
            false => self.release(volume, StagingMount::Keep, deadline),
        }
    }

    /// Where the volume's filesystem is mounted, or its device node is bound.
    fn mounts_of(&self, volume: &str) -> Result<Vec<PathBuf>, Error> {
        let observer = self.observer();
        let mut devices = Vec::new();
        for name in self.devices.blocks(volume) {
            devices.extend(block::number(&self.config.roots.sys, &name)?);
        }
        let zvol = self.devices.zvols().find_by_handle(volume)?;
        devices.extend(zvol.map(|zvol| zvol.id));
        let mut mounts = Vec::new();
        for device in &devices {
            mounts.extend(observer.binds_of(*device)?);
        }
        for filesystem in devices.into_iter().chain(observer.share_of(volume)?) {
            mounts.extend(observer.other_mounts(Shown::Filesystem(filesystem), None)?);
        }
        Ok(mounts)
    }
}
