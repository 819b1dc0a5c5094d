//! A resolved staging or target path, with the mount operations that several calls share.

use std::ffi::OsString;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Instant;

use zvolt_kernel::SysError;
use zvolt_kernel::error::Errno;
use zvolt_kernel::mount::{self, Access, Options, Unmounted};

use crate::node::Error;

/// A path on which a volume is or will be mounted. Its parent directory is held open, so that nobody can replace it in the
/// meantime. The last component need not exist.
#[derive(Debug)]
pub(crate) struct MountPoint {
    pub(crate) path: PathBuf,
    pub(crate) parent: OwnedFd,
    pub(crate) name: OsString,
}

impl MountPoint {
    /// The options of the mount, from the mount table.
    pub(crate) fn options(&self, proc: &Path) -> Result<Options, Error> {
        Ok(mount::options_at(proc, self.parent.as_fd(), &self.name)?)
    }

    pub(crate) fn make_directory(&self) -> Result<(), Error> {
        Ok(mount::make_dir(self.parent.as_fd(), &self.name)?)
    }

    /// Bind-mounts what is mounted here on `target`.
    pub(crate) fn bind_on(&self, target: &Self, access: Access) -> Result<(), Error> {
        let (from, onto) = (self.parent.as_fd(), target.parent.as_fd());
        mount::bind_at(from, &self.name, onto, &target.name, access).map_err(Error::from)
    }

    /// Unmounts within the deadline. If the filesystem is still busy by then, detaches it lazily and returns an error (rule 10).
    pub(crate) fn unmount(&self, deadline: Instant) -> Result<(), Error> {
        self.explain(mount::unmount_at(&self.parent, &self.name, deadline))
    }

    /// Drops the copies that other mount namespaces have of what was mounted on this directory. A pod that mounts the host's `/var/lib`
    /// gets such copies, and they would keep the filesystem for as long as it runs.
    pub(crate) fn drop_copies(&self, deadline: Instant) -> Result<(), Error> {
        self.explain(mount::drop_copies_at(&self.parent, &self.name, deadline))
    }

    /// Unmounts a filesystem that is to be mounted anew. While a copy is left, the kernel would hand out the old filesystem again.
    pub(crate) fn unmount_with_copies(&self, deadline: Instant) -> Result<(), Error> {
        self.unmount(deadline)?;
        self.drop_copies(deadline)
    }

    fn explain(&self, outcome: Result<Unmounted, SysError>) -> Result<(), Error> {
        match outcome {
            Ok(Unmounted::Clean | Unmounted::NotMounted) => Ok(()),
            Ok(Unmounted::DetachedStillBusy) => Err(Error::deadline_exceeded(format!(
                "{} was detached, but its filesystem still waits for the target with data to write: bring the \
                 storage host back and call again",
                self.path.display()
            ))),
            Err(error) if error.errno == Errno::EBUSY => Err(Error::failed_precondition(format!(
                "{error}; something uses it: fuser -vm {}",
                self.path.display()
            ))),
            Err(error) => Err(error.into()),
        }
    }
}
