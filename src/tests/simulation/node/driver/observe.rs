//! Reads the kernel's state into the types that the plans take. Mirrors `node/observe/` and `node/inspect/faults.rs`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use zvolt_kernel::block::DevId;
use zvolt_kernel::mount::Access;
use zvolt_kernel::nvme;

use crate::model::healing::{Cause, MountState};
use crate::node::decisions::left_behind::is_guest;
use crate::node::decisions::{
    AttachedVolume, Attachment, MountedDevice, Owner, PathState, Source, merge,
};
use crate::tests::simulation::node::kernel::State;
use crate::tests::simulation::node::kernel::mounts::{Backing, Filesystem, STAGING};
use crate::tests::simulation::node::kernel::nvme::number_of;

pub(super) fn device_of(disk: u32) -> DevId {
    DevId {
        major: 259,
        minor: disk,
    }
}

impl State {
    pub(super) fn path_state(&self, volume: &str, place: &str) -> PathState {
        let Some((number, filesystem)) = self.mounted(volume, place) else {
            return PathState::Missing;
        };
        let on_disk = |disk| MountedDevice {
            dev: device_of(disk),
            source: self.identify(disk).map_or(Source::Gone, Source::Volume),
        };
        match &filesystem.backing {
            Backing::Disk(disk) => PathState::Mount(on_disk(*disk)),
            Backing::RawDisk(disk) => PathState::BoundDevice(on_disk(*disk)),
            Backing::Share(target) => PathState::Mount(MountedDevice {
                dev: DevId {
                    major: 0,
                    minor: number,
                },
                source: Source::Volume(AttachedVolume {
                    owner: Owner::Handle(target.share.handle.clone()),
                    block: String::new(),
                    attachment: Attachment::Share,
                }),
            }),
        }
    }

    pub(super) fn identify(&self, number: u32) -> Option<AttachedVolume> {
        let disk = self
            .nvme
            .disks
            .get(&number)
            .filter(|disk| disk.has_device)?;
        let namespace = nvme::Namespace {
            block: format!("disk{number}"),
            uuid: Some(disk.uuid),
            nguid: Some(disk.nguid),
            nsid: disk.nsid,
        };
        let mut controllers = self.nvme.controllers_of(&disk.nqn);
        if controllers.iter().any(is_guest) {
            controllers.retain(|c| disk.paths.contains_key(&number_of(c)));
        }
        Some(AttachedVolume {
            owner: Owner::of_namespace(&namespace, &disk.nqn)?,
            block: namespace.block.clone(),
            attachment: Attachment::Nvme {
                namespace,
                controllers,
            },
        })
    }

    pub(super) fn disks_of(&self, volume: &str) -> BTreeMap<u32, AttachedVolume> {
        let owners = Owner::candidates(volume);
        let all = self
            .nvme
            .disks
            .keys()
            .filter_map(|disk| Some((*disk, self.identify(*disk)?)));
        all.filter(|(_, found)| owners.contains(&found.owner))
            .collect()
    }

    pub(super) fn access_at(&self, volume: &str, place: &str) -> Access {
        self.mounted(volume, place)
            .map_or(Access::ReadWrite, |(_, found)| found.mounts[place])
    }

    /// The pods that have the staged filesystem.
    pub(super) fn published_at(&self, volume: &str) -> Vec<PathBuf> {
        let staged = self.mounted(volume, STAGING).into_iter();
        staged
            .flat_map(|(_, found)| found.pods())
            .map(PathBuf::from)
            .collect()
    }

    /// The places that the driver finds from the volume's devices. A disk that is gone no longer says whose it was.
    pub(super) fn mounts_of(&self, volume: &str) -> impl Iterator<Item = &String> {
        self.filesystems_of(volume)
            .filter(|found| !self.has_lost_disk(found))
            .flat_map(|found| found.mounts.keys())
    }

    fn has_lost_disk(&self, filesystem: &Filesystem) -> bool {
        filesystem
            .disk()
            .is_some_and(|disk| !self.nvme.disks.contains_key(&disk))
    }

    pub(super) fn mount_states(
        &self,
        is_wanted: &dyn Fn(&str) -> bool,
    ) -> BTreeMap<String, MountState> {
        let mut states = BTreeMap::new();
        for filesystem in self.filesystems.values() {
            if !filesystem.mounts.is_empty()
                && is_wanted(&filesystem.volume)
                && let Some(state) = self.state_of(filesystem)
            {
                let known = states.remove(&filesystem.volume);
                states.insert(
                    filesystem.volume.clone(),
                    known.into_iter().fold(state, merge),
                );
            }
        }
        states
    }

    fn state_of(&self, filesystem: &Filesystem) -> Option<MountState> {
        let cause = match filesystem.backing {
            Backing::Share(_) => self.is_stale(filesystem)?.then_some(Cause::StaleRoot),
            _ if self.has_lost_disk(filesystem) => Some(Cause::DeviceGone),
            _ => filesystem
                .failure
                .as_ref()
                .map(|_| Cause::FilesystemShutDown),
        };
        let pods = Vec::from_iter(filesystem.pods().cloned());
        (!pods.is_empty() || cause.is_some_and(Cause::is_of_filesystem))
            .then_some(MountState { cause, pods })
    }
}
