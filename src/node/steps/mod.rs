//! Runs the steps of a node plan. Each step uses one kernel interface.

mod expand;
mod stage;
mod verify;

use std::collections::BTreeSet;
use std::os::fd::AsFd;
use std::time::Instant;

use zvolt_kernel::block::{self, DevId};
use zvolt_kernel::error::Errno;
use zvolt_kernel::mount::{self, Access, Unmounted};
use zvolt_kernel::{keyring, nvme};

use super::observe::{AttachedVolume, DeviceKind};
use super::paths::MountPoint;
use super::plan::Step;
use super::{Error, ErrorKind, ExpandRequest, Node, PublishRequest, StageRequest};
use crate::model::names::is_authenticated;
use crate::ops::bounded::bounded;

use expand::ExpandRun;
use stage::StageRun;
use verify::{ExpectedDevice, VerifiedDevice};

/// Runs the steps of one plan.
#[derive(Debug)]
pub(super) struct Runner<'a> {
    node: &'a Node,
    deadline: Instant,
    /// The path to mount or unmount; `None` if it does not exist any more.
    mount_point: Option<&'a MountPoint>,
    call: Call<'a>,
}

/// The call that the plan belongs to, with its state.
#[derive(Debug)]
enum Call<'a> {
    Stage(Box<StageRun<'a>>),
    Publish(PublishRun<'a>),
    Expand(ExpandRun<'a>),
    Teardown { zvol: Option<DevId> },
}

/// The state of a running publish.
#[derive(Debug)]
struct PublishRun<'a> {
    request: &'a PublishRequest,
    staging: &'a MountPoint,
    device_kind: DeviceKind,
    device: Option<DevId>,
    verified: Option<VerifiedDevice>,
}

impl<'a> Runner<'a> {
    pub(super) fn stage(
        node: &'a Node,
        request: &'a StageRequest,
        device_kind: DeviceKind,
        mount_point: &'a MountPoint,
        deadline: Instant,
    ) -> Self {
        let run = StageRun::new(node, request, device_kind, mount_point);
        Self {
            node,
            deadline,
            mount_point: Some(mount_point),
            call: Call::Stage(Box::new(run)),
        }
    }

    pub(super) fn publish(
        node: &'a Node,
        request: &'a PublishRequest,
        (staging, target): (&'a MountPoint, &'a MountPoint),
        (device_kind, device): (DeviceKind, Option<DevId>),
        deadline: Instant,
    ) -> Self {
        Self {
            node,
            deadline,
            mount_point: Some(target),
            call: Call::Publish(PublishRun {
                request,
                staging,
                device_kind,
                device,
                verified: None,
            }),
        }
    }

    pub(super) fn expand(
        node: &'a Node,
        request: &'a ExpandRequest,
        mount_point: &'a MountPoint,
        volume: &'a AttachedVolume,
        deadline: Instant,
    ) -> Self {
        Self {
            node,
            deadline,
            mount_point: Some(mount_point),
            call: Call::Expand(ExpandRun::new(node, request, volume)),
        }
    }

    pub(super) fn teardown(
        node: &'a Node,
        mount_point: Option<&'a MountPoint>,
        zvol: Option<DevId>,
        deadline: Instant,
    ) -> Self {
        Self {
            node,
            deadline,
            mount_point,
            call: Call::Teardown { zvol },
        }
    }

    pub(super) fn run(&mut self, step: &Step) -> Result<(), Error> {
        let (node, deadline) = (self.node, self.deadline);
        match (&mut self.call, step, self.mount_point) {
            (Call::Stage(s), Step::AwaitController, _) => s.await_controller(node, deadline),
            (Call::Stage(s), Step::AskController, _) => s.ask_controller(node, deadline),
            (Call::Stage(s), Step::Connect, _) => s.connect(node, deadline),
            (Call::Stage(s), Step::AwaitNamespace, _) => s.await_namespace(node, deadline),
            (Call::Stage(s), Step::AwaitZvol, _) => s.await_zvol(node, deadline),
            (Call::Stage(s), Step::Verify, _) => s.verify(node, deadline),
            (Call::Stage(s), Step::LimitRequestSize, _) => s.limit_request_size(node, deadline),
            (Call::Stage(s), Step::SetAccess(access), _) => s.set_access(*access),
            (Call::Stage(s), Step::Mount, _) => s.mount(deadline),
            (Call::Stage(s), Step::Grow, _) => s.grow(node),
            (Call::Publish(p), Step::Verify, _) => p.verify(node),
            (Call::Publish(p), Step::Bind(access), Some(target)) => p.bind(target, *access),
            (Call::Publish(p), Step::BindNode(access), Some(target)) => {
                p.bind_node(target, *access)
            }
            (Call::Expand(e), Step::AwaitSize, _) => e.await_size(node, deadline),
            (Call::Expand(e), Step::CheckRoom, Some(mount_point)) => {
                e.check_room(node, mount_point)
            }
            (Call::Expand(e), Step::Grow, Some(mount_point)) => e.grow(node, mount_point),
            (Call::Teardown { zvol: Some(zvol) }, Step::SetAccess(access), _) => {
                set_access(node, *zvol, *access)
            }
            (Call::Teardown { zvol: Some(zvol) }, Step::FlushZvol, _) => {
                flush_device(node, *zvol, deadline)
            }
            (_, Step::MakeDirectory, Some(m)) => Ok(mount::make_dir(m.parent.as_fd(), &m.name)?),
            (_, Step::MakeFile, Some(m)) => Ok(mount::make_file(m.parent.as_fd(), &m.name)?),
            (_, Step::Unmount, Some(mount_point)) => unmount(mount_point, deadline),
            (_, Step::RemoveDirectory, Some(m)) => {
                Ok(mount::remove_dir(m.parent.as_fd(), &m.name)?)
            }
            (_, Step::RemoveFile, Some(m)) => Ok(mount::remove_file(m.parent.as_fd(), &m.name)?),
            (_, Step::CheckUnused(volume), _) => check_unused(node, volume),
            (_, Step::Flush(volume), _) => flush_volume(node, volume, deadline),
            (_, Step::Disconnect(controllers), _) => disconnect_all(node, controllers),
            (call, step, _) => Err(Error::new(
                ErrorKind::Internal,
                format!("{step:?} is no step of {call:?}"),
            )),
        }
    }

    /// The controller that this plan has connected and that must be deleted because the plan has failed.
    pub(super) fn controller_to_delete(&self) -> Option<&str> {
        match &self.call {
            Call::Stage(run) => run.controller_to_delete(),
            _ => None,
        }
    }

    /// Whether the step that has just failed must be tried again, with fewer queues.
    pub(super) fn must_retry_connect(&self) -> bool {
        matches!(&self.call, Call::Stage(run) if run.must_retry_connect)
    }

    /// The size of an expanded volume's device, in bytes.
    pub(super) fn capacity(&self) -> u64 {
        match &self.call {
            Call::Expand(run) => run.capacity,
            _ => 0,
        }
    }
}

impl PublishRun<'_> {
    fn verify(&mut self, node: &Node) -> Result<(), Error> {
        let expected = ExpectedDevice {
            volume: &self.request.stage.volume,
            target: &self.request.stage.target,
            device_kind: self.device_kind,
        };
        let device = self
            .device
            .ok_or_else(|| Error::new(ErrorKind::Internal, "the device was not found"))?;
        let verified = expected.verify(node, device)?;
        expected.check_access(&verified)?;
        self.verified = Some(verified);
        Ok(())
    }

    fn bind(&self, target: &MountPoint, access: Access) -> Result<(), Error> {
        Ok(mount::bind_at(
            self.staging.parent.as_fd(),
            &self.staging.name,
            target.parent.as_fd(),
            &target.name,
            access,
        )?)
    }

    /// Binds the verified device node by its descriptor, so that its name is not looked up a second time.
    fn bind_node(&self, target: &MountPoint, access: Access) -> Result<(), Error> {
        let verified = self
            .verified
            .as_ref()
            .ok_or_else(|| Error::new(ErrorKind::Internal, "the device was not verified"))?;
        let node = verified.node.fd.as_fd();
        Ok(mount::bind_node_at(
            node,
            target.parent.as_fd(),
            &target.name,
            access,
        )?)
    }
}

/// Sets whether the kernel accepts writes to a zvol. One with the ZFS property `readonly` stays read-only.
fn set_access(node: &Node, zvol: DevId, access: Access) -> Result<(), Error> {
    let roots = &node.config.roots;
    let found = block::node(&roots.sys, &roots.dev, zvol)?;
    block::set_access(&found.open()?, &found.path, access)?;
    Ok(())
}

/// Unmounts within the deadline. A filesystem that is still busy by then is detached lazily and reported (rule 10).
pub(super) fn unmount(mount_point: &MountPoint, deadline: Instant) -> Result<(), Error> {
    match mount::unmount_at(&mount_point.parent, &mount_point.name, deadline) {
        Ok(Unmounted::Clean | Unmounted::NotMounted) => Ok(()),
        Ok(Unmounted::DetachedStillBusy) => Err(Error::new(
            ErrorKind::DeadlineExceeded,
            format!(
                "{} was detached, but its filesystem still waits for the target with data to write: bring the \
                 storage host back and call again",
                mount_point.path.display()
            ),
        )),
        Err(error) if error.errno == Errno::EBUSY => Err(Error::new(
            ErrorKind::FailedPrecondition,
            format!(
                "{error}; something uses it: fuser -vm {}",
                mount_point.path.display()
            ),
        )),
        Err(error) => Err(error.into()),
    }
}

/// Refuses to go on while another mount still uses the device, because deleting its controller would lose data that is not
/// written yet.
fn check_unused(node: &Node, volume: &str) -> Result<(), Error> {
    for block in node.devices.blocks(volume) {
        let path = node.config.roots.dev.join(&block);
        if block::is_held(&path)? {
            return Err(Error::new(
                ErrorKind::FailedPrecondition,
                format!(
                    "{} is still in use, by another mount (NodeUnpublishVolume comes first) or another mount \
                     namespace: grep -l ' {} ' /proc/*/mountinfo",
                    path.display(),
                    path.display()
                ),
            ));
        }
    }
    Ok(())
}

/// Writes the dirty pages of a raw device, because no unmount does it. With a dead target this fails at the deadline, and
/// the controller stays.
fn flush_volume(node: &Node, volume: &str, deadline: Instant) -> Result<(), Error> {
    for block in node.devices.blocks(volume) {
        let roots = &node.config.roots;
        if let Some(id) = block::number(&roots.sys, &block)? {
            flush_device(node, id, deadline)?;
        }
    }
    Ok(())
}

fn flush_device(node: &Node, id: DevId, deadline: Instant) -> Result<(), Error> {
    let roots = &node.config.roots;
    let device = block::node(&roots.sys, &roots.dev, id)?;
    let path = device.path.clone();
    let lock = node.flush_lock(id);
    let flushed = bounded("flush", deadline, move || {
        let _lock = lock;
        block::flush(&device.open()?, &device.path)
    })?;
    match flushed {
        // The device went with its last controller, so there is nothing left to write to.
        Some(Err(error)) if matches!(error.errno, Errno::ENXIO | Errno::ENODEV) => Ok(()),
        Some(outcome) => Ok(outcome?),
        None => Err(Error::new(
            ErrorKind::DeadlineExceeded,
            format!(
                "{} still has data that the target has not accepted: bring the storage host back and call again",
                path.display()
            ),
        )),
    }
}

/// Deletes controllers, and those that have been added to their subsystems since: further paths are connected in the background.
fn disconnect_all(node: &Node, controllers: &[String]) -> Result<(), Error> {
    let mut subsystems = BTreeSet::new();
    for name in controllers {
        let controller = nvme::controller(&node.config.roots.sys, name)?;
        subsystems.extend(controller.map(|c| c.subsystem_nqn));
    }
    disconnect(node, controllers)?;
    for nqn in subsystems {
        let added = node.devices.controllers(&nqn)?.into_iter().map(|c| c.name);
        disconnect(node, &added.collect::<Vec<_>>())?;
    }
    Ok(())
}

/// Deletes controllers, and succeeds only once they are gone from sysfs.
pub(super) fn disconnect(node: &Node, controllers: &[String]) -> Result<(), Error> {
    let sys = &node.config.roots.sys;
    for name in controllers {
        let deleted = nvme::controller(sys, name)?.filter(|c| is_authenticated(&c.host_nqn));
        nvme::delete(sys, name)?;
        if let Some(left) = nvme::controller(sys, name)? {
            return Err(Error::new(
                ErrorKind::Unavailable,
                format!(
                    "{name} was deleted but is still there, in state {}: call again",
                    left.state
                ),
            ));
        }
        // Only a connection with a host NQN of its own may have had a key in the keyring.
        if let Some(deleted) = deleted
            && node.devices.controllers(&deleted.subsystem_nqn)?.is_empty()
        {
            keyring::remove(&deleted.host_nqn, &deleted.subsystem_nqn)?;
        }
    }
    Ok(())
}
