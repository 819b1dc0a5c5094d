//! The ioctls that grow an XFS (`fs/xfs/libxfs/xfs_fs.h`).

use std::os::fd::{AsRawFd, BorrowedFd};

use nix::errno::Errno;
use nix::libc::Ioctl;

/// `_IOW('X', 110, struct xfs_growfs_data)`.
const XFS_IOC_FSGROWFSDATA: Ioctl = nix::request_code_write!(b'X', 110, size_of::<XfsGrowfsData>());
/// `_IOR('X', 126, struct xfs_fsop_geom)`.
const XFS_IOC_FSGEOMETRY: Ioctl = nix::request_code_read!(b'X', 126, size_of::<XfsFsopGeom>());

/// `struct xfs_fsop_geom`. Fields that are not needed here are grouped without names.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct XfsFsopGeom {
    /// Block size in bytes.
    pub(super) blocksize: u32,
    _rtextsize: u32,
    /// Size of an allocation group in blocks.
    agblocks: u32,
    _agcount_to_inodesize: [u32; 4],
    /// The largest share of the space that inodes may take, in per cent.
    pub(super) imaxpct: u32,
    /// Size of the data section in blocks.
    pub(super) datablocks: u64,
    _rest: [u64; 27],
}

#[repr(C)]
struct XfsGrowfsData {
    newblocks: u64,
    imaxpct: u32,
}

pub(super) fn xfs_geometry(mount_root: BorrowedFd<'_>) -> Result<XfsFsopGeom, Errno> {
    let (fd, mut geometry) = (mount_root.as_raw_fd(), XfsFsopGeom::default());
    // SAFETY: the kernel writes one struct xfs_fsop_geom, whose size the request number carries.
    let code = unsafe { nix::libc::ioctl(fd, XFS_IOC_FSGEOMETRY, &raw mut geometry) };
    Errno::result(code).map(|_| geometry)
}

/// The size of an allocation group in bytes; `None` unless the filesystem is an XFS.
pub(crate) fn xfs_group_bytes(mount_root: BorrowedFd<'_>) -> Option<u64> {
    let geometry = xfs_geometry(mount_root).ok()?;
    Some(u64::from(geometry.agblocks) * u64::from(geometry.blocksize))
}

/// Grows the data section to `blocks` blocks. The call also sets `imaxpct`, so the caller passes
/// the present value.
pub(super) fn xfs_grow(mount_root: BorrowedFd<'_>, blocks: u64, imaxpct: u32) -> Result<(), Errno> {
    let fd = mount_root.as_raw_fd();
    let data = XfsGrowfsData {
        newblocks: blocks,
        imaxpct,
    };
    // SAFETY: the kernel reads one struct xfs_growfs_data, whose size the request number carries.
    let code = unsafe { nix::libc::ioctl(fd, XFS_IOC_FSGROWFSDATA, &raw const data) };
    Errno::result(code).map(drop)
}

#[cfg(test)]
mod tests {
    use std::mem::offset_of;

    use super::*;

    #[test]
    fn layouts_and_ioctl_numbers_match_the_c_headers() {
        assert_eq!(size_of::<XfsFsopGeom>(), 256);
        assert_eq!(offset_of!(XfsFsopGeom, agblocks), 8);
        assert_eq!(offset_of!(XfsFsopGeom, imaxpct), 28);
        assert_eq!(offset_of!(XfsFsopGeom, datablocks), 32);
        assert_eq!(size_of::<XfsGrowfsData>(), 16);
        assert_eq!(offset_of!(XfsGrowfsData, imaxpct), 8);
        if cfg!(target_arch = "x86_64") {
            assert_eq!(XFS_IOC_FSGROWFSDATA, 0x4010_586e);
            assert_eq!(XFS_IOC_FSGEOMETRY, 0x8100_587e);
        }
    }
}
