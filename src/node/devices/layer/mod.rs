//! The *layer* of a raw volume: a device-mapper device on its NVMe disk, which pods get instead of that disk. It has two jobs.
//!
//! - **It keeps requests to zero a range small.** A target without `param_mdts` announces no limit for them. Linux then cuts their length
//!   to 16 bits (`nvme_setup_write_zeroes`), and confirms a range that still has its old data.
//! - **It keeps the pod's device number from going to another volume** when the disk is gone (rules 14 and 16), also while no driver runs.
//!
//! The first publish makes the layer, and the unstage removes it. Its name is all the state that it has. This file only reads;
//! `changes.rs` makes, grows and removes layers.

mod changes;
mod table;

use std::path::{Path, PathBuf};

use zvolt_kernel::block::{self, Access, DevId};
use zvolt_kernel::error::Errno;
use zvolt_kernel::mount::{self, Shown};
use zvolt_kernel::{SysError, dm};

use crate::model::names;
use crate::node::Roots;

pub(crate) use changes::Layers;

/// Names a layer. A volume whose disk was replaced has one for each disk.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Layer {
    pub(crate) volume: String,
    /// The disk below. The layer holds it open, so no other disk gets this number.
    pub(crate) disk: DevId,
}

impl Layer {
    pub(crate) fn new(volume: &str, disk: DevId) -> Self {
        Self {
            volume: volume.to_owned(),
            disk,
        }
    }

    /// Its name in device-mapper.
    pub(crate) fn name(&self) -> String {
        format!(
            "zvolt-{}-{}-{}",
            self.disk.major, self.disk.minor, self.volume
        )
    }

    pub(crate) fn parse(name: &str) -> Option<Self> {
        let mut parts = name.strip_prefix("zvolt-")?.splitn(3, '-');
        let disk = DevId {
            major: parts.next()?.parse().ok()?,
            minor: parts.next()?.parse().ok()?,
        };
        let layer = Self::new(parts.next()?, disk);
        (names::is_handle(&layer.volume) && layer.name() == name).then_some(layer)
    }

    /// The layer that the block device with this kernel name is, if it is one.
    pub(crate) fn identify(sys: &Path, block: &str) -> Result<Option<Self>, SysError> {
        Ok(dm::name_of(sys, block)?.and_then(|name| Self::parse(&name)))
    }

    /// The layers of this machine. The cost grows with the number of block devices.
    pub(crate) fn all(sys: &Path) -> Result<Vec<Self>, SysError> {
        let mut found = Vec::new();
        if dm::is_loaded(sys) {
            for name in block::list(sys, "dm-")? {
                found.extend(Self::identify(sys, &name)?);
            }
        }
        Ok(found)
    }

    /// The kernel name of the disk below; `None` if it is gone.
    pub(crate) fn disk_name(&self, sys: &Path) -> Option<String> {
        block::kernel_name(sys, self.disk).ok()
    }
}

/// The kernel name of the layer on a disk.
pub(crate) fn above(sys: &Path, disk: &str) -> Result<Option<String>, SysError> {
    let Some(holder) = dm::holder_of(sys, disk)? else {
        return Ok(None);
    };
    Ok(Layer::identify(sys, &holder)?.map(|_| holder))
}

/// The number of the layer on a disk.
pub(crate) fn number_above(sys: &Path, disk: &str) -> Result<Option<DevId>, SysError> {
    above(sys, disk)?.map_or(Ok(None), |name| block::number(sys, &name))
}

/// The kernel name of the disk that serves a block device: the one below it if it is a layer, and otherwise its own. `None` for a layer
/// whose disk is gone.
pub(crate) fn disk_of(sys: &Path, block: &str) -> Result<Option<String>, SysError> {
    Ok(match Layer::identify(sys, block)? {
        Some(layer) => layer.disk_name(sys),
        None => Some(block.to_owned()),
    })
}

/// Like [`block::is_held`] for an NVMe disk, but its layer counts only if that has an exclusive user itself. A disk that the kernel is
/// removing, as after a fence, counts as gone.
pub(crate) fn is_held(sys: &Path, dev: &Path, disk: &str) -> Result<bool, SysError> {
    match block::is_held(&dev.join(disk)) {
        Ok(true) => above(sys, disk)?.map_or(Ok(true), |upper| block::is_held(&dev.join(upper))),
        Err(error) if matches!(error.errno, Errno::ENXIO | Errno::ENODEV) => Ok(false),
        Err(error) if error.errno == Errno::ENOENT && block::number(sys, disk)?.is_none() => {
            Ok(false)
        }
        outcome => outcome,
    }
}

/// Whether the node of a block device is bind-mounted anywhere. This reads the whole mount table.
fn is_published(roots: &Roots, name: &str) -> Result<bool, SysError> {
    let filesystem = mount::filesystem_of(&roots.dev)?;
    Ok(!mount::mounts_of(&roots.proc, Shown::Node { filesystem, name })?.is_empty())
}

/// Those of these NVMe disks that pods can write to as raw volumes, and that confirm more than they zero. Each comes with one of its paths.
pub(crate) fn with_unsafe_zeroing(
    roots: &Roots,
    disks: Vec<String>,
) -> Result<Vec<(String, PathBuf)>, SysError> {
    let devtmpfs = mount::filesystem_of(&roots.dev)?;
    let mut binds = mount::mounts(&roots.proc.join("self"))?;
    binds.retain(|mounted| mounted.device == devtmpfs);
    let mut found = Vec::new();
    for disk in disks {
        let top = above(&roots.sys, &disk)?.unwrap_or_else(|| disk.clone());
        if let Some(bind) = binds.iter().find(|bind| bind.root.ends_with(&top))
            && block::extent(&roots.sys, &top)?
                .is_some_and(|extent| extent.access == Access::ReadWrite)
            && !zeroes_fully(roots, &top)?
        {
            found.push((disk, bind.path.clone()));
        }
    }
    Ok(found)
}

/// Whether an NVMe disk or a layer zeroes all of a range, however large that is.
pub(crate) fn zeroes_fully(roots: &Roots, block: &str) -> Result<bool, SysError> {
    Ok(block::largest_zeroing(&roots.sys, &roots.proc, block)? <= table::MAX_ZEROING_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::tests::fixtures::NVME;

    #[test]
    fn a_disk_that_is_being_removed_is_not_held() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        // Opening a socket fails with ENXIO too.
        let _node = std::os::unix::net::UnixListener::bind(root.join("nvme0n1")).unwrap();
        for disk in ["nvme0n1", "nvme0n2"] {
            assert!(!is_held(root, root, disk).unwrap(), "{disk}");
        }
    }

    #[test]
    fn only_our_own_names_are_layers() {
        let layer = Layer::new("7-pvc-1", NVME);
        assert_eq!(Layer::parse(&layer.name()), Some(layer));
        // The first two are logical volumes of a group that is called zvolt.
        for name in [
            "zvolt-root",
            "zvolt-259--0--a",
            "zvolt-259-0-",
            "zvolt-259-00-a",
            "zvolt-259-0-A",
        ] {
            assert_eq!(Layer::parse(name), None, "{name}");
        }
    }
}
