//! The steps of an expand: they wait for the device to grow, and then grow the filesystem.

use std::os::fd::AsFd;
use std::time::Instant;

use zvolt_kernel::{block, format, mount, nvme, probe};

use super::super::observe::{AttachedVolume, Attachment};
use super::super::paths::MountPoint;
use super::super::plan::how_it_is_repaired;
use super::super::waiters::Waiter;
use super::super::{Error, ErrorKind, ExpandRequest, Node};

/// How many bytes at the end of its device a filesystem may leave unused, because its last group would be too small. The
/// groups of ext4 have 128 MiB with blocks of 4 KiB. XFS leaves less.
const MAX_UNUSED_BYTES: u64 = 128 << 20;

/// The state of a running expand.
#[derive(Debug)]
pub(super) struct ExpandRun<'a> {
    request: &'a ExpandRequest,
    volume: &'a AttachedVolume,
    disk_events: Waiter<String>,
    /// The device's size in bytes, read back.
    pub(super) capacity: u64,
}

impl<'a> ExpandRun<'a> {
    /// Registers the waiter before the size is read, so that no event is missed.
    pub(super) fn new(node: &Node, request: &'a ExpandRequest, volume: &'a AttachedVolume) -> Self {
        Self {
            request,
            volume,
            disk_events: node.devices.watch_disk(&volume.block),
            capacity: 0,
        }
    }

    /// Waits for the uevent that the kernel sends for a new size, after an event from the target or from ZFS. Asks for one
    /// rescan, in case that event was lost.
    pub(super) fn await_size(&mut self, node: &Node, deadline: Instant) -> Result<(), Error> {
        let sys = &node.config.roots.sys;
        let mut rescanned = false;
        loop {
            let Some(extent) = block::extent(sys, &self.volume.block)? else {
                return Err(Error::new(
                    ErrorKind::Unavailable,
                    format!("/dev/{} is gone: call again", self.volume.block),
                ));
            };
            if extent.bytes >= self.request.required_bytes {
                self.capacity = extent.bytes;
                return self.check_limit();
            }
            if !rescanned {
                rescanned = true;
                self.rescan(node)?;
            }
            if !self.disk_events.wait(deadline) {
                return Err(Error::new(
                    ErrorKind::DeadlineExceeded,
                    format!(
                        "/dev/{} has {} bytes, but volume {} must have {}: either ControllerExpandVolume has not run, or the target \
                         has not announced the new size (revalidate_size of its namespace)",
                        self.volume.block,
                        extent.bytes,
                        self.request.volume,
                        self.request.required_bytes
                    ),
                ));
            }
        }
    }

    /// Refuses to grow a filesystem over data that lies behind it. Only an import can have any.
    pub(super) fn check_room(&self, node: &Node, mount_point: &MountPoint) -> Result<(), Error> {
        let roots = &node.config.roots;
        let Some(id) = block::number(&roots.sys, &self.volume.block)? else {
            return Err(mount_gone_error(mount_point));
        };
        let device = block::node(&roots.sys, &roots.dev, id)?;
        let root = mount::open_root(mount_point.parent.as_fd(), &mount_point.name)?;
        let kind = format::mounted_kind(root.as_fd(), &mount_point.path)?;
        // Asked for no size, this only reads the one that the filesystem has. The superblock of XFS may still have an older one.
        let size = format::grow(kind, root.as_fd(), &device.path, 0)
            .map_err(|error| Error::new(ErrorKind::Internal, error.to_string()))?;
        let Some(at) = probe::find_data(&device.open()?, &device.path, size..self.capacity)? else {
            return Ok(());
        };
        Err(Error::new(
            ErrorKind::FailedPrecondition,
            format!(
                "the {} of volume {} is not grown: it ends at byte {size}, and there is other data at byte {at}, such as the \
                 metadata of md or DRBD: see \"Expansion\" in docs/import.md",
                kind.name(),
                self.request.volume
            ),
        ))
    }

    pub(super) fn grow(&self, node: &Node, mount_point: &MountPoint) -> Result<(), Error> {
        grow(node, &self.request.volume, mount_point, None)
    }

    fn rescan(&self, node: &Node) -> Result<(), Error> {
        let Attachment::Nvme { controllers, .. } = &self.volume.attachment else {
            return Ok(()); // ZFS sets the size of its own device.
        };
        for controller in controllers.iter().filter(|c| c.state == "live") {
            nvme::rescan(&node.config.roots.sys, &controller.name)?;
        }
        Ok(())
    }

    fn check_limit(&self) -> Result<(), Error> {
        match self.request.limit_bytes {
            Some(limit) if self.capacity > limit => Err(Error::new(
                ErrorKind::OutOfRange,
                format!(
                    "volume {} has {} bytes, more than limit_bytes={limit}, and never shrinks",
                    self.request.volume, self.capacity
                ),
            )),
            _ => Ok(()),
        }
    }
}

/// Grows the mounted filesystem to the size of its device, and reads its size back (rule 9). `known_size` is the size in its
/// superblock, if that was read already. Never shrinks a filesystem, and does nothing to one that is large enough.
pub(super) fn grow(
    node: &Node,
    volume: &str,
    mount_point: &MountPoint,
    known_size: Option<u64>,
) -> Result<(), Error> {
    let roots = &node.config.roots;
    let Some(state) = mount::state_at(mount_point.parent.as_fd(), &mount_point.name)? else {
        return Err(mount_gone_error(mount_point));
    };
    let name = block::kernel_name(&roots.sys, state.dev)?;
    let Some(extent) = block::extent(&roots.sys, &name)? else {
        return Err(mount_gone_error(mount_point));
    };
    if known_size.is_some_and(|size| size >= extent.bytes) {
        return Ok(());
    }
    let device = block::node(&roots.sys, &roots.dev, state.dev)?;
    let root = mount::open_root(mount_point.parent.as_fd(), &mount_point.name)?;
    let kind = format::mounted_kind(root.as_fd(), &mount_point.path)?;
    let grown = format::grow(kind, root.as_fd(), &device.path, extent.bytes);
    let size = grown.map_err(|error| match mount::ext4_errors(&roots.sys, &name) {
        // The kernel answers EPERM, which alone would look like a missing capability (`ext4_resize_begin`).
        Ok(Some(errors)) if errors > 0 => Error::new(
            ErrorKind::FailedPrecondition,
            format!(
                "{error}; the ext4 on {} has met {errors} errors and cannot grow before it is repaired: stop the pods that \
                 use the volume, and {}",
                mount_point.path.display(),
                how_it_is_repaired(volume)
            ),
        ),
        _ => Error::new(ErrorKind::Internal, error.to_string()),
    })?;
    if size.saturating_add(MAX_UNUSED_BYTES) > extent.bytes {
        return Ok(());
    }
    Err(Error::new(
        ErrorKind::Internal,
        format!(
            "the {} on {} has {size} bytes after it was grown, and {} has {}: call again; dmesg may have the reason",
            kind.name(),
            mount_point.path.display(),
            device.path.display(),
            extent.bytes
        ),
    ))
}

fn mount_gone_error(mount_point: &MountPoint) -> Error {
    Error::new(
        ErrorKind::Unavailable,
        format!(
            "what was mounted on {} is gone: call again",
            mount_point.path.display()
        ),
    )
}
