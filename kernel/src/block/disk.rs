//! Recognizes a disk again without opening it.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::{DevId, kernel_name};

/// One disk. A later disk with the same number and name is not equal to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Disk {
    /// Its device number.
    pub id: DevId,
    /// The inode of its directory in sysfs. The attribute `diskseq` would not do, because a zvol reports a new size as a change of media.
    pub inode: u64,
}

impl Disk {
    /// The disk that has this number now.
    pub fn find(sys: &Path, id: DevId) -> Option<Self> {
        let directory = fs::metadata(sys.join(format!("dev/block/{id}"))).ok()?;
        Some(Self {
            id,
            inode: directory.ino(),
        })
    }

    /// Whether the disk still exists.
    pub fn exists(self, sys: &Path) -> bool {
        Self::find(sys, self.id) == Some(self)
    }

    /// Its kernel name; `None` if the disk is gone.
    pub fn name(self, sys: &Path) -> Option<String> {
        kernel_name(sys, self.id).ok().filter(|_| self.exists(sys))
    }
}
