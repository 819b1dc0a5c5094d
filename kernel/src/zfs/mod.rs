//! ZFS through libzfs_core and libzfs, which are loaded at run time. On a machine without ZFS the
//! same binary runs, and [`Zfs::load`] returns [`Error::NotInstalled`].
//!
//! Each pool has its own threads, and each thread its own libzfs handle (`worker`), so a pool that hangs does not delay the others. Calls
//! time out after a minute without progress (`listing`), or at the deadline of [`Zfs::with_deadline`]. Where possible, a pool's state is read
//! from `/proc/spl/kstat/zfs` (`pool`), which takes no ZFS lock. No call is made on the datasets of a suspended pool.
//!
//! All pools share one lock in the kernel, `spa_namespace_lock`. Every call takes it for a moment to find its pool. Two operations hold it
//! for longer:
//!
//! - `zfs_ioc_pool_stats`, while it waits for its pool (`spa_config_generate`). That takes long
//!   only while `zpool clear` or `online` waits for a disk that does not respond. libzfs makes this
//!   call for each dataset that it opens.
//! - The first open of a zvol's device (`zvol_open`), while it reads from the pool. If the pool is
//!   suspended, the open can hang, and with it all pools and `zpool clear`.
//!
//! All zvols share `zvol_state_lock`. The removal of any zvol holds it while it waits for the last close of any other
//! (`zvol_remove_minors_impl`), and that waits for its own pool. No zvol can be opened or created meanwhile.
//!
//! Supports OpenZFS 2.1 to 2.4. Needs `CAP_SYS_ADMIN` and `/dev/zfs`. Nothing here mounts or shares a dataset, or starts an external
//! program. Every change is on disk when the call returns.
//!
//! After a crash: the kernel creates a dataset in one transaction group and sets its properties in the next ones (`zfs_ioc_create`), the
//! user properties last. A crash in between leaves a zvol of the right size without user properties. The same holds for a clone
//! (`zfs_ioc_clone`), which then may still have the size of its origin. A snapshot is created together with its properties; promote,
//! rename, rollback and destroy each are a single transaction group.

mod active;
mod bookmark;
mod clone;
mod counter;
mod dataset;
mod error;
mod event;
mod ffi;
mod flush_defect;
mod history;
mod import;
mod keys;
mod listing;
mod lists;
mod name;
mod pool;
mod progress;
mod props;
mod records;
mod rewinds;
mod settings;
mod snapshot;
mod stream;
mod worker;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::errno::Errno;

use crate::error::SysError;
use event::OwnReceives;
use ffi::Libraries;
use ffi::handle::Handle;
use worker::{Lane, PendingCall, ThreadHandle, Workers};

pub use active::active_datasets;
pub use bookmark::Bookmark;
pub use clone::CloneSpec;
pub use counter::Counter;
pub use dataset::{
    Children, DatasetLookup, DatasetProperties, FilesystemSpec, Properties, ZvolSpec, locked_by,
};
pub use event::PoolEvent;
pub use flush_defect::FlushDefect;
pub use history::HistoryRecord;
pub use import::{Label, LastHost, host_id};
pub use keys::{Encryption, KeyUser, WrappingKey};
pub use lists::PIN;
pub use pool::{Pool, PoolState, SUSPENDED, Vdev, imported_state, suspended_pools};
pub use progress::{ZvolThreads, late_group, newest_group, unwritten_group};
pub use records::{Record, Records, ZVOL_DATA};
pub use rewinds::{Counts, DebugLog, HistorySearch, Rewinds};
pub use snapshot::{Destroy, Snapshot, SnapshotAndClones};
pub use stream::ResumePoint;

/// Why a call to ZFS failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The libraries are not installed.
    #[error(
        "{library} cannot be loaded ({reason}): install zfsutils-linux of the same version as the zfs module"
    )]
    NotInstalled {
        /// Shared object.
        library: String,
        /// The message of the dynamic linker.
        reason: String,
    },
    /// This program is linked statically, and such a program cannot load libraries.
    #[error(
        "this zvolt is a single file, which cannot load the libraries of ZFS: for work on pools, run the one of the package"
    )]
    SingleFile,
    /// A system call or a ZFS library call failed with an errno. Also returned when `/dev/zfs` or the module is missing.
    #[error(transparent)]
    Sys(#[from] SysError),
    /// The dataset, snapshot or pool does not exist.
    #[error("{name} does not exist")]
    NotFound {
        /// Dataset, snapshot or pool.
        name: String,
    },
    /// The dataset or snapshot exists already.
    #[error("{name} exists already")]
    Exists {
        /// Dataset or snapshot.
        name: String,
    },
    /// The dataset or snapshot is in use.
    #[error("{name} is busy: {detail}")]
    Busy {
        /// Dataset or snapshot.
        name: String,
        /// What keeps it busy: clones, snapshots, holds, or a process that has it open.
        detail: String,
    },
    /// The pool has suspended all I/O. A call would block until the pool resumes.
    #[error(
        "pool {pool} is suspended: bring its disks back (zpool status {pool} tells which), then zpool clear {pool}, \
         unless another host has the pool"
    )]
    Suspended {
        /// Pool.
        pool: String,
    },
    /// Another machine is using the pool, or may be.
    #[error("pool {pool} was last used by {host}: {detail}")]
    InUse {
        /// Pool.
        pool: String,
        /// The other machine's host name.
        host: String,
        /// Why it may not be imported.
        detail: String,
    },
    /// A call has not returned by its deadline. It may still take effect, so no other call of the same kind (on the pool's datasets, or on
    /// the pool itself) starts until it returns.
    #[error(
        "pool {pool} does not answer: {call} has not returned for {} s (zpool status {pool}, dmesg)",
        time.as_secs()
    )]
    Stuck {
        /// Pool.
        pool: String,
        /// The call and its subject. This can be an earlier call that blocks the one that failed.
        call: String,
        /// How long it has been running.
        time: Duration,
    },
    /// The pool or a quota is full.
    #[error("{name}: no space left: {detail}")]
    NoSpace {
        /// Dataset or snapshot.
        name: String,
        /// What is full.
        detail: String,
    },
    /// A dataset cannot receive a stream, because its content is not that on which the stream is based.
    #[error("{name} has diverged from its source: {detail}")]
    Diverged {
        /// Dataset.
        name: String,
        /// How it differs.
        detail: String,
    },
    /// The key is not the one with which the dataset is encrypted.
    #[error("{name} is encrypted with another key")]
    WrongKey {
        /// Encryption root.
        name: String,
    },
    /// ZFS does not accept a property or its value.
    #[error("{name}: property {property}={value:?}: {detail}")]
    BadProperty {
        /// Dataset.
        name: String,
        /// Property.
        property: String,
        /// Value.
        value: String,
        /// Why.
        detail: String,
    },
}

/// Versions of the two parts of ZFS, such as `2.3.9-1`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    /// The libraries.
    pub userland: String,
    /// The loaded kernel module.
    pub module: String,
}

impl Version {
    /// Whether both are of the same release series, such as `2.3`. Otherwise calls can fail in
    /// unexpected ways: install the libraries in the version of the module, or reboot after an
    /// upgrade.
    pub fn agree(&self) -> bool {
        same_release(&self.userland, &self.module)
    }
}

fn same_release(one: &str, other: &str) -> bool {
    series(one) == series(other)
}

/// The release series of a version: `2.3` of `2.3.9-1`.
fn series(version: &str) -> &str {
    let end = version.match_indices('.').nth(1);
    end.map_or(version, |(end, _)| &version[..end])
}

/// Access to ZFS through the loaded libraries.
#[derive(Debug)]
pub struct Zfs {
    libraries: &'static Libraries,
    workers: Arc<Workers<Handle>>,
    deadline: Option<Instant>,
    own_receives: Arc<OwnReceives>,
}

impl Zfs {
    /// Loads the libraries and opens `/dev/zfs`.
    pub fn load() -> Result<Self, Error> {
        let module = ffi::module_version(Path::new(SYS))?;
        let libraries = ffi::libraries(module.as_deref())?;
        std::fs::metadata(ffi::DEVICE)
            .map_err(|e| SysError::io("stat", ffi::DEVICE.as_ref(), &e).with_detail(NO_MODULE))?;
        libraries.init_core().map_err(|errno| {
            let error = SysError::new("libzfs_core_init", ffi::DEVICE, errno);
            match errno {
                // The device node can exist before the module is loaded.
                Errno::ENXIO | Errno::ENODEV => error.with_detail(NO_MODULE),
                _ => error,
            }
        })?;
        // Creating a handle fills the property tables, which are later read without a handle.
        drop(new_handle(libraries)?);
        Ok(Self {
            libraries,
            workers: Arc::new(Workers::new(move || new_handle(libraries))),
            deadline: None,
            own_receives: Arc::default(),
        })
    }

    /// A copy whose calls fail with [`Error::Stuck`] if ZFS has not answered by `deadline`.
    pub fn with_deadline(&self, deadline: Instant) -> Self {
        Self {
            libraries: self.libraries,
            workers: self.workers.clone(),
            deadline: Some(deadline),
            own_receives: self.own_receives.clone(),
        }
    }

    fn deadline(&self) -> Instant {
        self.deadline
            .unwrap_or_else(|| Instant::now() + DEFAULT_TIMEOUT)
    }

    /// Runs `job` with a libzfs handle, on a worker thread of the pool that contains `subject`. `call` is the name to use in errors.
    fn with_handle<T: Send + 'static>(
        &self,
        call: &'static str,
        subject: &str,
        job: impl FnOnce(&Handle) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        self.run(call, subject, |handle| job(handle.get()?))
    }

    /// Like [`Self::with_handle`], for calls of libzfs_core, which need no handle. `job` returns the
    /// result of the call itself.
    fn with_core<T: Send + 'static>(
        &self,
        call: &'static str,
        subject: &str,
        job: impl FnOnce(&'static Libraries) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let libraries = self.libraries;
        self.run(call, subject, move |_| Ok(job(libraries)))
    }

    /// Runs `job` on a worker thread, unless the pool is suspended. This function must never produce [`Error::NotFound`] itself, only pass
    /// it on from `job`: callers take it as proof that a dataset does not exist.
    fn run<T: Send + 'static>(
        &self,
        call: &'static str,
        subject: &str,
        job: impl FnOnce(&ThreadHandle<Handle>) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        self.queue(call, subject, job)?.wait(self.deadline())
    }

    /// The same without waiting.
    fn queue<T: Send + 'static>(
        &self,
        call: &'static str,
        subject: &str,
        job: impl FnOnce(&ThreadHandle<Handle>) -> Result<T, Error> + Send + 'static,
    ) -> Result<PendingCall<T, Handle>, Error> {
        let pool = name::pool(subject);
        pool::refuse_suspended(Path::new(PROC), pool)?;
        let worker = self.workers.of(pool, Lane::Datasets);
        worker.submit(format!("{call} {subject}"), job)
    }

    /// The error of a libzfs_core call for which `ENOENT` means that `subject` or its pool is missing.
    fn core_failed(&self, call: &'static str, subject: &str, code: i32) -> Error {
        match Errno::from_raw(code) {
            Errno::ENOENT => self.not_found(subject),
            _ => error::lzc_failed(call, subject, code),
        }
    }

    /// The versions of the libraries and of the module.
    pub fn version(&self) -> Result<Version, Error> {
        let module = ffi::module_version(Path::new(SYS))?;
        Ok(Version {
            userland: self.libraries.userland.clone(),
            module: module.unwrap_or_default(),
        })
    }
}

fn new_handle(libraries: &'static Libraries) -> Result<Handle, Error> {
    Handle::init(libraries).map_err(|errno| SysError::new("libzfs_init", ffi::DEVICE, errno).into())
}

const NO_MODULE: &str = "the zfs module is not loaded (modprobe zfs), or /dev is not the host's";

const SYS: &str = "/sys";
const PROC: &str = "/proc";

/// How long a call without a deadline may take. A transaction group of a busy pool on slow disks takes several seconds.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);

/// The three numbers of a version of ZFS, such as `2.3.9-0+deb13u1`.
pub fn release_numbers(version: &str) -> Option<[u32; 3]> {
    let mut numbers = version.split(|c: char| !c.is_ascii_digit());
    let mut next = || numbers.next()?.parse().ok();
    Some([next()?, next()?, next()?])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_agree_when_the_release_series_is_the_same() {
        let agree = |userland: &str, module: &str| {
            Version {
                userland: userland.to_owned(),
                module: module.to_owned(),
            }
            .agree()
        };
        assert!(agree("2.3.9-1", "2.3.2-2ubuntu1"));
        assert!(!agree("2.1.11-1", "2.3.9-1"));
        assert!(!agree("2.3.9-1", ""));
    }

    #[test]
    fn zfs_can_be_used_from_any_thread() {
        fn sendable<T: Send + Sync>() {}
        sendable::<Zfs>();
    }
}
