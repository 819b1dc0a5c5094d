//! Compares an observed device with the device that a publish context describes. Nothing here does I/O.

use uuid::Uuid;

use crate::model::names;
use crate::model::publish::Target;
use crate::model::subsystem::Subsystem;
use crate::node::observe::{Attachment, DeviceKind, MountedDevice, Source};
use crate::node::{Error, StageRequest};

/// The device that a block volume must have on this node, according to its publish context.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ExpectedDevice<'a> {
    pub(super) volume: &'a str,
    pub(super) target: &'a Target,
    pub(super) device_kind: DeviceKind,
}

impl<'a> ExpectedDevice<'a> {
    pub(crate) fn new(request: &'a StageRequest, device_kind: DeviceKind) -> Self {
        Self {
            volume: &request.volume,
            target: &request.target,
            device_kind,
        }
    }

    /// Refuses a publish context that belongs to another volume.
    pub(super) fn check_context(&self) -> Result<(), Error> {
        let Self { volume, target, .. } = *self;
        let refuse = |key: &str, value: &str, what: &str| {
            Err(Error::invalid(format!(
                "publish_context {key:?} is {value}, which is not the {what} of volume {volume}"
            )))
        };
        // The NQN of a pooled subsystem contains no volume handle. For those we compare the tag (a hash of the handle) in the NGUID.
        let subsystem = Subsystem::parse(&target.nqn);
        if subsystem.is_none_or(|s| s.handle().is_some_and(|handle| handle != volume)) {
            return refuse("nqn", &target.nqn, "subsystem");
        }
        if self.is_pooled() && names::nguid_tag(&target.nguid) != names::tag(volume) {
            let nguid = Uuid::from_bytes(target.nguid).simple().to_string();
            return refuse("nguid", &nguid, "namespace");
        }
        if names::handle_of_any_zvol(&target.dataset).as_deref() != Some(volume) {
            return refuse("dataset", &target.dataset, "zvol");
        }
        Ok(())
    }

    /// Whether the volume shares its subsystem with other volumes. If so, the controller must stay connected for them.
    pub(crate) fn is_pooled(&self) -> bool {
        Subsystem::parse(&self.target.nqn).is_some_and(|s| s.has_many_volumes())
    }

    /// Whether this is the expected device: the right volume, namespace or dataset, and attached the right way.
    pub(super) fn matches(&self, mounted: &MountedDevice) -> bool {
        let found = mounted.of_volume(self.volume);
        match (found.map(|found| &found.attachment), self.device_kind) {
            (Some(Attachment::Nvme { namespace, .. }), DeviceKind::Nvme) => {
                namespace.uuid == Some(self.target.namespace_uuid)
            }
            (Some(Attachment::Zvol { dataset }), DeviceKind::Zvol) => {
                *dataset == self.target.dataset
            }
            _ => false,
        }
    }

    /// Whether the mount is a leftover whose writes no longer reach the volume. Either its device is gone, or the volume has since been
    /// attached to this node again through a different namespace or zvol.
    pub(super) fn is_stale(&self, mounted: &MountedDevice) -> bool {
        mounted.source == Source::Gone
            || (mounted.of_volume(self.volume).is_some() && !self.matches(mounted))
    }
}
