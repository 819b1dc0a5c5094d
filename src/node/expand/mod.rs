//! NodeExpandVolume: waits for the device to grow, and then grows the filesystem.

pub(super) mod plan;

use std::os::fd::AsFd;
use std::time::Instant;

use zvolt_kernel::{block, format, mount, probe};

use super::attach::block::grow::{grow, mount_gone_error};
use super::devices::Waiter;
use super::devices::layer::Layer;
use super::observe::{AttachedVolume, Attachment};
use super::paths::MountPoint;
use super::{Error, ExpandRequest, Node};
use crate::ops;

use plan::Step;

impl Node {
    /// Waits until the device has its new size and grows the filesystem to it. Returns the device's size in bytes.
    pub fn expand(&self, request: &ExpandRequest, deadline: Instant) -> Result<u64, Error> {
        self.run_operation("NodeExpandVolume", &request.volume, deadline, |timeline| {
            let mount_point = self
                .paths
                .resolve_existing(&request.volume, &request.path)?;
            let is_staging = request
                .staging_path
                .as_ref()
                .is_none_or(|path| *path == request.path);
            let observed = timeline.step("observe", || {
                self.observer()
                    .find_at(&request.volume, &mount_point, is_staging)
            })?;
            let plan = plan::expand(request, &observed)?;
            let Some(volume) = &observed.volume else {
                return Ok(0); // Not reached: `plan::expand` fails without a volume.
            };
            if volume.attachment == Attachment::Share {
                return Ok(0); // An NFS client sees the new quota by itself.
            }
            let mut run = ExpandRun::new(self, request, volume);
            ops::run(timeline, deadline, &plan, |step| match step {
                Step::AwaitSize => run.await_size(self, deadline),
                Step::GrowLayer => run.grow_layer(self, &mount_point, deadline),
                Step::CheckRoom => run.check_room(self, &mount_point),
                Step::Grow => grow(self, &request.volume, &mount_point, None),
            })?;
            Ok(run.capacity)
        })
    }
}

/// The state of a running expand.
#[derive(Debug)]
struct ExpandRun<'a> {
    request: &'a ExpandRequest,
    volume: &'a AttachedVolume,
    disk_events: Waiter<String>,
    /// The device's size in bytes, read back.
    capacity: u64,
}

impl<'a> ExpandRun<'a> {
    /// Registers the waiter before the size is read, so that no event is missed.
    fn new(node: &Node, request: &'a ExpandRequest, volume: &'a AttachedVolume) -> Self {
        Self {
            request,
            volume,
            disk_events: node.devices.watch_disk(&volume.block),
            capacity: 0,
        }
    }

    /// Waits until the device has the requested size. The kernel sends a uevent when the target or ZFS reports a new size. We also request
    /// one rescan, in case the target's notification was lost.
    fn await_size(&mut self, node: &Node, deadline: Instant) -> Result<(), Error> {
        let sys = &node.config.roots.sys;
        let mut rescanned = false;
        loop {
            let Some(extent) = block::extent(sys, &self.volume.block)? else {
                return Err(Error::unavailable(format!(
                    "/dev/{} is gone: call again",
                    self.volume.block
                )));
            };
            if extent.bytes >= self.request.required_bytes {
                self.capacity = extent.bytes;
                return self.check_limit();
            }
            if !rescanned {
                rescanned = true;
                // A zvol has no controllers: ZFS sets the size of its own device.
                node.observer().rescan(self.volume.controllers())?;
            }
            if !self.disk_events.wait(deadline) {
                return Err(Error::deadline_exceeded(format!(
                    "/dev/{} has {} bytes, but volume {} must have {}: either ControllerExpandVolume has not run, or the target \
                     has not announced the new size (revalidate_size of its namespace)",
                    self.volume.block,
                    extent.bytes,
                    self.request.volume,
                    self.request.required_bytes
                )));
            }
        }
    }

    fn grow_layer(
        &self,
        node: &Node,
        mount_point: &MountPoint,
        deadline: Instant,
    ) -> Result<(), Error> {
        let Some(disk) = block::number(&node.config.roots.sys, &self.volume.block)? else {
            return Err(mount_gone_error(mount_point));
        };
        node.devices
            .layers
            .grow(&Layer::new(&self.request.volume, disk), deadline)
    }

    /// Refuses to grow a filesystem over data that is stored past its end. Only an imported zvol can contain such data.
    fn check_room(&self, node: &Node, mount_point: &MountPoint) -> Result<(), Error> {
        let roots = &node.config.roots;
        let Some(id) = block::number(&roots.sys, &self.volume.block)? else {
            return Err(mount_gone_error(mount_point));
        };
        let device = block::node(&roots.sys, &roots.dev, id)?;
        let root = mount::open_root(mount_point.parent.as_fd(), &mount_point.name)?;
        let kind = format::mounted_kind(root.as_fd(), &mount_point.path)?;
        // Growing to 0 bytes changes nothing and returns the current size. We avoid the superblock, because on XFS it may be out of date.
        let size = format::grow(kind, root.as_fd(), &device.path, 0)
            .map_err(|error| Error::internal(error.to_string()))?;
        let Some(at) = probe::find_data(&device.open()?, &device.path, size..self.capacity)? else {
            return Ok(());
        };
        Err(Error::failed_precondition(format!(
            "the {} of volume {} is not grown: it ends at byte {size}, and there is other data at byte {at}, such as the \
             metadata of md or DRBD: see \"Expansion\" in docs/import.md",
            kind.name(),
            self.request.volume
        )))
    }

    fn check_limit(&self) -> Result<(), Error> {
        match self.request.limit_bytes {
            Some(limit) if self.capacity > limit => Err(Error::out_of_range(format!(
                "volume {} has {} bytes, more than limit_bytes={limit}, and never shrinks",
                self.request.volume, self.capacity
            ))),
            _ => Ok(()),
        }
    }
}
