//! The controller's part in the [conversion](crate::model::volume::conversion) of a raw volume that a node is to mount.

use std::time::Instant;

use crate::controller::context::Controller;
use crate::controller::holders::{check_ready, holders, volume_not_found};
use crate::controller::wait::wait_until;
use crate::model::capability::Capability;
use crate::model::error::Error;
use crate::model::volume::{Volume, VolumeMode, VolumeSpec};
use crate::store::{Objects, Store};

/// The spec to write next for a volume that needs a conversion; `None` while the agent has not answered.
///
/// The write fails if the volume has changed since it was read. So no node can have the raw device when the mode changes (rule 4).
pub fn next_spec(volume: &Volume, capability: &Capability) -> Result<Option<VolumeSpec>, Error> {
    let handle = &volume.metadata.name;
    capability.check_type(volume.spec.volume_type)?;
    check_ready(volume)?;
    if capability.volume_mode == VolumeMode::Block {
        return raw_spec(volume);
    }
    if let Some(node) = holders(volume).first() {
        return Err(Error::failed_precondition(format!(
            "volume {handle} cannot be mounted while node {node} has it as a raw device: stop using it there, and try again"
        )));
    }
    let mut spec = volume.spec.clone();
    if !spec.wants_filesystem {
        spec.wants_filesystem = true;
        return Ok(Some(spec));
    }
    let Some(probe) = volume.current_probe() else {
        return Ok(None);
    };
    let Some(found) = probe.fs_type else {
        return Err(Error::failed_precondition(format!(
            "volume {handle} was made as a raw device, and holds {}: zvolt neither formats nor repairs it; use it with volumeMode \
             Block, or write an intact ext4 or XFS to it that way",
            probe.other_content
        )));
    };
    if let Some(asked) = capability.fs_type.filter(|asked| *asked != found) {
        return Err(Error::invalid(format!(
            "volume_capability asks for {}, but volume {handle} holds {found}: set fsType to {found}, or leave it out",
            asked.as_str(),
            found = found.as_str()
        )));
    }
    spec.volume_mode = VolumeMode::Filesystem;
    spec.fs_type = found;
    spec.wants_filesystem = false;
    Ok(Some(spec))
}

/// The spec that takes a conversion back; `None` until the agent has found that the last node has not mounted the filesystem.
fn raw_spec(volume: &Volume) -> Result<Option<VolumeSpec>, Error> {
    if let Some(node) = holders(volume).first() {
        return Err(Error::invalid(format!(
            "volume_capability asks for a raw device, but volume {} is used as a filesystem by node {node}",
            volume.metadata.name
        )));
    }
    let is_unmounted = volume
        .status
        .probe
        .as_ref()
        .is_some_and(|probe| !probe.may_be_mounted);
    Ok(is_unmounted.then(|| VolumeSpec {
        volume_mode: VolumeMode::Block,
        ..volume.spec.clone()
    }))
}

impl<S: Store> Controller<S> {
    /// Converts a volume for ControllerPublishVolume, and returns its new state.
    pub async fn convert(
        &self,
        handle: &str,
        capability: &Capability,
        deadline: Instant,
    ) -> Result<Volume, Error> {
        loop {
            let watch = &mut self.store.volumes().watch(Some(handle));
            let volume = self.find_volume(handle, deadline).await?;
            if !volume.needs_conversion_for(capability.volume_mode) {
                return Ok(volume);
            }
            match next_spec(&volume, capability) {
                Ok(Some(spec)) => {
                    self.write_spec(volume, spec, deadline).await?;
                }
                Ok(None) => {
                    let version = volume.metadata.resource_version.clone();
                    let has_changed = |volume: Option<&Volume>| match volume {
                        Some(volume) => {
                            (volume.metadata.resource_version != version).then_some(Ok(()))
                        }
                        None => Some(Err(volume_not_found(handle))),
                    };
                    let what = "has not been searched for a filesystem";
                    wait_until(watch, Some(volume), deadline, what, has_changed).await?;
                }
                Err(refusal) if volume.spec.wants_filesystem => {
                    // Withdraw the question, so that the next call gets a fresh answer.
                    let mut spec = volume.spec.clone();
                    spec.wants_filesystem = false;
                    let withdrawn = self.write_spec(volume, spec, deadline).await;
                    return Err(refusal.with_cleanup(withdrawn.map(drop)));
                }
                Err(refusal) => return Err(refusal),
            }
        }
    }
}
