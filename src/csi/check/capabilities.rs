//! Validates the volume capabilities of a request.

use zvolt_proto::csi;

use crate::model::capability::{self, Capability, Form};
use crate::model::error::Error;

pub fn capability(given: Option<&csi::VolumeCapability>) -> Result<Capability, Error> {
    use csi::volume_capability::AccessType;
    use csi::volume_capability::access_mode::Mode;

    let given = given.ok_or_else(|| Error::invalid("volume_capability is missing"))?;
    let number = given.access_mode.as_ref().map_or(0, |mode| mode.mode);
    let mode = Mode::try_from(number)
        .map_or_else(|_| number.to_string(), |mode| mode.as_str_name().to_owned());
    let form = match &given.access_type {
        Some(AccessType::Mount(mount)) => Form::Mount {
            fs_type: &mount.fs_type,
            flags: &mount.mount_flags,
            group: &mount.volume_mount_group,
        },
        Some(AccessType::Block(_)) => Form::Block,
        None => Form::Unknown,
    };
    Ok(capability::check(&mode, form)?)
}

/// Checks that there is at least one capability, and that all agree on mount or block and on the filesystem. If only some of them name a
/// filesystem, the result includes it.
pub fn capabilities(given: &[csi::VolumeCapability]) -> Result<Capability, Error> {
    let mut all = given.iter().map(|one| capability(Some(one)));
    let mut first = all.next().ok_or_else(|| {
        Error::invalid("volume_capabilities is missing: name what the volume is for")
    })??;
    for other in all {
        let other = other?;
        if first.volume_mode != other.volume_mode {
            return Err(Error::invalid(
                "volume_capabilities ask for mount and block: a volume can only be one of them",
            ));
        }
        match (first.fs_type, other.fs_type) {
            (Some(one), Some(other)) if one != other => {
                return Err(Error::invalid(
                    "volume_capabilities ask for ext4 and xfs: a volume has only one filesystem",
                ));
            }
            (one, other) => first.fs_type = one.or(other),
        }
    }
    Ok(first)
}
