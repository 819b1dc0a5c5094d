//! The ioctls of `linux/pr.h`. Each returns 0, or the status of a command that the disk has refused.

use std::fs::File;
use std::os::fd::AsRawFd;

use nix::errno::Errno;
use nix::libc::{Ioctl, c_int};

/// `struct pr_registration`.
#[repr(C)]
struct Registration {
    old_key: u64,
    new_key: u64,
    flags: u32,
    pad: u32,
}

/// `struct pr_reservation`.
#[repr(C)]
struct Reservation {
    key: u64,
    kind: u32,
    flags: u32,
}

/// `struct pr_preempt`.
#[repr(C)]
struct Preempt {
    own_key: u64,
    other_key: u64,
    kind: u32,
    flags: u32,
}

const IOC_PR_REGISTER: Ioctl = nix::request_code_write!(b'p', 200, size_of::<Registration>());
const IOC_PR_RESERVE: Ioctl = nix::request_code_write!(b'p', 201, size_of::<Reservation>());
const IOC_PR_PREEMPT: Ioctl = nix::request_code_write!(b'p', 203, size_of::<Preempt>());
const PR_FL_IGNORE_KEY: u32 = 1;
const PR_WRITE_EXCLUSIVE_ALL_REGS: u32 = 5;

/// Registers this path to the disk with a key, whether it had one before or not.
pub(super) fn register(disk: &File, key: u64) -> Result<c_int, Errno> {
    let argument = Registration {
        old_key: 0,
        new_key: key,
        flags: PR_FL_IGNORE_KEY,
        pad: 0,
    };
    let disk = disk.as_raw_fd();
    // SAFETY: the kernel reads one `struct pr_registration` through the pointer (block/ioctl.c, blkdev_pr_register).
    Errno::result(unsafe { nix::libc::ioctl(disk, IOC_PR_REGISTER, &raw const argument) })
}

/// Lets only registered paths write.
pub(super) fn reserve(disk: &File, key: u64) -> Result<c_int, Errno> {
    let argument = Reservation {
        key,
        kind: PR_WRITE_EXCLUSIVE_ALL_REGS,
        flags: 0,
    };
    let disk = disk.as_raw_fd();
    // SAFETY: the kernel reads one `struct pr_reservation` through the pointer (block/ioctl.c, blkdev_pr_reserve).
    Errno::result(unsafe { nix::libc::ioctl(disk, IOC_PR_RESERVE, &raw const argument) })
}

/// Removes the registrations of all other paths. Commands that the disk has already accepted from them still complete. We do not abort them
/// with `IOC_PR_PREEMPT_ABORT`, because that deadlocks Linux 6.12's SCSI target if it queues commands (`core_tmr_lun_reset`).
pub(super) fn preempt_all(disk: &File, key: u64) -> Result<c_int, Errno> {
    let argument = Preempt {
        own_key: key,
        other_key: 0,
        kind: PR_WRITE_EXCLUSIVE_ALL_REGS,
        flags: 0,
    };
    let disk = disk.as_raw_fd();
    // SAFETY: the kernel reads one `struct pr_preempt` through the pointer (block/ioctl.c, blkdev_pr_preempt).
    Errno::result(unsafe { nix::libc::ioctl(disk, IOC_PR_PREEMPT, &raw const argument) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ioctl_numbers_match_the_c_header() {
        assert_eq!(IOC_PR_REGISTER, 0x4018_70c8);
        assert_eq!(IOC_PR_RESERVE, 0x4010_70c9);
        assert_eq!(IOC_PR_PREEMPT, 0x4018_70cb);
    }
}
