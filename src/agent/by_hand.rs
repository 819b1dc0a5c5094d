//! Tells the agent that an administrator writes to a zvol on its storage host (rule 14).
//!
//! After a boot, a node may still have the volume mounted although nothing is exported. Only the store knows that, and it may be down.

use zvolt_kernel::zfs::{self, Zfs};

use super::host::properties::{WRITE_CACHE, WRITTEN_BY_HAND, property_name};

/// Makes the agent end the mounts that nodes have of this zvol now. Blocks until that is on disk.
pub fn note_writer(zfs: &Zfs, dataset: &str) -> Result<(), zfs::Error> {
    zfs.set_property(dataset, &property_name(WRITE_CACHE), WRITTEN_BY_HAND)
}
