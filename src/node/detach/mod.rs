//! NodeUnpublishVolume and NodeUnstageVolume. These calls carry no publish context, so the same plan handles every kind of volume.

mod abandoned;
pub(crate) mod plan;
mod unstage;
mod users;

use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::Instant;

use zvolt_kernel::mount;

use super::{Error, ErrorKind, Node};
use crate::ops;

pub(super) use abandoned::Abandoned;
use plan::UnpublishStep;
pub(super) use unstage::Caller;
pub(super) use users::RecentFilesystems;

impl Node {
    /// Unmounts the volume from the pod's path and removes the path.
    pub fn unpublish(
        &self,
        volume: &str,
        target_path: &Path,
        deadline: Instant,
    ) -> Result<(), Error> {
        self.run_operation("NodeUnpublishVolume", volume, deadline, |timeline| {
            let Some(target) = self.paths.resolve_if_present(target_path)? else {
                return Ok(()); // The pod's directory is gone, so there is nothing to unmount.
            };
            let observed = timeline.step("observe", || self.observer().path_state(&target))?;
            let plan = plan::unpublish(volume, &observed)?;
            let (parent, name) = (target.parent.as_fd(), &target.name);
            Ok(ops::run(timeline, deadline, &plan, |step| match step {
                UnpublishStep::Unmount => target.unmount(deadline),
                UnpublishStep::RemoveDirectory => Ok(mount::remove_dir(parent, name)?),
                UnpublishStep::RemoveFile => Ok(mount::remove_file(parent, name)?),
            })?)
        })?;
        Ok(self.pins.release(target_path, deadline)?)
    }

    /// Unmounts the staging path and detaches the volume.
    pub fn unstage(
        &self,
        volume: &str,
        staging_path: &Path,
        deadline: Instant,
    ) -> Result<(), Error> {
        let outcome = self.run_unstage(Caller::Orchestrator, volume, staging_path, deadline);
        outcome.map_err(|mut error| {
            if matches!(
                error.kind,
                ErrorKind::FailedPrecondition | ErrorKind::Unavailable
            ) && let Some(users) = self.name_users(volume, deadline)
            {
                error.message = format!("{error}; it is held by {users}");
            }
            error
        })
    }

    /// A dummy staging path below the kubelet directory, used to unstage a volume that is not mounted. It does not exist.
    pub(super) fn no_staging_path(&self) -> PathBuf {
        self.config.kubelet_dir.join("plugins/none/globalmount")
    }
}
