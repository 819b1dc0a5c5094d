//! Checks for foreign data at the end of an imported zvol before it is expanded.

use zvolt_kernel::probe::{self, Content};
use zvolt_kernel::{SysError, block};

use crate::agent::host::failure::Failure;
use crate::model::volume::reason;
use crate::zvols::Zvols;

/// Fails if the end of the zvol contains data that does not belong to its filesystem. md and DRBD keep their metadata at the end of a
/// device, and would not find it after an expansion.
///
/// The node checks the rest of the space after the filesystem, because only it knows the size of the mounted filesystem. XFS writes a new
/// size to its superblock only some time after it has grown.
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
        let data = probe::find_data_at_end(&file, &device, unused)?;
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
            format!("{dataset} is not expanded: {why}: see \"Expansion\" in docs/import.md"),
        )),
    }
}
