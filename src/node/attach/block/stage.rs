//! NodeStageVolume for block volumes. This file reads the current state and runs the steps that NVMe and local zvols
//! share: verify, mount and grow.

use std::os::fd::AsFd;
use std::path::Path;

use zvolt_kernel::SysError;
use zvolt_kernel::block::DevId;
use zvolt_kernel::error::Errno;
use zvolt_kernel::mount::{self, Access, FsMount};

use super::stage_plan::StageState;
use super::verify::{NEEDS_REPLAY, VerifiedDevice};
use super::{ExpectedDevice, grow};
use crate::model::volume::FsType;
use crate::model::{mount_options, names};
use crate::node::attach::nvme::connection::Entrance;
use crate::node::attach::{Stage, labels};
use crate::node::observe::{DeviceKind, PathState, mount_access};
use crate::node::{Error, ErrorKind};

pub(crate) fn observe(stage: &Stage<'_>, device_kind: DeviceKind) -> Result<StageState, Error> {
    let observer = stage.node.observer();
    let expected = ExpectedDevice::new(stage.request, device_kind);
    let staging = observer.path_state(&stage.staging)?;
    let used_at = match &staging {
        PathState::Mount(mounted) if expected.is_stale(mounted) => {
            observer.published_at(mounted.dev, &stage.staging)?
        }
        _ => Vec::new(),
    };
    Ok(StageState {
        staging_access: mount_access(&staging, &stage.staging)?,
        staging,
        controllers: Entrance::of(stage.request).controllers(stage.node)?,
        used_at,
    })
}

/// The device of a stage in progress. It is first found, then verified, then mounted.
pub(crate) struct StagedDevice<'a> {
    stage: &'a Stage<'a>,
    pub(crate) expected: ExpectedDevice<'a>,
    /// Set by the step that waits for the device.
    pub(crate) id: Option<DevId>,
    verified: Option<VerifiedDevice>,
    pub(crate) is_mounted: bool,
}

impl<'a> StagedDevice<'a> {
    pub(crate) fn new(stage: &'a Stage<'a>, device_kind: DeviceKind) -> Self {
        Self {
            stage,
            expected: ExpectedDevice::new(stage.request, device_kind),
            id: None,
            verified: None,
            is_mounted: false,
        }
    }

    pub(crate) fn found(&self) -> Result<DevId, Error> {
        self.id
            .ok_or_else(|| Error::internal("the device was not waited for"))
    }

    pub(crate) fn verify(&mut self) -> Result<(), Error> {
        let verified = self.expected.verify(self.stage.node, self.found()?)?;
        let awaits_replay = verified.superblock.is_some_and(|s| s.needs_recovery);
        if awaits_replay && self.stage.request.access == Access::ReadOnly {
            return Err(self.expected.refuse(&verified.node.path, NEEDS_REPLAY));
        }
        self.verified = Some(verified);
        Ok(())
    }

    pub(crate) fn verified(&self) -> Result<&VerifiedDevice, Error> {
        self.verified
            .as_ref()
            .ok_or_else(|| Error::internal("the device was not verified"))
    }

    pub(crate) fn mount(&mut self) -> Result<(), Error> {
        let (request, staging) = (self.stage.request, &self.stage.staging);
        let (fs_type, _) = self.expected.expected_filesystem()?;
        let VerifiedDevice { id, node, .. } = self.verified()?;
        let (id, source) = (*id, node.path.clone());
        let mut options = self.mount_options(fs_type);
        labels::drop_if_unusable(self.stage.node, &mut options)?;
        let mount = FsMount {
            fs_type: fs_type.as_str(),
            source: &source,
            access: request.access,
            options: &options,
        };
        mount::mount_at(&mount, staging.parent.as_fd(), &staging.name).map_err(|error| {
            let kind = match error.errno {
                Errno::EINVAL if !request.mount_flags.is_empty() => ErrorKind::InvalidArgument,
                Errno::EROFS => return self.expected.refuse(&source, NEEDS_REPLAY),
                Errno::EBUSY => ErrorKind::FailedPrecondition,
                _ => ErrorKind::Internal,
            };
            match advice(&error, &request.target.dataset, &request.target.owner_node) {
                Some(advice) => Error::new(kind, format!("{advice}: {error}")),
                None => Error::new(kind, error.to_string()),
            }
        })?;
        self.is_mounted = true;
        self.check_mounted_device(id, &source)
    }

    /// Checks that the mounted device is the verified one, because `mount` was given only a path.
    fn check_mounted_device(&mut self, id: DevId, source: &Path) -> Result<(), Error> {
        let staging = &self.stage.staging;
        let seen = mount::state_at(staging.parent.as_fd(), &staging.name)?;
        match seen {
            Some(seen) if seen.is_mount_root && seen.dev == id => Ok(()),
            _ => {
                staging.unmount(self.stage.deadline)?;
                self.is_mounted = false;
                Err(self.expected.refuse(source, "another device took its name"))
            }
        }
    }

    fn mount_options(&self, fs_type: FsType) -> Vec<String> {
        let mut options = mount_options::for_zvol(fs_type, &self.stage.request.mount_flags);
        if (fs_type, self.stage.request.access) == (FsType::Ext4, Access::ReadOnly) {
            // With `noload` there is no journal, and ext4 would refuse a class that has `commit=30`, for example.
            options.retain(|option| !mount_options::needs_journal(option));
        }
        let mut add = |option: &str| {
            if !options.iter().any(|o| o == option) {
                options.push(option.to_owned());
            }
        };
        match (fs_type, self.stage.request.access) {
            // An XFS clone has the UUID of its origin, and both may be mounted on this node.
            (FsType::Xfs, Access::ReadWrite) => add("nouuid"),
            (FsType::Xfs, Access::ReadOnly) => {
                add("nouuid");
                // A read-only mount must never replay the log (rule 5). If the device is read-only, the kernel already
                // refuses to mount a filesystem that needs a replay. If the device is writable, we need `norecovery`,
                // which mounts the filesystem without replaying its log.
                if !self.stage.request.target.read_only.is_set() {
                    add("norecovery");
                }
            }
            (FsType::Ext4, Access::ReadOnly) => add("noload"), // rule 5
            (FsType::Ext4, Access::ReadWrite) => {}
        }
        options
    }

    /// Grows the filesystem, which may be smaller than its device after the volume was restored or expanded.
    pub(crate) fn grow(&self) -> Result<(), Error> {
        let superblock = self.verified.as_ref().and_then(|v| v.superblock);
        let size = superblock.map(|s| s.size_bytes);
        let stage = self.stage;
        grow::grow(stage.node, &stage.request.volume, &stage.staging, size)
    }
}

/// What a failed mount of the zvol `dataset` on `host` means, and what to do about it.
fn advice(error: &SysError, dataset: &str, host: &str) -> Option<String> {
    let pool = names::pool_of(dataset);
    let remedy = format!("free space there (zfs list -r -o space,quota {pool})");
    // ext4 returns EIO for every failed write, but the block layer logs the target's "capacity exceeded" in these words.
    let is_full = error.errno == Errno::ENOSPC || error.detail.contains("space allocation error");
    Some(match error.errno {
        Errno::EBUSY => "end the other use of the device, and keep multipathd and LVM away from it as zvolt doctor says".to_owned(),
        Errno::EIO | Errno::ENOSPC if is_full => format!("pool {pool} on {host} is full: {remedy}"),
        // ZFS gives a zvol the same error for an exceeded quota as for a broken disk.
        Errno::EIO => format!("pool {pool} on {host}, or a quota in it, is full, unless its disks or the connection have failed: {remedy}, or see zpool status {pool}"),
        Errno::EUCLEAN | Errno::EBADMSG => format!("the filesystem is damaged: stop its pods, take a snapshot, and run xfs_repair or e2fsck on /dev/zvol/{dataset} on {host}"),
        _ => return None,
    })
}
