//! Decides the next step of a [conversion](crate::model::volume::conversion).

use crate::controller::holders::{check_ready, holders};
use crate::model::capability::Capability;
use crate::model::error::Error;
use crate::model::volume::{Volume, VolumeMode, VolumeSpec};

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
