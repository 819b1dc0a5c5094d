//! Identifies what is at a path, and which volume a device belongs to.

use std::os::fd::AsFd;

use zvolt_kernel::block::{self, DevId};
use zvolt_kernel::mount::{self, Access, Kind};
use zvolt_kernel::{nfs, nvme};

use super::{AttachedVolume, Attachment, MountedDevice, Observer, PathState, Source};
use crate::model::subsystem::Subsystem;
use crate::model::{names, share};
use crate::node::Error;
use crate::node::devices::{Owner, layer};
use crate::node::paths::MountPoint;

impl Observer<'_> {
    pub(crate) fn path_state(&self, mount_point: &MountPoint) -> Result<PathState, Error> {
        self.interpret(mount::state_at(
            mount_point.parent.as_fd(),
            &mount_point.name,
        )?)
    }

    /// Like `path_state`, for a caller that has asked the kernel itself.
    pub(crate) fn interpret(&self, seen: Option<mount::PathState>) -> Result<PathState, Error> {
        let Some(state) = seen else {
            return Ok(PathState::Missing);
        };
        if !state.is_mount_root {
            return Ok(match state.kind {
                Kind::Directory => PathState::Directory,
                Kind::EmptyFile => PathState::EmptyFile,
                Kind::Device { .. } | Kind::Other => PathState::OtherFile,
            });
        }
        Ok(match state.kind {
            Kind::Device { id, is_deleted } => PathState::BoundDevice(MountedDevice {
                dev: id,
                source: match is_deleted {
                    true => Source::Gone,
                    false => self.identify(id)?,
                },
            }),
            _ => PathState::Mount(MountedDevice {
                dev: state.dev,
                source: self.identify(state.dev)?,
            }),
        })
    }

    /// Identifies a block device. A device that is not clearly a volume of this driver is foreign.
    pub(super) fn identify(&self, dev: DevId) -> Result<Source, Error> {
        if dev.major == 0 {
            // This is not a block device but NFS, tmpfs, proc, overlay or the like.
            let mounted = nfs::mounted(self.proc)?;
            let found = mounted.iter().find(|share| share.device == dev);
            return Ok(found.map_or(Source::Foreign, |found| {
                Source::Volume(AttachedVolume {
                    owner: Owner::Tag(share::tag_of(&found.id)),
                    block: String::new(),
                    attachment: Attachment::Share,
                })
            }));
        }
        let Ok(block) = block::kernel_name(self.sys, dev) else {
            return Ok(Source::Gone);
        };
        if let Some(zvol) = self.devices.zvols().identify(&block)? {
            return Ok(match names::handle_of_any_zvol(&zvol.dataset) {
                Some(handle) => Source::Volume(AttachedVolume {
                    owner: Owner::Handle(handle),
                    block,
                    attachment: Attachment::Zvol {
                        dataset: zvol.dataset,
                    },
                }),
                None => Source::Foreign,
            });
        }
        match layer::disk_of(self.sys, &block)? {
            Some(disk) => self.identify_namespace(disk),
            None => Ok(Source::Gone),
        }
    }

    pub(crate) fn identify_namespace(&self, block: String) -> Result<Source, Error> {
        let Some(subsystem) = nvme::subsystem_of(self.sys, &block)? else {
            return Ok(Source::Foreign);
        };
        if Subsystem::parse(&subsystem.nqn).is_none() {
            return Ok(Source::Foreign);
        }
        // A multipath head without controllers never responds again.
        if subsystem.controllers.is_empty() {
            return Ok(Source::Gone);
        }
        let Some(namespace) = nvme::namespace(self.sys, &block)? else {
            return Ok(Source::Gone);
        };
        let Some(owner) = Owner::of_namespace(&namespace, &subsystem.nqn) else {
            return Ok(Source::Foreign);
        };
        let controllers = self.devices.controllers_of_disk(subsystem, &block)?;
        Ok(Source::Volume(AttachedVolume {
            owner,
            block,
            attachment: Attachment::Nvme {
                namespace,
                controllers,
            },
        }))
    }
}

/// Whether the mount at a path allows writes. Only checks bound device nodes and mounted block volumes, and returns
/// `ReadWrite` for anything else.
pub(crate) fn mount_access(
    path_state: &PathState,
    mount_point: &MountPoint,
) -> Result<Access, Error> {
    // Skip NFS mounts, because the check would contact the server, which may be unreachable.
    let is_on_device = |found: &AttachedVolume| found.attachment != Attachment::Share;
    if path_state.mounted_volume().is_some_and(is_on_device)
        || matches!(path_state, PathState::BoundDevice(_))
    {
        return Ok(mount::access_at(
            mount_point.parent.as_fd(),
            &mount_point.name,
        )?);
    }
    Ok(Access::ReadWrite)
}
