//! Tells a disk that is in use from one that LVM or md has merely recognised. Both claim it, but then nothing claims the top of the stack.

use std::path::{Path, PathBuf};

use super::{holders, is_held, loops};
use crate::error::SysError;

/// The disk with this kernel name, or a device that is built on it, if that [is held](is_held) by something other than a block device: a
/// mount, swap, a ZFS pool or an exclusive open. It looks at no process, and opens no device that is not part of the stack.
pub fn mounted_part(sys: &Path, dev: &Path, disk: &str) -> Result<Option<PathBuf>, SysError> {
    let loops = loops(sys)?;
    // Nothing is mounted from a device that has just gone, or that refuses to open, as a secondary of DRBD does.
    let is_claimed = |name: &str| is_held(&dev.join(name)).unwrap_or(false);
    // bcache claims each of its members at once, but becomes a holder only when all are there.
    let awaits_bcache = |name: &str| {
        !name.starts_with("bcache") && sys.join("class/block").join(name).join("bcache").exists()
    };
    let mut pending = vec![disk.to_owned()];
    while let Some(name) = pending.pop() {
        let (partitions, stacked): (Vec<_>, Vec<_>) = holders(sys, &name)?
            .into_iter()
            .partition(|holder| holder.kind == "partition");
        // A claim on a disk also makes its partitions seem held, and the other way round.
        let above = match stacked.is_empty() {
            false => stacked,
            true if partitions.is_empty() && !awaits_bcache(&name) && is_claimed(&name) => {
                return Ok(Some(dev.join(name)));
            }
            true => partitions,
        };
        pending.extend(above.into_iter().map(|holder| holder.name));
        // Asking the loop devices themselves would close them, for which older kernels freeze the queue.
        let path = Path::new("dev").join(&name);
        let looped = loops.iter().filter(|(_, file)| file.ends_with(&path));
        pending.extend(looped.map(|(name, _)| name.clone()));
    }
    Ok(None)
}
