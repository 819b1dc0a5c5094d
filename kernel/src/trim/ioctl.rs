//! `FITRIM` (`linux/fs.h`).

use std::os::fd::{AsRawFd, BorrowedFd};

use nix::errno::Errno;
use nix::libc::Ioctl;

/// `_IOWR('X', 121, struct fstrim_range)`.
const FITRIM: Ioctl = nix::request_code_readwrite!(b'X', 121, size_of::<FstrimRange>());

/// All fields are bytes.
#[repr(C)]
pub(super) struct FstrimRange {
    pub(super) start: u64,
    pub(super) len: u64,
    pub(super) minlen: u64,
}

pub(super) fn fitrim(root: BorrowedFd<'_>, mut range: FstrimRange) -> Result<(), Errno> {
    // SAFETY: the kernel reads and writes one struct fstrim_range, whose size the request number carries.
    let code = unsafe { nix::libc::ioctl(root.as_raw_fd(), FITRIM, &raw mut range) };
    Errno::result(code).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_layout_and_the_ioctl_number_match_the_c_header() {
        assert_eq!(std::mem::offset_of!(FstrimRange, minlen), 16);
        assert_eq!(FITRIM.to_le_bytes()[..4], 0xc018_5879_u32.to_le_bytes());
    }
}
