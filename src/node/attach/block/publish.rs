//! NodePublishVolume for block volumes. This file reads the current state and runs the steps that `publish_plan` chooses.

use std::os::fd::AsFd;

use zvolt_kernel::block::{self, DevId};
use zvolt_kernel::mount;

use super::ExpectedDevice;
use super::publish_plan::{
    LayerState, PublishState, Step, is_staging_unusable, must_restage, plan,
};
use crate::model::access::AccessMode;
use crate::model::publish::{Content, Published};
use crate::node::Error;
use crate::node::attach::Publish;
use crate::node::devices::layer::{self, Layer};
use crate::node::observe::{DeviceKind, PathState, mount_access};
use crate::ops::{self, Timeline};

/// The step of a publish that stages the volume again.
pub(crate) const RESTAGE: &str = "stage.again";

/// Publishes the volume. For a raw block volume without a layer, returns its device number.
pub(crate) fn publish(
    publish: &Publish<'_>,
    device_kind: DeviceKind,
    timeline: &mut Timeline,
) -> Result<Option<DevId>, Error> {
    let (node, request, deadline) = (publish.node, publish.request, publish.deadline);
    let (staging, target) = (&publish.staging, &publish.target);
    let mut observed = timeline.step("observe", || observe(publish, device_kind))?;
    if must_restage(request, &observed) {
        timeline.step(RESTAGE, || {
            // If the mount's device is gone, leave the mount in place. The stage replaces it after it has attached the volume.
            if !observed.staging.is_gone() {
                node.trims.stop(&request.stage.volume, deadline)?;
                staging.unmount_with_copies(deadline)?;
            }
            let published = Published::Device(request.stage.target.clone());
            node.stage(&request.stage.with_target(published), deadline)
        })?;
        observed = timeline.step("observe", || observe(publish, device_kind))?;
    }
    let plan = plan(request, &observed)?;
    let (parent, name) = (target.parent.as_fd(), &target.name);
    let mut verified = None;
    let mut made_layer = None;
    ops::run(timeline, deadline, &plan, |step| match *step {
        Step::Verify(device) => {
            let expected = ExpectedDevice::new(&request.stage, device_kind);
            let found = expected.verify(node, device)?;
            expected.check_access(&found)?;
            verified = Some(found);
            Ok(())
        }
        Step::MakeLayer(disk) => {
            let layer = Layer::new(&request.stage.volume, disk);
            made_layer = node.devices.layers.make(&layer, deadline)?;
            Ok(())
        }
        Step::Unmount => target.unmount(deadline),
        Step::MakeDirectory => target.make_directory(),
        Step::MakeFile => Ok(mount::make_file(parent, name)?),
        Step::Bind(access) => staging.bind_on(target, access),
        // Bind the device node through the descriptor that we verified, so that its name is not resolved a second time.
        Step::BindNode(access) => {
            let device = match (&made_layer, &verified) {
                (Some((_, layer)), _) => layer,
                (None, Some(disk)) => {
                    if device_kind == DeviceKind::Nvme {
                        let name = block::kernel_name(&node.config.roots.sys, disk.id)?;
                        node.devices.layers.note_bare(name);
                    }
                    &disk.node
                }
                (None, None) => return Err(Error::internal("the device was not verified")),
            };
            Ok(mount::bind_node_at(
                device.fd.as_fd(),
                parent,
                name,
                access,
            )?)
        }
    })?;
    let staged = observed.staging.device().map(|mounted| mounted.dev);
    let raw = made_layer.map(|(id, _)| id).or(observed.device_of_pods());
    // Limits belong on the layer, because the kernel no longer knows below it for which pod it writes a page back.
    if let Some(device) = raw.or(staged) {
        let stage = &request.stage;
        node.disk_settings
            .note_published(&stage.volume, &stage.target, device_kind, device);
    }
    if let Some(device) = staged {
        node.trim_later(request, device);
    }
    Ok(observed.device.filter(|disk| raw == Some(*disk)))
}

pub(crate) fn observe(
    publish: &Publish<'_>,
    device_kind: DeviceKind,
) -> Result<PublishState, Error> {
    let (request, observer) = (publish.request, publish.node.observer());
    let seen = mount::state_at(publish.staging.parent.as_fd(), &publish.staging.name)?;
    let staging = observer.interpret(seen)?;
    let target = observer.path_state(&publish.target)?;
    let mut observed = PublishState {
        device_kind,
        device: match request.stage.target.content {
            Content::Raw => observer.find_device(&request.stage.target, device_kind)?,
            Content::Filesystem { .. } => None,
        },
        layer: LayerState::Unwanted,
        staging_access: mount_access(&staging, &publish.staging)?,
        errors: match staging.mounted_volume() {
            Some(staged) => mount::ext4_errors(observer.sys, &staged.block)?.unwrap_or(0),
            None => 0,
        },
        has_shut_down: seen.is_some_and(|seen| !seen.answers),
        target_access: mount_access(&target, &publish.target)?,
        staging,
        target,
        used_at: Vec::new(),
    };
    if let (Some(disk), DeviceKind::Nvme) = (observed.device, device_kind) {
        observed.layer = observe_layer(publish, disk)?;
    }
    let is_single_writer = request.mode == AccessMode::SingleNodeSingleWriter;
    observed.used_at = match (&observed.staging, observed.device_of_pods()) {
        (_, Some(device)) if is_single_writer => observer.binds_of(device)?,
        (PathState::Mount(staged), None)
            if is_single_writer || is_staging_unusable(request, &observed) =>
        {
            observer.published_at(staged.dev, &publish.staging)?
        }
        _ => Vec::new(),
    };
    Ok(observed)
}

fn observe_layer(publish: &Publish<'_>, disk: DevId) -> Result<LayerState, Error> {
    let node = publish.node;
    let roots = &node.config.roots;
    let name = block::kernel_name(&roots.sys, disk)?;
    if let Some(layer) = layer::number_above(&roots.sys, &name)? {
        return Ok(LayerState::Present(layer));
    }
    let is_needed =
        publish.request.stage.target.must_stay_open || !layer::zeroes_fully(roots, &name)?;
    if !is_needed
        || (node.devices.layers.may_be_bare(&name) && !node.observer().binds_of(disk)?.is_empty())
    {
        return Ok(LayerState::Unwanted);
    }
    Ok(LayerState::Missing)
}
