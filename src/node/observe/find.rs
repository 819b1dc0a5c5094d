//! Finds the device of a volume, from its handle or its publish context.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use zvolt_kernel::block::{self, DevId};
use zvolt_kernel::mount::{self, Access, Mount};
use zvolt_kernel::{nfs, nvme};

use super::{AttachedVolume, DeviceKind, Observer, PathState, Source, any_live, mount_access};
use crate::model::publish::Target;
use crate::model::share::Share;
use crate::model::{names, share};
use crate::node::Error;
use crate::node::devices::layer;
use crate::node::paths::MountPoint;

/// How long we wait to find the device of a staged volume. A zvol may lack its udev link, and a namespace may need a rescan.
const DEVICE_TIMEOUT: Duration = Duration::from_secs(2);

/// What is at a path where a volume is expected.
#[derive(Debug)]
pub(crate) struct VolumeAtPath {
    pub(crate) path_state: PathState,
    /// Whether the mount allows writes; meaningless where nothing is mounted.
    pub(crate) access: Access,
    /// The volume, if it is at the path.
    pub(crate) volume: Option<AttachedVolume>,
}

impl Observer<'_> {
    /// Finds the volume at a path. A raw block volume has no mount on its staging path, so in that case we look it up by its handle.
    pub(crate) fn find_at(
        &self,
        volume: &str,
        mount_point: &MountPoint,
        is_staging_path: bool,
    ) -> Result<VolumeAtPath, Error> {
        let path_state = self.path_state(mount_point)?;
        let found = match &path_state {
            PathState::Directory if is_staging_path => self.find_attached(volume)?,
            other => other.device().and_then(|m| m.of_volume(volume)).cloned(),
        };
        Ok(VolumeAtPath {
            access: mount_access(&path_state, mount_point)?,
            path_state,
            volume: found,
        })
    }

    /// Finds the attached device of a volume by the volume's handle alone.
    pub(crate) fn find_attached(&self, volume: &str) -> Result<Option<AttachedVolume>, Error> {
        for device in self.devices_of(volume)? {
            match self.identify(device)? {
                Source::Volume(found) if found.owner.is_volume(volume) => return Ok(Some(found)),
                _ => {}
            }
        }
        Ok(None)
    }

    /// The block devices of the volume, with the layers on them.
    pub(crate) fn devices_of(&self, volume: &str) -> Result<Vec<DevId>, Error> {
        let mut devices = Vec::new();
        for name in self.devices.blocks(volume) {
            devices.extend(block::number(self.sys, &name)?);
            devices.extend(layer::number_above(self.sys, &name)?);
        }
        let zvol = self.devices.zvols().find_by_handle(volume)?;
        devices.extend(zvol.map(|zvol| zvol.id));
        Ok(devices)
    }

    /// The device that a publish context describes; `None` if it is not attached.
    pub(crate) fn find_device(
        &self,
        target: &Target,
        kind: DeviceKind,
    ) -> Result<Option<DevId>, Error> {
        match kind {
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

    /// Finds the namespace of a publish context, and requests a rescan if it is missing. After a lost write cache, the namespace is
    /// replaced by one with the same UUID. The kernel skips the new namespace if its scan still finds the old one.
    fn find_namespace(&self, target: &Target) -> Result<Option<nvme::Namespace>, Error> {
        let events = self.devices.watch_namespace(target.namespace_uuid);
        let mut found = self.devices.namespace(target.namespace_uuid)?;
        if found.is_some() {
            return Ok(found);
        }
        let is_scanning = self.rescan(&self.devices.controllers(&target.nqn)?)?;
        let end = Instant::now() + DEVICE_TIMEOUT;
        while found.is_none() && is_scanning && events.wait(end) {
            found = self.devices.namespace(target.namespace_uuid)?;
        }
        Ok(found)
    }

    /// Asks each live controller to scan for new and changed namespaces. Returns whether any controller was live.
    pub(crate) fn rescan(&self, controllers: &[nvme::Controller]) -> Result<bool, Error> {
        for controller in controllers.iter().filter(|c| c.state == "live") {
            nvme::rescan(self.sys, &controller.name)?;
            self.devices.note_scan(&controller.subsystem_nqn);
        }
        Ok(any_live(controllers))
    }

    /// The volume's zvol, if its pool is on this machine, and whether it accepts writes. Fails while that pool is suspended, which makes
    /// the unstage fail too. This is intended: there may be unwritten data for the zvol, and we can only find out by opening it.
    pub(crate) fn find_zvol(&self, volume: &str) -> Result<Option<(DevId, Access)>, Error> {
        let Some(zvol) = self.devices.zvols().find_by_handle(volume)? else {
            return Ok(None);
        };
        let extent = block::extent(self.sys, &block::kernel_name(self.sys, zvol.id)?)?;
        Ok(extent.map(|extent| (zvol.id, extent.access)))
    }

    /// The device number of a filesystem volume that is mounted here, or was detached and still has data to write.
    pub(crate) fn share_of(&self, volume: &str) -> Result<Option<DevId>, Error> {
        let (mounted, tag) = (nfs::mounted(self.proc)?, names::tag(volume));
        let found = mounted.iter().find(|m| share::tag_of(&m.id) == tag);
        Ok(found.map(|m| m.device))
    }

    /// The server of the filesystem volume with this device number. This reads the whole mount table.
    pub(crate) fn server_of(&self, device: DevId) -> Result<Option<IpAddr>, Error> {
        let mounts = mount::mounts(&self.proc.join("self"))?;
        let mounted = mounts.iter().find(|mounted| mounted.device == device);
        Ok(mounted.and_then(server_and_share).map(|(server, _)| server))
    }
}

/// If this is the NFS mount of a filesystem volume, returns its server and share. The mount source looks like `10.0.0.1:/pvc-1.…`.
pub(crate) fn server_and_share(mounted: &Mount) -> Option<(IpAddr, Share)> {
    let (server, path) = mounted.source.rsplit_once(":/")?;
    let share = Share::parse_name(path).filter(|_| mounted.fs_type == "nfs4")?;
    Some((server.trim_matches(['[', ']']).parse().ok()?, share))
}
