//! One module for each Linux interface that zvolt uses. Nothing here knows about CSI.
//!
//! Everything except [`nvme::Discovery`] is synchronous and blocking, so the caller decides which
//! thread it runs on. Modules that work on files, such as those in `/sys`, take the root directory as
//! an argument, so that they can be tested on a plain directory. Tests in virtual machines (the lab)
//! run them against the real kernel. Modules share [`error::SysError`], [`attr`], [`block::DevId`] and
//! the helpers in `ffi` and `netlink`, and depend on each other only where one is useless without the
//! other.

pub mod attr;
pub mod authentication;
pub mod block;
pub mod cgroup;
pub mod clock;
pub mod dhchap;
pub mod dm;
pub mod error;
mod ffi;
pub mod format;
#[cfg(debug_assertions)]
#[doc(hidden)]
pub mod fuzz;
pub mod helper;
pub mod keyring;
pub mod kmsg;
pub mod memory;
pub mod module;
pub mod mount;
pub mod net;
mod netlink;
pub mod nfs;
pub mod nfsd;
pub mod nvme;
pub mod nvmet;
pub mod preflight;
pub mod probe;
pub mod process;
pub mod reservation;
pub mod scheduler;
pub mod systemd;
pub mod tracepoint;
pub mod trim;
pub mod udev;
pub mod uevent;
pub mod users;
pub mod zfs;

pub use error::SysError;
