//! NodeUnstageVolume. This file reads the current state and runs the steps that `plan` chooses.

use std::os::fd::AsFd;
use std::path::Path;
use std::time::Instant;

use zvolt_kernel::block::{self, DevId};
use zvolt_kernel::error::Errno;
use zvolt_kernel::mount::{self, Access};
use zvolt_kernel::nvme;

use super::plan::{self, UnstageState, UnstageStep};
use crate::node::attach::nvme::{disconnect, refused};
use crate::node::devices::layer;
use crate::node::observe::{
    Attachment, MountedDevice, Observer, PathState, filesystem_root_mounts, mount_access,
};
use crate::node::paths::MountPoint;
use crate::node::{Error, ErrorKind, Node};
use crate::ops::bounded::bounded;
use crate::ops::{self, RunError, Step as _};

/// Who asks for an unstage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::node) enum Caller {
    Orchestrator,
    /// The node itself, because its admission ends.
    Release,
}

impl Node {
    /// Unstages the volume, and records that in the journal.
    pub(in crate::node) fn run_unstage(
        &self,
        caller: Caller,
        volume: &str,
        staging_path: &Path,
        deadline: Instant,
    ) -> Result<(), Error> {
        let operation_name = match caller {
            Caller::Orchestrator => "NodeUnstageVolume",
            Caller::Release => "node.release",
        };
        self.run_operation(operation_name, volume, deadline, |timeline| {
            let staging = self.paths.resolve_if_present(staging_path)?;
            let observe = || self.observer().for_unstage(volume, staging.as_ref());
            let mut observed = timeline.step("observe", observe)?;
            // If no controller is live, the target may have fenced this node. Make a test connection, and delete the controllers that the
            // target refuses. Otherwise the unmount would hang. If any was deleted, read the state again.
            if observed.has_no_live_controller()
                && timeline.step("fabrics.ask", || {
                    refused::delete_controllers(self, observed.all_controllers())
                })?
            {
                observed = timeline.step("observe", observe)?;
            }
            // An earlier call may have ended between the unmount and the next step.
            if let Some(staging) = &staging
                && self.may_have_only_copies(&observed)?
            {
                timeline.step(UnstageStep::DropCopies.name(), || {
                    staging.drop_copies(deadline)
                })?;
                observed = timeline.step("observe", observe)?;
            }
            let plan = plan::unstage(volume, &observed)?;
            let is_filesystem = observed.staging.device().is_some()
                || (caller == Caller::Release && self.recent_filesystems.has(volume));
            let outcome = ops::run(timeline, deadline, &plan, |step| match step {
                UnstageStep::AllowWrites(zvol) => allow_writes(self, *zvol),
                UnstageStep::Unmount => {
                    if let Some(mounted) = observed.staging.device() {
                        self.lift_limits(volume, mounted.dev, None);
                    }
                    self.trims.stop(volume, deadline)?;
                    self.recent_filesystems.add(volume);
                    staging.as_ref().map_or(Ok(()), |at| at.unmount(deadline))
                }
                UnstageStep::DropCopies => match (&staging, observed.staging.device()) {
                    (Some(staging), Some(mounted)) => {
                        self.drop_copies(volume, staging, mounted, deadline)
                    }
                    _ => Ok(()),
                },
                UnstageStep::FlushZvol(zvol) => flush_device(self, volume, *zvol, deadline),
                UnstageStep::CheckUnused if is_filesystem => disconnect::check_unused(self, volume),
                UnstageStep::CheckUnused => {
                    disconnect::check_unused(self, volume)?;
                    self.check_closed(self.devices.blocks(volume), deadline)
                }
                UnstageStep::Flush => flush_volume(self, volume, deadline),
                UnstageStep::RemoveLayer(layer) => self.devices.layers.remove(layer, deadline),
                UnstageStep::Disconnect => {
                    disconnect::disconnect_all(self, &observed.controllers, deadline)
                }
            });
            if let (Err(RunError::Failed { step, .. }), Some(staging)) = (&outcome, &staging)
                && *step == UnstageStep::CheckUnused.name()
            {
                // The check failed, usually because the device is still in use, but the staging mount is already gone. Put it back. Return
                // the unstage's error even if the restore fails too. The timeline records both.
                let _ = timeline.step("mount.restore", || {
                    self.restore_staging_mount(staging, &observed)
                });
            }
            outcome.map_err(Error::from).inspect_err(|error| {
                // This error says that the volume is in use. After any other, its data may still be on its way.
                if error.kind == ErrorKind::FailedPrecondition {
                    self.restore_limits(volume);
                }
            })
        })?;
        self.disk_settings.note_unstaged(volume);
        // Somebody else may have removed the mount.
        self.trims.stop(volume, deadline)
    }

    /// Whether the kernel still holds the volume, although its staging directory has no mount.
    fn may_have_only_copies(&self, observed: &UnstageState) -> Result<bool, Error> {
        if observed.staging != PathState::Directory {
            return Ok(false);
        }
        if observed.is_nfs_busy || !observed.busy_devices.is_empty() {
            return Ok(true);
        }
        let Some((zvol, _)) = observed.zvol else {
            return Ok(false);
        };
        let roots = &self.config.roots;
        Ok(block::is_held(
            &block::node(&roots.sys, &roots.dev, zvol)?.path,
        )?)
    }

    /// Drops the copies of a mount that was just removed. The directory is the caller's, so it is replaced only if there may be a copy.
    fn drop_copies(
        &self,
        volume: &str,
        staging: &MountPoint,
        mounted: &MountedDevice,
        deadline: Instant,
    ) -> Result<(), Error> {
        if !self.may_outlive_unmount(volume, mounted)? {
            return Ok(());
        }
        staging.drop_copies(deadline)?;
        // A share has no device for a later step to check. The NFS client keeps it for a moment after any unmount, so only a user counts.
        if self.observer().share_of(volume)?.is_some()
            && self.name_users(volume, deadline).is_some()
        {
            return Err(Error::failed_precondition(format!(
                "volume {volume} is still in use: stop what holds it, and call again"
            )));
        }
        Ok(())
    }

    /// Puts the staging mount back, by bind-mounting one of the volume's remaining mounts. This keeps the volume staged when an unstage has
    /// removed the staging mount and then finds the device still in use.
    fn restore_staging_mount(
        &self,
        staging: &MountPoint,
        before: &UnstageState,
    ) -> Result<(), Error> {
        let PathState::Mount(mounted) = &before.staging else {
            return Ok(());
        };
        for path in filesystem_root_mounts(&self.config.roots.proc, mounted.dev)? {
            // Skip mounts outside the kubelet directory, which fail to resolve. They do not belong to a pod.
            let Ok(Some(mount_point)) = self.paths.resolve_if_present(&path) else {
                continue;
            };
            let (parent, name) = (mount_point.parent.as_fd(), &mount_point.name);
            // Something else may be mounted on top of the volume.
            let is_visible =
                mount::state_at(parent, name)?.is_some_and(|seen| seen.dev == mounted.dev);
            if is_visible && mount::access_at(parent, name)? == before.staging_access {
                return mount_point.bind_on(staging, before.staging_access);
            }
        }
        Ok(())
    }
}

impl Observer<'_> {
    /// Reads the state for an unstage. `staging` is `None` if the parent directory of the staging path does not exist.
    pub(crate) fn for_unstage(
        &self,
        volume: &str,
        staging: Option<&MountPoint>,
    ) -> Result<UnstageState, Error> {
        let (mut path_state, mut staging_access) = (PathState::Missing, Access::ReadWrite);
        if let Some(staging) = staging {
            path_state = self.path_state(staging)?;
            staging_access = mount_access(&path_state, staging)?;
        }
        let staged = path_state.mounted_volume();
        let mut controllers = self.devices.per_volume_controllers(volume)?;
        // Also include the controllers of the mounted device that the lookup by volume name missed.
        if let Some(found) = staged.filter(|found| !found.is_pooled()) {
            let known = |c: &nvme::Controller| controllers.iter().any(|k| k.name == c.name);
            let missed = found.controllers().iter().filter(|c| !known(c));
            controllers.extend(missed.cloned().collect::<Vec<_>>());
        }
        let pooled_devices = self.devices.pooled_devices(volume);
        let is_pooled = !pooled_devices.is_empty();
        let (mut busy_devices, mut pooled_controllers) = (Vec::new(), Vec::new());
        let mut is_nfs_busy = false;
        let mut layers = Vec::new();
        // If nothing is mounted on the staging path, the volume may be raw, or was unmounted lazily. Check whether its NFS share or its
        // block devices are still in use, and find the controllers of its pooled subsystem.
        if !matches!(path_state, PathState::Mount(_)) {
            is_nfs_busy = self.share_of(volume)?.is_some();
            let disks = self.devices.blocks(volume);
            layers = self.devices.layers.of_volume(volume, &disks)?;
            for name in disks {
                if layer::is_held(self.sys, self.dev, &name)? {
                    busy_devices.push(name);
                }
            }
            for name in pooled_devices {
                if let Some(found) = self.identify_namespace(name)?.volume() {
                    pooled_controllers.extend_from_slice(found.controllers());
                }
            }
        }
        let is_nfs = staged.is_some_and(|found| found.attachment == Attachment::Share);
        Ok(UnstageState {
            // If the volume is mounted over NVMe, a zvol of its name is a copy, or is used only by the target.
            zvol: match staged.map(|found| &found.attachment) {
                Some(Attachment::Nvme { .. }) => None,
                _ => self.find_zvol(volume)?,
            },
            nfs_published_at: match (path_state.device(), staging) {
                (Some(share), Some(staging)) if is_nfs => self.published_at(share.dev, staging)?,
                _ => Vec::new(),
            },
            staging: path_state,
            staging_access,
            controllers,
            is_pooled,
            pooled_controllers,
            busy_devices,
            is_nfs_busy,
            layers,
        })
    }
}

/// Clears the kernel's read-only flag on a zvol. A zvol with the ZFS property `readonly` stays read-only. So does one whose
/// filesystem is still mounted elsewhere, until its next stage or export.
fn allow_writes(node: &Node, zvol: DevId) -> Result<(), Error> {
    let roots = &node.config.roots;
    if mount::is_mounted_from(&roots.sys, &block::kernel_name(&roots.sys, zvol)?)? {
        return Ok(());
    }
    let device_node = block::node(&roots.sys, &roots.dev, zvol)?;
    block::set_access(&device_node.open()?, &device_node.path, Access::ReadWrite)?;
    Ok(())
}

/// Writes back the dirty pages of a raw volume, which has no unmount to do that. If the target is down, this fails at the deadline, and the
/// controller is not deleted.
fn flush_volume(node: &Node, volume: &str, deadline: Instant) -> Result<(), Error> {
    for device_name in node.devices.blocks(volume) {
        let roots = &node.config.roots;
        let layer = layer::number_above(&roots.sys, &device_name)?;
        for id in layer
            .into_iter()
            .chain(block::number(&roots.sys, &device_name)?)
        {
            flush_device(node, volume, id, deadline)?;
        }
    }
    Ok(())
}

fn flush_device(node: &Node, volume: &str, id: DevId, deadline: Instant) -> Result<(), Error> {
    node.lift_limits(volume, id, None);
    let roots = &node.config.roots;
    let device = block::node(&roots.sys, &roots.dev, id)?;
    let path = device.path.clone();
    let lock = node.flush_lock(id);
    let flushed = bounded("flush", deadline, move || {
        let _lock = lock;
        block::flush(&device.open()?, &device.path)
    })?;
    match flushed {
        // The device disappeared with its last controller, so there is nothing left to write to.
        Some(Err(error)) if matches!(error.errno, Errno::ENXIO | Errno::ENODEV) => Ok(()),
        Some(outcome) => Ok(outcome?),
        None => Err(Error::deadline_exceeded(format!(
            "{} still has data that the target has not accepted: bring the storage host back and call again",
            path.display()
        ))),
    }
}
