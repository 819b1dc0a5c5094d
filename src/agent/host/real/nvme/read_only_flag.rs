//! A reader on the storage host sets the kernel's read-only flag on its zvol (rule 5). The target opens each device for writing, and fails
//! with `EACCES` on one that has the flag (`bdev_file_open_by_path`).

use std::path::Path;

use zvolt_kernel::block::{self, Access};
use zvolt_kernel::mount;

use crate::agent::host::failure::Failure;
use crate::agent::host::nvme::ZvolNamespace;
use crate::model::volume::reason;

/// Calls `enable`. If that fails and the zvol has the flag, calls it again without the flag, provided that no reader could write meanwhile.
pub(super) fn export(
    sys: &Path,
    backing: &ZvolNamespace,
    device: &Path,
    enable: impl Fn() -> Result<(), Failure>,
) -> Result<(), Failure> {
    let Err(failure) = enable() else {
        return Ok(());
    };
    let file = block::open(device)?;
    if !block::is_read_only(&file, device)? {
        return Err(failure);
    }
    // A reader whose mount has failed leaves the flag behind.
    let is_left = backing.mounts.is_some() && !backing.is_admitted_here && !block::is_held(device)?;
    // A read-only mount protects the zvol. While XFS is being mounted, only the flag keeps it from writing to its log.
    let is_mounted = backing.mounts == Some(Access::ReadOnly)
        && mount::is_mounted_from(sys, &block::kernel_name(sys, block::dev_id(device)?)?)?;
    let is_safe = is_left || is_mounted;
    if !is_safe || block::set_access(&file, device, Access::ReadWrite)? == Access::ReadOnly {
        let dataset = &backing.dataset;
        let message = format!(
            "{dataset} cannot be exported, because a reader on the storage host or a ZFS property has made it read-only: stop that pod, \
             run zvolt detach, or see zfs get readonly {dataset}"
        );
        return Err(Failure::transient(reason::KERNEL, message));
    }
    let enabled = enable();
    if is_mounted {
        block::set_access(&file, device, Access::ReadOnly)?;
    }
    enabled
}
