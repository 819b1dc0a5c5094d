//! Validates the IDs, names and other strings of a request.

use crate::model::error::Error;
use crate::model::names::{CSI_STRING_MAX, NODE_ID_MAX, is_handle, is_node_id};
use crate::model::quote;

/// A volume ID that is well formed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VolumeId {
    /// A handle, which is the form that this driver uses: the volume may exist.
    Handle(String),
    /// A valid CSI string that is not a handle: no such volume exists.
    Foreign(String),
}

pub fn volume_id(id: &str) -> Result<VolumeId, Error> {
    self::id("volume_id", id)
}

/// Checks the ID of a volume or of a group snapshot. `field` is its name in error messages.
pub fn id(field: &str, id: &str) -> Result<VolumeId, Error> {
    string(field, id)?;
    if id.contains('/') || id == "." || id == ".." {
        return Err(Error::invalid(format!(
            "{field} is {}: an ID must not be a path",
            quote(id)
        )));
    }
    Ok(if is_handle(id) {
        VolumeId::Handle(id.to_owned())
    } else {
        VolumeId::Foreign(id.to_owned())
    })
}

/// Checks the volume ID of a node call that changes something. Anything but a handle is InvalidArgument, because the orchestrator only
/// sends IDs that CreateVolume has returned.
pub fn handle(id: &str) -> Result<String, Error> {
    match volume_id(id)? {
        VolumeId::Handle(handle) => Ok(handle),
        VolumeId::Foreign(id) => Err(Error::invalid(format!(
            "volume_id is {}, which CreateVolume of this driver never gives",
            quote(&id)
        ))),
    }
}

/// Checks the volume ID of a node call that looks up a volume. An ID that this driver never assigns is NotFound.
pub fn handle_or_not_found(id: &str) -> Result<String, Error> {
    match volume_id(id)? {
        VolumeId::Handle(handle) => Ok(handle),
        VolumeId::Foreign(id) => Err(Error::not_found(format!(
            "no volume {} is on this node",
            quote(&id)
        ))),
    }
}

pub fn node_id(id: &str) -> Result<(), Error> {
    if is_node_id(id) {
        return Ok(());
    }
    let problem = match id {
        "" => "is missing".to_owned(),
        _ => format!(
            "is {}, which NodeGetInfo of this driver never gives: 1 to {NODE_ID_MAX} bytes without control characters",
            quote(id)
        ),
    };
    Err(Error::invalid(format!("node_id {problem}")))
}

/// Control characters other than white space are forbidden (CSI spec, "Size Limits" and the fields' comments).
fn is_forbidden(c: char) -> bool {
    c.is_control() && !matches!(c, '\t' | '\n' | '\r')
}

/// Checks a required string: at most 128 bytes, without forbidden characters.
pub fn string(field: &str, text: &str) -> Result<(), Error> {
    let problem = match text {
        "" => "is missing".to_owned(),
        text if text.len() > CSI_STRING_MAX => {
            format!(
                "is {}: at most {CSI_STRING_MAX} bytes are allowed",
                quote(text)
            )
        }
        text if text.contains(is_forbidden) => {
            format!("is {}: control characters are not allowed", quote(text))
        }
        _ => return Ok(()),
    };
    Err(Error::invalid(format!("{field} {problem}")))
}
