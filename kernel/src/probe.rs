//! Recognises what is on a block device from its superblocks.
//!
//! ext4: `struct ext4_super_block` of `fs/ext4/ext4.h`, at byte 1024. XFS: `struct xfs_dsb` of
//! `fs/xfs/libxfs/xfs_format.h`, at byte 0. The udev database may be out of date and the exit code
//! of blkid is ambiguous, so neither is used.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use nix::errno::Errno;
use uuid::Uuid;

use crate::error::SysError;

/// The filesystems that zvolt makes and mounts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum FsKind {
    /// ext4.
    Ext4,
    /// XFS.
    Xfs,
}

impl FsKind {
    /// The kernel's name for the filesystem type, as passed to `fsopen`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Ext4 => "ext4",
            Self::Xfs => "xfs",
        }
    }
}

/// A recognised superblock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Superblock {
    /// Which filesystem.
    pub kind: FsKind,
    /// Its UUID.
    pub uuid: Uuid,
    /// The size of the filesystem according to its superblock, in bytes.
    pub size_bytes: u64,
    /// ext4 `s_state` has `EXT4_ERROR_FS` set; always false on XFS.
    pub has_errors: bool,
    /// The journal needs replay (ext4 `EXT4_FEATURE_INCOMPAT_RECOVER`); always false on XFS, whose superblock does not record this.
    pub needs_recovery: bool,
    /// Shows that a writable mount has worked. For ext4 it is the time of that mount (`s_mtime`). XFS records none, and even a failed mount
    /// writes its superblock. So there it is the number of free blocks (`sb_fdblocks`), which is current after an unmount.
    pub mount_stamp: u64,
}

/// What the first 4 KiB of a device contain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Content {
    /// Only zeros. The rest of the device may still hold data: btrfs, ZFS and others start later;
    /// see [`is_blank`].
    Zeros,
    /// A filesystem that zvolt makes and mounts.
    Filesystem(Superblock),
    /// Anything else. The text names it if it is recognised, as in "partition table (MBR)".
    Foreign(String),
}

/// Classifies the first 4,096 bytes of a device. Pure.
///
/// Data with two signatures, or with a superblock that contradicts itself, is [`Content::Foreign`].
pub fn classify(head: &[u8; 4096]) -> Content {
    if head.iter().all(|&byte| byte == 0) {
        return Content::Zeros;
    }
    let mut found = Vec::new();
    if has_bytes(head, 0, b"XFSB") {
        found.push(classify_xfs(head));
    }
    if has_ext_superblock(head) {
        found.push(classify_ext(head));
    }
    if let Some(name) = foreign_signature(head) {
        found.push(Content::Foreign(name.to_owned()));
    }
    match found.len() {
        0 => {
            let first = head.iter().position(|&byte| byte != 0).unwrap_or(0);
            Content::Foreign(format!("unknown data (first at byte {first})"))
        }
        1 => found.remove(0),
        _ => {
            let names: Vec<_> = found.iter().map(name).collect();
            Content::Foreign(format!("more than one signature ({})", names.join(", ")))
        }
    }
}

fn name(content: &Content) -> &str {
    match content {
        Content::Zeros => "zeros",
        Content::Filesystem(superblock) => superblock.kind.name(),
        Content::Foreign(name) => name,
    }
}

/// Offset of `struct ext4_super_block`.
const EXT_SUPERBLOCK: usize = 1024;

/// `s_feature_incompat`.
const INCOMPAT_RECOVER: u32 = 0x4;
const INCOMPAT_JOURNAL_DEV: u32 = 0x8;
const INCOMPAT_EXTENTS: u32 = 0x40;
const INCOMPAT_64BIT: u32 = 0x80;
/// Our own flag, which ext4 does not define. It is set while [`crate::format`] is making the filesystem, so that no kernel mounts it.
const INCOMPAT_UNFINISHED: u32 = 0x8000_0000;
/// `s_state`.
const ERROR_FS: u16 = 0x2;

/// Whether there is an ext2, ext3 or ext4 superblock. An XFS with 512-byte sectors has its inode header (`struct xfs_agi`) at the same
/// offset. We exclude that case, because an inode number in the header can look like the ext4 magic.
fn has_ext_superblock(head: &[u8; 4096]) -> bool {
    let is_xfs_agi = has_bytes(head, 0, b"XFSB") && has_bytes(head, EXT_SUPERBLOCK, b"XAGI");
    le16(head, EXT_SUPERBLOCK + 56) == 0xEF53 && !is_xfs_agi
}

fn classify_ext(head: &[u8; 4096]) -> Content {
    let incompat = le32(head, EXT_SUPERBLOCK + 96);
    if incompat & INCOMPAT_UNFINISHED != 0 {
        return Content::Foreign("ext4 of a mkfs that did not finish".to_owned());
    }
    if incompat & INCOMPAT_JOURNAL_DEV != 0 {
        return Content::Foreign("external journal of ext4".to_owned());
    }
    // ext4 may have been made without a journal (`-O ^has_journal`), but never without extents.
    if incompat & INCOMPAT_EXTENTS == 0 {
        return Content::Foreign("ext2 or ext3".to_owned());
    }
    let mut blocks = u64::from(le32(head, EXT_SUPERBLOCK + 4));
    if incompat & INCOMPAT_64BIT != 0 {
        blocks |= u64::from(le32(head, EXT_SUPERBLOCK + 336)) << 32;
    }
    let log_block_size = le32(head, EXT_SUPERBLOCK + 24);
    // EXT4_MAX_BLOCK_LOG_SIZE is 16: 64 KiB.
    let size = match log_block_size {
        0..=6 => blocks.checked_mul(1024 << log_block_size),
        _ => None,
    };
    let Some(size_bytes) = size.filter(|&size| size > 0) else {
        return Content::Foreign("damaged superblock of ext4".to_owned());
    };
    Content::Filesystem(Superblock {
        kind: FsKind::Ext4,
        uuid: uuid_at(head, EXT_SUPERBLOCK + 104),
        size_bytes,
        has_errors: le16(head, EXT_SUPERBLOCK + 58) & ERROR_FS != 0,
        needs_recovery: incompat & INCOMPAT_RECOVER != 0,
        mount_stamp: le32(head, EXT_SUPERBLOCK + 44).into(),
    })
}

/// Offset of `sb_inprogress`.
const XFS_IN_PROGRESS: usize = 126;

fn classify_xfs(head: &[u8; 4096]) -> Content {
    // mkfs.xfs sets it before the first write and clears it with the last.
    if head[XFS_IN_PROGRESS] != 0 {
        return Content::Foreign("XFS of a mkfs that did not finish".to_owned());
    }
    let block_size = be32(head, 4);
    let size = match block_size {
        512..=65536 if block_size.is_power_of_two() => {
            be64(head, 8).checked_mul(u64::from(block_size))
        }
        _ => None,
    };
    let Some(size_bytes) = size.filter(|&size| size > 0) else {
        return Content::Foreign("damaged superblock of XFS".to_owned());
    };
    Content::Filesystem(Superblock {
        kind: FsKind::Xfs,
        uuid: uuid_at(head, 32),
        size_bytes,
        has_errors: false,
        needs_recovery: false,
        mount_stamp: be64(head, 144),
    })
}

/// If [`crate::format::make`] was interrupted, returns the type and UUID of the unfinished filesystem. [`classify`] reports such a device
/// as foreign, and no kernel mounts it. Pure.
pub fn find_unfinished_mkfs(head: &[u8; 4096]) -> Option<(FsKind, Uuid)> {
    if has_bytes(head, 0, b"XFSB") && head[XFS_IN_PROGRESS] != 0 {
        return Some((FsKind::Xfs, uuid_at(head, 32)));
    }
    if has_ext_superblock(head) && le32(head, EXT_SUPERBLOCK + 96) & INCOMPAT_UNFINISHED != 0 {
        return Some((FsKind::Ext4, uuid_at(head, EXT_SUPERBLOCK + 104)));
    }
    None
}

/// The first 4 KiB that mark a device as being formatted. We write them before a mkfs starts, and its last write replaces them.
pub(crate) fn unfinished_head(kind: FsKind, uuid: Uuid) -> [u8; 4096] {
    let mut head = [0; 4096];
    let mut put =
        |offset: usize, bytes: &[u8]| head[offset..offset + bytes.len()].copy_from_slice(bytes);
    match kind {
        FsKind::Ext4 => {
            put(EXT_SUPERBLOCK + 56, &0xEF53_u16.to_le_bytes());
            put(EXT_SUPERBLOCK + 96, &INCOMPAT_UNFINISHED.to_le_bytes());
            put(EXT_SUPERBLOCK + 104, uuid.as_bytes());
        }
        FsKind::Xfs => {
            put(0, b"XFSB");
            put(32, uuid.as_bytes());
            put(XFS_IN_PROGRESS, &[1]);
        }
    }
    head
}

/// Recognises the signatures of other formats.
fn foreign_signature(head: &[u8; 4096]) -> Option<&'static str> {
    if has_bytes(head, 0, b"LUKS\xba\xbe") {
        return Some("LUKS");
    }
    // lib/format_text/layout.h of LVM2: the label is in one of the first four sectors.
    if (0..4).any(|sector| {
        has_bytes(head, sector * 512, b"LABELONE")
            && has_bytes(head, sector * 512 + 24, b"LVM2 001")
    }) {
        return Some("LVM2 physical volume");
    }
    if has_bytes(head, 512, b"EFI PART") {
        return Some("partition table (GPT)");
    }
    if has_bytes(head, 4086, b"SWAPSPACE2") || has_bytes(head, 4086, b"SWAP-SPACE") {
        return Some("swap space");
    }
    // drivers/md: superblock version 1.1 is at the start.
    if le32(head, 0) == 0xa92b_4efc {
        return Some("member of an MD RAID");
    }
    if has_bytes(head, 3, b"NTFS    ") {
        return Some("NTFS");
    }
    if has_bytes(head, 3, b"EXFAT   ") {
        return Some("exFAT");
    }
    if has_bytes(head, 54, b"FAT1") || has_bytes(head, 82, b"FAT32   ") {
        return Some("FAT");
    }
    // Boot code alone does not make a partition table: at least one entry must have a type.
    if le16(head, 510) == 0xAA55 && (0..4).any(|entry| head[446 + 16 * entry + 4] != 0) {
        return Some("partition table (MBR)");
    }
    None
}

/// Reads the first 4 KiB in one `pread` and classifies them. Cheap enough for the publish path.
pub fn superblock(device: &File, path: &Path) -> Result<Content, SysError> {
    let mut head = [0_u8; 4096];
    let read = device
        .read_at(&mut head, 0)
        .map_err(|e| SysError::io("pread", path, &e))?;
    if read != head.len() {
        return Err(
            SysError::new("pread", path.display(), Errno::EIO).with_detail(format!(
                "only {read} of the first {} bytes could be read",
                head.len()
            )),
        );
    }
    Ok(classify(&head))
}

/// How much of each end of a device must be zero: LVM2, MD, btrfs, ZFS and bcachefs all have a
/// superblock or label in the first or the last MiB.
const EDGE_BYTES: u64 = 1 << 20;

/// Whether the device is provably blank: its first and last MiB could be read and contain only zeros. An unreadable or zero-sized device is
/// an error, and is never reported as blank. The agent calls this before it formats. Works on a plain file too.
pub fn is_blank(device: &File, path: &Path) -> Result<bool, SysError> {
    // lseek returns the size of a block device too (block/fops.c, blkdev_llseek).
    let size = rustix::fs::seek(device, rustix::fs::SeekFrom::End(0))
        .map_err(|e| SysError::io("lseek", path, &e.into()))?;
    if size == 0 {
        return Err(SysError::new("lseek", path.display(), Errno::ENODATA)
            .with_detail("the device has no size"));
    }
    let edge = EDGE_BYTES.min(size);
    let mut buffer = vec![0_u8; usize::try_from(edge).unwrap_or(usize::MAX)];
    for offset in [0, size - edge] {
        device.read_exact_at(&mut buffer, offset).map_err(|e| {
            SysError::io("pread", path, &e).with_detail(format!("{edge} bytes at {offset}: {e}"))
        })?;
        if buffer.iter().any(|&byte| byte != 0) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// How much of the start of an area [`find_data`] reads. DRBD's metadata takes 32 MiB for each TiB and peer.
const SEARCHED_BYTES: u64 = 256 << 20;

/// The offset of the first non-zero byte in the last MiB of `area`. md, DRBD, GPT and ZFS all keep a superblock or label in the last MiB of
/// their device.
pub fn find_data_at_end(
    device: &File,
    path: &Path,
    area: Range<u64>,
) -> Result<Option<u64>, SysError> {
    let start = area.start.max(area.end.saturating_sub(EDGE_BYTES));
    first_data(device, path, start..area.end)
}

/// The offset of the first non-zero byte in the first 256 MiB or the last MiB of `area`. If `area` is the space after a filesystem, its
/// first 256 MiB cover whatever was at the end of the device before the device was enlarged.
pub fn find_data(device: &File, path: &Path, area: Range<u64>) -> Result<Option<u64>, SysError> {
    let end = area.end.min(area.start.saturating_add(SEARCHED_BYTES));
    match first_data(device, path, area.start..end)? {
        None => find_data_at_end(device, path, end..area.end),
        found => Ok(found),
    }
}

/// The offset of the first non-zero byte in `area`. It reads all of it if there is none.
pub fn first_data(device: &File, path: &Path, area: Range<u64>) -> Result<Option<u64>, SysError> {
    let zeros = vec![0_u8; EDGE_BYTES as usize];
    let mut buffer = zeros.clone();
    for offset in area.clone().step_by(zeros.len()) {
        let part = &mut buffer[..(area.end - offset).min(EDGE_BYTES) as usize];
        device
            .read_exact_at(part, offset)
            .map_err(|e| SysError::io("pread", path, &e))?;
        if *part != zeros[..part.len()] {
            let index = part.iter().position(|&byte| byte != 0);
            return Ok(index.map(|index| offset + index as u64));
        }
    }
    Ok(None)
}

fn has_bytes(head: &[u8; 4096], offset: usize, bytes: &[u8]) -> bool {
    head[offset..].starts_with(bytes)
}

fn bytes<const N: usize>(head: &[u8; 4096], offset: usize) -> [u8; N] {
    let mut out = [0; N];
    out.copy_from_slice(&head[offset..offset + N]);
    out
}

fn le16(head: &[u8; 4096], offset: usize) -> u16 {
    u16::from_le_bytes(bytes(head, offset))
}

fn le32(head: &[u8; 4096], offset: usize) -> u32 {
    u32::from_le_bytes(bytes(head, offset))
}

fn be32(head: &[u8; 4096], offset: usize) -> u32 {
    u32::from_be_bytes(bytes(head, offset))
}

fn be64(head: &[u8; 4096], offset: usize) -> u64 {
    u64::from_be_bytes(bytes(head, offset))
}

fn uuid_at(head: &[u8; 4096], offset: usize) -> Uuid {
    Uuid::from_bytes(bytes(head, offset))
}

#[cfg(test)]
mod tests;
