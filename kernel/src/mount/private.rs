//! Reaches a filesystem of the kernel, such as debugfs, that this process may have no mount of, as in a container.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use super::info::descriptor_path;
use super::{Access, FsMount, mount_detached};
use crate::error::SysError;

/// A mount that nobody else sees. It ends when it is dropped.
#[derive(Debug)]
pub struct PrivateMount(OwnedFd);

impl PrivateMount {
    /// Mounts a filesystem that needs neither a source nor options.
    pub fn of(fs_type: &str) -> Result<Self, SysError> {
        let filesystem = FsMount {
            fs_type,
            source: Path::new(fs_type),
            // All its mounts share one superblock, which a read-only mount could change for the whole host.
            access: Access::ReadWrite,
            options: &[],
        };
        mount_detached(&filesystem, String::new).map(Self)
    }

    /// The path of an entry. It is valid only as long as the mount lasts.
    pub fn join(&self, entry: &str) -> PathBuf {
        descriptor_path(&self.0).join(entry)
    }
}
