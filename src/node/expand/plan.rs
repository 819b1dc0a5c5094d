//! Plans an expand.

use zvolt_kernel::mount::Access;

use crate::model::names;
use crate::node::error::not_found_at;
use crate::node::observe::{PathState, VolumeAtPath};
use crate::node::{Error, ExpandRequest};
use crate::ops;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// Waits until the device has the requested size.
    AwaitSize,
    /// Grows the layer of a raw volume, if it has one.
    GrowLayer,
    /// Checks that growing the filesystem of an imported zvol would overwrite nothing.
    CheckRoom,
    /// Grows the filesystem to the size of its device.
    Grow,
}

impl ops::Step for Step {
    fn name(&self) -> &'static str {
        match self {
            Self::AwaitSize => "size.await",
            Self::GrowLayer => "layer.grow",
            Self::CheckRoom => "filesystem.check-room",
            Self::Grow => "filesystem.grow",
        }
    }
}

/// Plans an expand, which starts by waiting for the device's new size. A filesystem that is mounted read-only cannot grow, so we leave that
/// to the next writable stage. A stage never grows an imported zvol, so in that case we fail, and the caller must retry.
pub(crate) fn expand(request: &ExpandRequest, observed: &VolumeAtPath) -> Result<Vec<Step>, Error> {
    let Some(found) = &observed.volume else {
        return Err(match observed.path_state.is_gone() {
            true => Error::failed_precondition(format!(
                "the device of volume {} is gone: it cannot be expanded before it is staged again",
                request.volume
            )),
            false => not_found_at(&request.volume, &request.path),
        });
    };
    if !found.is_live() {
        return Err(Error::unavailable(format!(
            "no controller of volume {} is live: is its storage host up and reachable? Its growth waits for that",
            request.volume
        )));
    }
    let mut plan = vec![Step::AwaitSize];
    let is_filesystem = matches!(observed.path_state, PathState::Mount(_));
    match (observed.access, names::is_import_handle(&request.volume)) {
        _ if !is_filesystem && !found.controllers().is_empty() => plan.push(Step::GrowLayer),
        _ if !is_filesystem => {}
        (Access::ReadWrite, false) => plan.push(Step::Grow),
        (Access::ReadWrite, true) => plan.extend([Step::CheckRoom, Step::Grow]),
        (Access::ReadOnly, false) => {}
        (Access::ReadOnly, true) => {
            return Err(Error::failed_precondition(format!(
                "the filesystem of the imported volume {} is mounted read-only, and cannot grow: expand it where it is mounted \
                 for writing",
                request.volume
            )));
        }
    }
    Ok(plan)
}
