//! One module for each Linux interface that zvolt uses. Nothing here knows of CSI.
//!
//! Every module but [`nvme::Discovery`] is blocking and synchronous: the caller decides on which thread
//! it runs. One that works on files, such as those in `/sys`, takes their root directory as an
//! argument, so that its logic can be tested on a plain directory; tests in virtual machines (the lab)
//! run it against the real kernel. Modules share [`error::SysError`], [`attr`], [`block::DevId`] and the
//! helpers in `ffi` and `netlink`, and depend on each other only where one is useless without the other.

pub mod attr;
pub mod block;
pub mod clock;
pub mod dhchap;
pub mod error;
mod ffi;
pub mod format;
#[cfg(debug_assertions)]
#[doc(hidden)]
pub mod fuzz;
pub mod helper;
pub mod keyring;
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
pub mod systemd;
pub mod udev;
pub mod uevent;
pub mod zfs;

pub use error::SysError;
