//! Checks for foreign data at the end of an imported zvol before it is expanded or promoted.

use zvolt_kernel::probe::{self, Content};
use zvolt_kernel::{SysError, block};

use crate::agent::host::failure::Failure;
use crate::model::volume::reason;
use crate::zvols::Zvols;

/// Fails if the zvol has data after its filesystem. md and DRBD keep their metadata there, and a growing filesystem would overwrite it.
///
/// The filesystem must not have grown lately, because it writes a new size to its superblock only after some time.
pub(crate) fn check_end(zvols: &Zvols, dataset: &str) -> Result<(), Failure> {
    let device = zvols.device_of(dataset)?;
    let find = || -> Result<_, SysError> {
        let file = block::open(&device)?;
        // Drop the page cache first, because the target's writes bypass it.
        block::flush(&file, &device)?;
        let Content::Filesystem(found) = probe::superblock(&file, &device)? else {
            return Ok(Some(
                "it does not begin with ext4 or XFS any more".to_owned(),
            ));
        };
        let unused = found.size_bytes..block::size_bytes(&file, &device)?;
        let data = probe::first_data(&file, &device, unused)?;
        Ok(data.map(|at| {
            format!(
                "its filesystem ends at byte {}, and there is other data at byte {at}, such as the metadata of md or DRBD",
                found.size_bytes
            )
        }))
    };
    match find()? {
        None => Ok(()),
        Some(why) => Err(Failure::permanent(
            reason::FOREIGN_DATA,
            format!("{dataset} cannot grow: {why}: see \"Expansion\" in docs/import.md"),
        )),
    }
}
