//! A reader on the storage host sets the kernel's read-only flag on its zvol (rule 5). The target opens each device for writing, and fails
//! with `EACCES` on one that has the flag (`bdev_file_open_by_path`).

use std::path::Path;

use zvolt_kernel::block::{self, Access};

use crate::agent::host::failure::Failure;
use crate::agent::host::nvme::ZvolNamespace;
use crate::model::volume::reason;

/// Clears the flag of a zvol that could not be exported, if a read-only mount protects it instead. Returns whether it had the flag.
pub(super) fn lift(backing: &ZvolNamespace, device: &Path) -> Result<bool, Failure> {
    let file = block::open(device)?;
    if !block::is_read_only(&file, device)? {
        return Ok(false);
    }
    // Until the reader has mounted the zvol, the flag keeps XFS from replaying its log.
    if backing.is_for_read_only_mounts
        && block::is_held(device)?
        && block::set_access(&file, device, Access::ReadWrite)? == Access::ReadWrite
    {
        return Ok(true);
    }
    let dataset = &backing.dataset;
    let message = format!(
        "{dataset} cannot be exported, because a reader on the storage host or a ZFS property has made it read-only: stop that pod, \
         run zvolt detach, or see zfs get readonly {dataset}"
    );
    Err(Failure::transient(reason::KERNEL, message))
}
