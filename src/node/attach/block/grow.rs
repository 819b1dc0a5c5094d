//! Grows a mounted filesystem. NodeStageVolume and NodeExpandVolume both use this.

use std::os::fd::AsFd;

use zvolt_kernel::{block, format, mount};

use super::how_it_is_repaired;
use crate::node::paths::MountPoint;
use crate::node::{Error, Node};

/// How many bytes a filesystem may leave unused at the end of its device, because its last block group would be too small. An ext4 block
/// group is 128 MiB with 4 KiB blocks. XFS leaves less.
const MAX_UNUSED_BYTES: u64 = 128 << 20;

/// Grows the mounted filesystem to the size of its device, then checks the new size (rule 9). `known_size` is the size from the superblock,
/// if the caller has already read it. Does nothing if the filesystem is large enough, and never shrinks it.
pub(crate) fn grow(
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
        // The kernel refuses to resize an ext4 that has errors (`ext4_resize_begin`). Explain this, because the bare
        // EPERM looks like a missing capability.
        Ok(Some(errors)) if errors > 0 => Error::failed_precondition(format!(
            "{error}; the ext4 on {} has met {errors} errors and cannot grow before it is repaired: stop the pods that \
             use the volume, and {}",
            mount_point.path.display(),
            how_it_is_repaired(volume)
        )),
        _ => Error::internal(error.to_string()),
    })?;
    if size.saturating_add(MAX_UNUSED_BYTES) > extent.bytes {
        return Ok(());
    }
    Err(Error::internal(format!(
        "the {} on {} has {size} bytes after it was grown, and {} has {}: call again; {}",
        kind.name(),
        mount_point.path.display(),
        device.path.display(),
        extent.bytes,
        zvolt_kernel::kmsg::quote(&[&device
            .path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()])
    )))
}

pub(crate) fn mount_gone_error(mount_point: &MountPoint) -> Error {
    Error::unavailable(format!(
        "what was mounted on {} is gone: call again",
        mount_point.path.display()
    ))
}
