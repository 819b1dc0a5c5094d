//! Releases a volume before its admission ends (direct attach). We use the kernel's state to decide whether that is safe, because kubelet
//! is no guide: it may remove the pod long before it unmounts, and after a restart it may never call NodeUnstageVolume.

use std::path::{Path, PathBuf};
use std::time::Instant;

use zvolt_kernel::block::{self, DevId};
use zvolt_kernel::mount::Shown;

use super::attach::nvme::refused;
use super::detach::Caller;
use super::kubelet::{self, Role};
use super::{Error, Node};
use crate::ops::locks::Held;

/// The end of the error of a release that waits for NodeUnpublishVolume.
pub(crate) const AWAITS_UNPUBLISH: &str = "which kubelet has not unpublished yet";

/// What a release does with a staging mount that no pod uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StagingMount {
    /// Fail the release, and leave the mount for kubelet to remove.
    Keep,
    /// Unmount it.
    Remove,
}

impl Node {
    /// Succeeds once the volume is neither mounted nor held open, and all its data is written. The node can then be
    /// fenced without data loss.
    pub fn release(
        &self,
        volume: &str,
        staging_mount: StagingMount,
        deadline: Instant,
    ) -> Result<(), Error> {
        let mounts = self.mounts_of(volume)?;
        if let Some(path) = mounts
            .iter()
            .find(|path| kubelet::pod_of_path(path).is_some())
        {
            if staging_mount == StagingMount::Remove {
                // The next attempt finds what is left.
                self.unpublish_abandoned(volume, &mounts, deadline)?;
            }
            return Err(Error::failed_precondition(format!(
                "volume {volume} is still mounted on {}, {AWAITS_UNPUBLISH}",
                path.display()
            )));
        }
        let is_staging = |path: &PathBuf| kubelet::parse_path(path).role == Role::Staging;
        let mut in_the_way = mounts.iter().filter(|path| !is_staging(path));
        let kept = mounts
            .first()
            .filter(|_| staging_mount == StagingMount::Keep);
        if let Some(path) = in_the_way.next().or(kept) {
            return Err(Error::failed_precondition(format!(
                "volume {volume} is still mounted on {}",
                path.display()
            )));
        }
        // Stop if an earlier flush is still running. Otherwise every attempt would leave another blocked thread while the
        // storage host is unreachable.
        if self
            .observer()
            .devices_of(volume)?
            .into_iter()
            .any(|device| self.flush_lock(device).is_none())
        {
            // Delete the controllers if the target refuses this node, because the flush would never finish.
            let observed = self.observer().for_unstage(volume, None)?;
            if observed.has_no_live_controller() {
                refused::delete_controllers(self, observed.all_controllers())?;
            }
            return Err(Error::unavailable(format!(
                "volume {volume} still has data that the storage host has not accepted"
            )));
        }
        // Unmount the path below our kubelet directory. Any other staging mounts are propagated copies, which disappear with it.
        let mut ours = mounts.iter();
        let staging = ours.find(|path| self.paths.kubelet_dir.below(path).is_some());
        // Without a mount here, kubelet's staging directory may still have copies in other mount namespaces.
        let usual = || kubelet::staging_path(&self.config.kubelet_dir, volume);
        let path = staging.cloned().unwrap_or_else(usual);
        self.run_unstage(Caller::Release, volume, &path, deadline)?;
        match mounts.is_empty() {
            true => self.check_zvol_unused(volume, deadline),
            // Check again that no mount is left. For a local zvol, the unstage succeeds even if one is.
            false => self.release(volume, StagingMount::Keep, deadline),
        }
    }

    /// Fails while a local zvol is in use. The agent would wait for that too, but by then no new pod could take the admission over.
    fn check_zvol_unused(&self, volume: &str, deadline: Instant) -> Result<(), Error> {
        // If the volume is attached over NVMe, a zvol of its name is a copy, or is used only by the target.
        if !self.devices.blocks(volume).is_empty() {
            return Ok(());
        }
        let Some((zvol, _)) = self.observer().find_zvol(volume)? else {
            return Ok(());
        };
        let name = block::kernel_name(&self.config.roots.sys, zvol)?;
        if block::is_held(&self.config.roots.dev.join(&name))? {
            return Err(Error::failed_precondition(format!(
                "/dev/{name} is still in use, by a mount or by a device that is built on it"
            )));
        }
        match self.recent_filesystems.has(volume) {
            true => Ok(()),
            false => self.check_closed([name], deadline),
        }
    }

    /// Whether the volume is staged or published on this path. A raw volume has no mount on its staging path, so we consider it staged
    /// while it is published to a pod.
    pub fn has_volume_at(&self, volume: &str, path: &Path) -> Result<bool, Error> {
        if kubelet::parse_path(path).role == Role::RawStaging {
            return Ok(!self.mounts_of(volume)?.is_empty());
        }
        let Some(mount_point) = self.paths.resolve_if_present(path)? else {
            return Ok(false);
        };
        let state = self.observer().path_state(&mount_point)?;
        Ok(state
            .device()
            .is_some_and(|m| m.of_volume(volume).is_some()))
    }

    /// Takes the lock that is held while the device is flushed. Returns `None` if a flush is already running.
    pub(super) fn flush_lock(&self, device: DevId) -> Option<Held> {
        self.flushes
            .take(&format!("{}:{}", device.major, device.minor))
    }

    /// Where the volume's filesystem is mounted, or its device node is bound.
    fn mounts_of(&self, volume: &str) -> Result<Vec<PathBuf>, Error> {
        let observer = self.observer();
        let devices = observer.devices_of(volume)?;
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
