//! Checks the end of an imported zvol before it grows.

use zvolt_kernel::probe::{self, Content};
use zvolt_kernel::{SysError, block};

use crate::agent::host::failure::Failure;
use crate::model::volume::reason;
use crate::zvols::Zvols;

/// Fails if the end of the zvol has data that is not its filesystem's. md and DRBD look for theirs at the end, and would not find
/// it in a larger zvol.
///
/// The rest of the space behind the filesystem is left to the node, which knows the size of the mounted filesystem: XFS writes a
/// new size into its superblock only some time after it has grown.
pub(crate) fn check_end(zvols: &Zvols, dataset: &str) -> Result<(), Failure> {
    let device = zvols.device_of(dataset)?;
    let find = || -> Result<_, SysError> {
        let file = block::open(&device)?;
        // The target writes past the page cache.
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
