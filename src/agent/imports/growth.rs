//! An import grows only when somebody has asked for it, and not when its zvol ends with the metadata of something else.

use zvolt_kernel::probe::{self, Content};
use zvolt_kernel::{SysError, block};

use super::super::observe::{Dataset, Failure};
use super::super::status;
use super::super::steps::{VolumeStep, ZvolAct};
use super::super::zvols::Zvols;
use crate::model::volume::{Volume, VolumeMode, reason};

/// The steps of an import's expansion, of which `resize` is the one that sets the size; `None` if it is large enough.
///
/// An import that its owner has made smaller stays so: only a spec that the agent has not answered yet asks for something.
pub(in super::super) fn steps(
    volume: &Volume,
    dataset: &Dataset,
    resize: Option<VolumeStep>,
) -> Vec<VolumeStep> {
    let Some(resize) = resize.filter(|_| !status::is_current(volume)) else {
        return Vec::new();
    };
    // What is at the end of a raw device is its workload's, and so is moving it.
    let has_filesystem =
        dataset.volsize.is_some() && volume.spec.volume_mode == VolumeMode::Filesystem;
    let check = has_filesystem.then(|| {
        VolumeStep::of(ZvolAct::CheckEnd {
            dataset: volume.dataset(),
        })
    });
    check.into_iter().chain([resize]).collect()
}

/// Fails if the end of the zvol has data that is not its filesystem's. md and DRBD look for theirs at the end, and would not find
/// it in a larger zvol.
///
/// The rest of the space behind the filesystem is left to the node, which knows the size of the mounted filesystem: XFS writes a
/// new size into its superblock only some time after it has grown.
pub(in super::super) fn check_end(zvols: &Zvols, dataset: &str) -> Result<(), Failure> {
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
    match find().map_err(Failure::kernel)? {
        None => Ok(()),
        Some(why) => Err(Failure::permanent(
            reason::FOREIGN_DATA,
            format!("{dataset} is not expanded: {why}: see \"Expansion\" in docs/import.md"),
        )),
    }
}
