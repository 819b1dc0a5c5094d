//! Finds where a device is mounted. This searches the mount table, so a publish only does it when necessary.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use zvolt_kernel::SysError;
use zvolt_kernel::block::{self, DevId};
use zvolt_kernel::mount::{self, Shown};

use super::Observer;
use crate::node::Error;
use crate::node::paths::MountPoint;

impl Observer<'_> {
    /// Where a staged filesystem is mounted besides its staging path.
    pub(crate) fn published_at(
        &self,
        staged: DevId,
        staging: &MountPoint,
    ) -> Result<Vec<PathBuf>, Error> {
        self.other_mounts(Shown::Filesystem(staged), Some(staging))
    }

    /// Where the node of a device is bind-mounted.
    pub(crate) fn binds_of(&self, device: DevId) -> Result<Vec<PathBuf>, Error> {
        let name = block::kernel_name(self.sys, device)?;
        let shown = Shown::Node {
            filesystem: mount::filesystem_of(self.dev)?,
            name: &name,
        };
        self.other_mounts(shown, None)
    }

    /// The paths on which `shown` is mounted, leaving out `except`. If kubelet's directory is itself mounted in several places, every mount
    /// propagates to all of them. We recognize such copies of `except` by their last two path components, and leave them out too.
    pub(crate) fn other_mounts(
        &self,
        shown: Shown<'_>,
        except: Option<&MountPoint>,
    ) -> Result<Vec<PathBuf>, Error> {
        let except = except.map(|mount_point| last_names(&mount_point.path));
        let mounts = mount::mounts_of(self.proc, shown)?;
        let paths = mounts.into_iter().map(|m| m.path);
        Ok(paths
            .filter(|path| Some(last_names(path)) != except)
            .collect())
    }
}

fn last_names(path: &Path) -> [Option<&OsStr>; 2] {
    [path.parent().and_then(Path::file_name), path.file_name()]
}

/// The paths on which the whole filesystem of a device is mounted. A mount of one of its directories is left out: kubelet
/// makes such a mount for each `subPath` of a container.
pub(crate) fn filesystem_root_mounts(proc: &Path, device: DevId) -> Result<Vec<PathBuf>, SysError> {
    let mounts = mount::mounts(&proc.join("self"))?.into_iter();
    let whole = mounts.filter(|m| m.device == device && m.root == Path::new("/"));
    Ok(whole.map(|m| m.path).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::tests::fixtures::NVME;

    #[test]
    fn a_mounted_directory_of_a_volume_does_not_count_as_the_volume() {
        let proc = tempfile::tempdir().unwrap();
        std::fs::create_dir(proc.path().join("self")).unwrap();
        let table = "\
            1 0 259:0 /db /k/pods/1/volume-subpaths/pv/db/0 rw shared:1 - ext4 /dev/x rw\n\
            2 0 259:0 / /k/pods/1/volumes/kubernetes.io~csi/pv/mount rw shared:1 - ext4 /dev/x rw\n\
            3 0 259:1 / /k/other rw shared:1 - ext4 /dev/y rw\n";
        std::fs::write(proc.path().join("self/mountinfo"), table).unwrap();
        let expected = Path::new("/k/pods/1/volumes/kubernetes.io~csi/pv/mount");
        assert_eq!(
            filesystem_root_mounts(proc.path(), NVME).unwrap(),
            [expected]
        );
    }
}
