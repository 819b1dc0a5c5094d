//! Observes the kernel's state, which is the first thing that every node call does.

use std::ffi::OsStr;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use zvolt_kernel::SysError;
use zvolt_kernel::block::{self, DevId};
use zvolt_kernel::mount::{self, Access, Kind, Shown};
use zvolt_kernel::{nfs, nvme};

use crate::model::access::AccessMode;
use crate::model::names;
use crate::model::publish::{Content, Target};
use crate::model::share;
use crate::model::subsystem::Subsystem;

use super::devices::Devices;
use super::owner::Owner;
use super::paths::MountPoint;
use super::{Error, PublishRequest, StageRequest};

/// How long the device of a staged volume may take to be found: a zvol without a udev link, or a namespace that needs a scan.
const DEVICE_TIMEOUT: Duration = Duration::from_secs(2);

/// What is at a staging or target path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum PathState {
    /// The path does not exist.
    Missing,
    /// A directory with nothing mounted on it.
    Directory,
    /// An empty regular file with nothing mounted on it.
    EmptyFile,
    /// Anything else with nothing mounted on it.
    OtherFile,
    /// A mounted filesystem.
    Mount(MountedDevice),
    /// A bind-mounted device node.
    BoundDevice(MountedDevice),
}

/// The block device whose filesystem or device node is mounted at a path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MountedDevice {
    /// Device number.
    pub(super) dev: DevId,
    /// What the device is.
    pub(super) source: Source,
}

impl MountedDevice {
    /// Whether the mount is left over from earlier, so that nothing written to it reaches the volume any more: its device is
    /// gone, or the volume has since been attached to this node anew with another namespace or zvol.
    pub(super) fn is_stale(&self, handle: &str, target: &Target, device_kind: DeviceKind) -> bool {
        match &self.source {
            Source::Volume(found) => {
                found.owner.is_volume(handle) && !found.matches(handle, target, device_kind)
            }
            Source::Gone => true,
            Source::Foreign => false,
        }
    }

    /// Whether this staged mount can never serve a publish: it is stale, or it is the volume but allows no writes though this
    /// node may write, as after an error of the filesystem.
    pub(super) fn is_unusable(
        &self,
        access: Access,
        stage: &StageRequest,
        device_kind: DeviceKind,
    ) -> bool {
        let is_volume =
            matches!(&self.source, Source::Volume(found) if found.owner.is_volume(&stage.volume));
        let lacks_access = (access, stage.access) == (Access::ReadOnly, Access::ReadWrite);
        self.is_stale(&stage.volume, &stage.target, device_kind) || (is_volume && lacks_access)
    }
}

/// What a block device is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Source {
    /// A volume of this driver.
    Volume(AttachedVolume),
    /// A block device that is gone, or that no controller leads to any more. The mount has outlived it.
    Gone,
    /// Anything else.
    Foreign,
}

/// A volume that is attached to this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AttachedVolume {
    /// The volume that the device belongs to.
    pub(super) owner: Owner,
    /// Kernel name of the block device.
    pub(super) block: String,
    /// How the volume is attached.
    pub(super) attachment: Attachment,
}

/// How a volume is attached, with what was observed of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Attachment {
    /// As an NVMe namespace.
    Nvme {
        /// The namespace.
        namespace: nvme::Namespace,
        /// Our controllers of the subsystem.
        controllers: Vec<nvme::Controller>,
    },
    /// Directly as a zvol, because its pool is on this machine.
    Zvol {
        /// The dataset of the zvol.
        dataset: String,
    },
    /// Over NFS, without a device.
    Share,
}

impl AttachedVolume {
    /// Whether this is the device that a publish context describes: the right volume, namespace or dataset, and attached the
    /// right way.
    pub(super) fn matches(&self, handle: &str, target: &Target, device_kind: DeviceKind) -> bool {
        self.owner.is_volume(handle)
            && match &self.attachment {
                Attachment::Nvme { namespace, .. } => {
                    device_kind == DeviceKind::Nvme && namespace.uuid == Some(target.namespace_uuid)
                }
                Attachment::Zvol { dataset } => {
                    device_kind == DeviceKind::Zvol && *dataset == target.dataset
                }
                Attachment::Share => false,
            }
    }

    /// Whether its controllers serve other volumes too, and therefore stay when it is detached.
    fn is_pooled(&self) -> bool {
        matches!(self.owner, Owner::Tag(_))
    }

    /// Whether its device can answer: a controller is live, or no network is needed. Only the server of a share can say that.
    pub(super) fn is_live(&self) -> bool {
        match &self.attachment {
            Attachment::Nvme { controllers, .. } => controllers.iter().any(|c| c.state == "live"),
            Attachment::Zvol { .. } | Attachment::Share => true,
        }
    }
}

/// Which kind of block device a volume has on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DeviceKind {
    /// A namespace that is connected by NVMe/TCP.
    Nvme,
    /// The zvol itself, because its pool is on this node.
    Zvol,
}

/// What a stage observes.
#[derive(Debug)]
pub(super) struct StageState {
    pub(super) device_kind: DeviceKind,
    pub(super) staging: PathState,
    /// Whether the staged mount allows writes; meaningless where nothing is mounted.
    pub(super) staging_access: Access,
    pub(super) controllers: Vec<nvme::Controller>,
    /// Where else the staged filesystem is mounted. Only looked for when the staged mount is stale.
    pub(super) used_at: Vec<PathBuf>,
}

/// What an unstage observes.
#[derive(Debug)]
pub(super) struct UnstageState {
    pub(super) staging: PathState,
    /// Whether the staged mount allows writes; meaningless where nothing is mounted.
    pub(super) staging_access: Access,
    /// The controllers that serve only this volume.
    pub(super) controllers: Vec<nvme::Controller>,
    /// Whether the volume is attached through a controller that stays.
    pub(super) is_pooled: bool,
    /// The controllers that a raw volume shares with others. A mounted one has them in `staging`.
    pub(super) shared_controllers: Vec<nvme::Controller>,
    /// The volume's namespaces that are still open exclusively, although nothing is mounted on the staging path.
    pub(super) busy_devices: Vec<String>,
    /// Whether the NFS server has not taken all data of the volume yet, although nothing is mounted on the staging path.
    pub(super) is_share_busy: bool,
    /// The volume's zvol if its pool is on this machine, and whether it accepts writes.
    pub(super) zvol: Option<(DevId, Access)>,
}

impl UnstageState {
    /// The controllers through which the volume is reached, including those that it shares with others.
    pub(super) fn all_controllers(&self) -> &[nvme::Controller] {
        match &self.staging {
            PathState::Mount(MountedDevice {
                source:
                    Source::Volume(AttachedVolume {
                        attachment: Attachment::Nvme { controllers, .. },
                        ..
                    }),
                ..
            }) => controllers,
            _ if self.controllers.is_empty() => &self.shared_controllers,
            _ => &self.controllers,
        }
    }

    /// Whether none of these controllers reaches its target at the moment.
    pub(super) fn is_cut_off(&self) -> bool {
        let controllers = self.all_controllers();
        !controllers.is_empty() && controllers.iter().all(|c| c.state != "live")
    }
}

/// What a publish observes.
#[derive(Debug)]
pub(super) struct PublishState {
    pub(super) device_kind: DeviceKind,
    pub(super) staging: PathState,
    /// Whether the staged mount allows writes; meaningless where nothing is mounted.
    pub(super) staging_access: Access,
    pub(super) target: PathState,
    /// Whether the target's mount allows writes; meaningless where nothing is mounted.
    pub(super) target_access: Access,
    /// Whether the staged mount can never serve this call ([`MountedDevice::is_unusable`]).
    pub(super) is_staging_unusable: bool,
    /// Number of errors that a staged ext4 has counted.
    pub(super) errors: u64,
    /// The device of a raw block volume, if it is attached.
    pub(super) device: Option<DevId>,
    /// Where the volume is published already. Only looked for when the access mode allows a single publish, and when the staged
    /// mount is unusable.
    pub(super) used_at: Vec<PathBuf>,
}

/// What an expand observes.
#[derive(Debug)]
pub(super) struct ExpandState {
    pub(super) path_state: PathState,
    /// Whether the mount allows writes; meaningless where nothing is mounted.
    pub(super) access: Access,
    /// The volume, if it is at the path.
    pub(super) volume: Option<AttachedVolume>,
}

pub(super) struct Observer<'a> {
    pub(super) node_id: &'a str,
    pub(super) sys: &'a Path,
    pub(super) dev: &'a Path,
    pub(super) proc: &'a Path,
    pub(super) devices: &'a Devices,
}

impl Observer<'_> {
    pub(super) fn for_stage(
        &self,
        request: &StageRequest,
        staging: &MountPoint,
    ) -> Result<StageState, Error> {
        let path_state = self.path_state(staging)?;
        let (target, device_kind) = (&request.target, self.device_kind(&request.target));
        let used_at = match &path_state {
            PathState::Mount(mounted) if mounted.is_stale(&request.volume, target, device_kind) => {
                self.other_mounts(Shown::Filesystem(mounted.dev), Some(staging))?
            }
            _ => Vec::new(),
        };
        Ok(StageState {
            device_kind,
            staging_access: mount_access(&path_state, staging)?,
            staging: path_state,
            controllers: self.devices.controllers(&request.target.nqn)?,
            used_at,
        })
    }

    pub(super) fn for_unstage(
        &self,
        volume: &str,
        staging: Option<&MountPoint>,
    ) -> Result<UnstageState, Error> {
        let (staging, staging_access) = match staging {
            Some(mount_point) => {
                let path_state = self.path_state(mount_point)?;
                let access = mount_access(&path_state, mount_point)?;
                (path_state, access)
            }
            None => (PathState::Missing, Access::ReadWrite),
        };
        let mut controllers = self.devices.per_volume_controllers(volume)?;
        if let PathState::Mount(MountedDevice {
            source: Source::Volume(found),
            ..
        }) = &staging
            && !found.is_pooled()
            && let Attachment::Nvme {
                controllers: of_mount,
                ..
            } = &found.attachment
        {
            let known = |c: &nvme::Controller| controllers.iter().any(|k| k.name == c.name);
            let missed: Vec<_> = of_mount.iter().filter(|c| !known(c)).cloned().collect();
            controllers.extend(missed);
        }
        let pooled_blocks = self.devices.pooled_blocks(volume);
        let is_pooled = !pooled_blocks.is_empty();
        let (mut busy_devices, mut shared_controllers) = (Vec::new(), Vec::new());
        let mut is_share_busy = false;
        if !matches!(staging, PathState::Mount(_)) {
            is_share_busy = self.share_of(volume)?.is_some();
            for name in self.devices.blocks(volume) {
                if block::is_held(&self.dev.join(&name))? {
                    busy_devices.push(name);
                }
            }
            for name in pooled_blocks {
                if let Source::Volume(AttachedVolume {
                    attachment: Attachment::Nvme { controllers, .. },
                    ..
                }) = self.identify_namespace(name)?
                {
                    shared_controllers.extend(controllers);
                }
            }
        }
        Ok(UnstageState {
            staging,
            staging_access,
            controllers,
            is_pooled,
            shared_controllers,
            busy_devices,
            is_share_busy,
            zvol: self.find_zvol(volume)?,
        })
    }

    pub(super) fn for_publish(
        &self,
        request: &PublishRequest,
        staging: &MountPoint,
        target: &MountPoint,
    ) -> Result<PublishState, Error> {
        let at_staging = self.path_state(staging)?;
        let at_target = self.path_state(target)?;
        let wanted = &request.stage.target;
        let device_kind = self.device_kind(wanted);
        let is_raw = wanted.content == Content::Raw;
        let device = match is_raw {
            true => self.find_device(wanted)?,
            false => None,
        };
        let staging_access = mount_access(&at_staging, staging)?;
        let is_staging_unusable = match &at_staging {
            PathState::Mount(staged) => {
                staged.is_unusable(staging_access, &request.stage, device_kind)
            }
            _ => false,
        };
        let is_single_writer = request.mode == AccessMode::SingleNodeSingleWriter;
        let used_at = match (&at_staging, device) {
            (_, Some(device)) if is_single_writer => self.binds_of(device)?,
            (PathState::Mount(staged), None) if is_single_writer || is_staging_unusable => {
                self.other_mounts(Shown::Filesystem(staged.dev), Some(staging))?
            }
            _ => Vec::new(),
        };
        Ok(PublishState {
            device_kind,
            is_staging_unusable,
            errors: match &at_staging {
                PathState::Mount(MountedDevice {
                    source: Source::Volume(staged),
                    ..
                }) => mount::ext4_errors(self.sys, &staged.block)?.unwrap_or(0),
                _ => 0,
            },
            staging_access,
            staging: at_staging,
            target_access: mount_access(&at_target, target)?,
            target: at_target,
            device,
            used_at,
        })
    }

    /// Finds the volume at a path. Nothing is mounted on the staging path of a raw block volume, so there it is looked up by its
    /// handle.
    pub(super) fn for_expand(
        &self,
        volume: &str,
        mount_point: &MountPoint,
        is_staging_path: bool,
    ) -> Result<ExpandState, Error> {
        let path_state = self.path_state(mount_point)?;
        let found = match &path_state {
            PathState::Mount(mounted) | PathState::BoundDevice(mounted) => match &mounted.source {
                Source::Volume(found) if found.owner.is_volume(volume) => Some(found.clone()),
                _ => None,
            },
            PathState::Directory if is_staging_path => self.find_attached(volume)?,
            _ => None,
        };
        Ok(ExpandState {
            access: mount_access(&path_state, mount_point)?,
            path_state,
            volume: found,
        })
    }

    /// Finds the attached device of a volume by the volume's handle alone.
    pub(super) fn find_attached(&self, volume: &str) -> Result<Option<AttachedVolume>, Error> {
        let mut devices = Vec::new();
        for block in self.devices.blocks(volume) {
            devices.extend(block::number(self.sys, &block)?);
        }
        devices.extend(
            self.devices
                .zvols()
                .find_by_handle(volume)?
                .map(|zvol| zvol.id),
        );
        for device in devices {
            match self.identify(device)? {
                Source::Volume(found) if found.owner.is_volume(volume) => return Ok(Some(found)),
                _ => {}
            }
        }
        Ok(None)
    }

    pub(super) fn device_kind(&self, target: &Target) -> DeviceKind {
        if target.owner_node == self.node_id {
            DeviceKind::Zvol
        } else {
            DeviceKind::Nvme
        }
    }

    pub(super) fn path_state(&self, mount_point: &MountPoint) -> Result<PathState, Error> {
        let Some(state) = mount::state_at(mount_point.parent.as_fd(), &mount_point.name)? else {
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
        self.identify_namespace(block)
    }

    fn identify_namespace(&self, block: String) -> Result<Source, Error> {
        let Some(subsystem) = nvme::subsystem_of(self.sys, &block)? else {
            return Ok(Source::Foreign);
        };
        if Subsystem::parse(&subsystem.nqn).is_none() {
            return Ok(Source::Foreign);
        }
        // A multipath head that no controller leads to never answers again.
        if subsystem.controllers.is_empty() {
            return Ok(Source::Gone);
        }
        let Some(namespace) = nvme::namespace(self.sys, &block)? else {
            return Ok(Source::Gone);
        };
        let Some(owner) = Owner::of_namespace(&namespace, &subsystem.nqn) else {
            return Ok(Source::Foreign);
        };
        let controllers = self
            .devices
            .read_controllers(subsystem.controllers, &subsystem.nqn)?;
        Ok(Source::Volume(AttachedVolume {
            owner,
            block,
            attachment: Attachment::Nvme {
                namespace,
                controllers,
            },
        }))
    }

    /// The device that a publish context describes; `None` if it is not attached.
    fn find_device(&self, target: &Target) -> Result<Option<DevId>, Error> {
        match self.device_kind(target) {
            DeviceKind::Zvol => {
                let zvols = self.devices.zvols();
                let zvol = zvols.wait_for(&target.dataset, Instant::now() + DEVICE_TIMEOUT)?;
                Ok(zvol.map(|zvol| zvol.id))
            }
            DeviceKind::Nvme => match self.find_namespace(target)? {
                Some(namespace) => Ok(block::number(self.sys, &namespace.block)?),
                None => Ok(None),
            },
        }
    }

    /// The namespace of a publish context. One that replaces another after a lost write cache has the same UUID, and the kernel
    /// passes it over in a scan that still finds the old one. So it is asked to scan again.
    fn find_namespace(&self, target: &Target) -> Result<Option<nvme::Namespace>, Error> {
        let events = self.devices.watch_namespace(target.namespace_uuid);
        let mut found = self.devices.namespace(target.namespace_uuid)?;
        if found.is_some() {
            return Ok(found);
        }
        let mut controllers = self.devices.controllers(&target.nqn)?;
        controllers.retain(|c| c.state == "live");
        for controller in &controllers {
            nvme::rescan(self.sys, &controller.name)?;
        }
        let end = Instant::now() + DEVICE_TIMEOUT;
        while found.is_none() && !controllers.is_empty() && events.wait(end) {
            found = self.devices.namespace(target.namespace_uuid)?;
        }
        Ok(found)
    }

    /// The volume's zvol if its pool is on this machine, and whether it accepts writes. Fails while that pool is suspended, and
    /// the unstage with it: this machine may still have something to write to the zvol, and finds out only by opening it.
    fn find_zvol(&self, volume: &str) -> Result<Option<(DevId, Access)>, Error> {
        let Some(zvol) = self.devices.zvols().find_by_handle(volume)? else {
            return Ok(None);
        };
        let extent = block::extent(self.sys, &block::kernel_name(self.sys, zvol.id)?)?;
        Ok(extent.map(|extent| (zvol.id, extent.access)))
    }

    /// Where the node of a device is bind-mounted.
    pub(super) fn binds_of(&self, device: DevId) -> Result<Vec<PathBuf>, Error> {
        let name = block::kernel_name(self.sys, device)?;
        let shown = Shown::Node {
            filesystem: mount::filesystem_of(self.dev)?,
            name: &name,
        };
        self.other_mounts(shown, None)
    }

    /// The device number of a filesystem volume that is mounted here, or was detached and still has data to write.
    pub(super) fn share_of(&self, volume: &str) -> Result<Option<DevId>, Error> {
        let (mounted, tag) = (nfs::mounted(self.proc)?, names::tag(volume));
        let found = mounted.iter().find(|m| share::tag_of(&m.id) == tag);
        Ok(found.map(|m| m.device))
    }

    /// The paths on which it is mounted, except for one. Where kubelet's directory is itself mounted at several places, the kernel
    /// mounts a volume at all of them: such a copy has the last two names of the path, and is left out too.
    pub(super) fn other_mounts(
        &self,
        shown: Shown<'_>,
        except: Option<&MountPoint>,
    ) -> Result<Vec<PathBuf>, Error> {
        let except = except.map(|mount_point| last_names(&mount_point.path));
        let mounts = mount::mounts_of(self.proc, shown)?;
        let paths = mounts.into_iter().map(|m| m.path);
        Ok(paths
            .filter(|path| Some(last_names(path)) != except)
            .collect())
    }
}

fn last_names(path: &Path) -> [Option<&OsStr>; 2] {
    [path.parent().and_then(Path::file_name), path.file_name()]
}

/// The paths on which the whole filesystem of a device is mounted. A mount of one of its directories is left out: kubelet
/// makes such a mount for each `subPath` of a container.
pub(super) fn whole_mounts(proc: &Path, device: DevId) -> Result<Vec<PathBuf>, SysError> {
    let mounts = mount::mounts(&proc.join("self"))?.into_iter();
    let whole = mounts.filter(|m| m.device == device && m.root == Path::new("/"));
    Ok(whole.map(|m| m.path).collect())
}

/// Whether the mount at a path allows writes.
fn mount_access(path_state: &PathState, mount_point: &MountPoint) -> Result<Access, Error> {
    match path_state {
        // The answer would have to come from the server, which may be away.
        PathState::Mount(MountedDevice {
            source:
                Source::Volume(AttachedVolume {
                    attachment: Attachment::Share,
                    ..
                }),
            ..
        }) => Ok(Access::ReadWrite),
        PathState::Mount(MountedDevice {
            source: Source::Volume(_),
            ..
        })
        | PathState::BoundDevice(_) => Ok(mount::access_at(
            mount_point.parent.as_fd(),
            &mount_point.name,
        )?),
        _ => Ok(Access::ReadWrite),
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::NVME;
    use super::*;

    #[test]
    fn a_mounted_directory_of_a_volume_does_not_count_as_the_volume() {
        let proc = tempfile::tempdir().unwrap();
        std::fs::create_dir(proc.path().join("self")).unwrap();
        let table = "\
            1 0 259:0 /db /k/pods/1/volume-subpaths/pv/db/0 rw shared:1 - ext4 /dev/x rw\n\
            2 0 259:0 / /k/pods/1/volumes/kubernetes.io~csi/pv/mount rw shared:1 - ext4 /dev/x rw\n\
            3 0 259:1 / /k/other rw shared:1 - ext4 /dev/y rw\n";
        std::fs::write(proc.path().join("self/mountinfo"), table).unwrap();
        let expected = Path::new("/k/pods/1/volumes/kubernetes.io~csi/pv/mount");
        assert_eq!(whole_mounts(proc.path(), NVME).unwrap(), [expected]);
    }
}
