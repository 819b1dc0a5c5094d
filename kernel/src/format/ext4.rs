//! Making an ext4 with libext2fs. The calls are in the order of `misc/mke2fs.c` in e2fsprogs,
//! because each depends on fields that earlier ones set.
//!
//! By default, the journal is not zeroed. If the device contains only zeros, the inode tables are
//! marked as zeroed without being written. They take 1/64 of the device, and the kernel
//! (`ext4lazyinit`) would otherwise write them after the first mount, while the first pod starts. Both
//! shortcuts are safe here: the device is a zvol that only a mkfs has ever written to, and the
//! checksummed group descriptors record which inodes were never used.

use std::path::Path;

use uuid::Uuid;

use super::ffi::{Filesystem, Super};
use super::options::{Ext4Options, Inodes};
use super::{Error, OldContent};
use crate::error::{Errno, SysError};

/// Offsets in `struct ext2_super_block` (`ext2fs/ext2_fs.h`, the same as the kernel's ext4.h).
mod field {
    pub(super) const INODES_COUNT: usize = 0;
    pub(super) const BLOCKS_COUNT: usize = 4;
    pub(super) const RESERVED_COUNT: usize = 8;
    pub(super) const FIRST_DATA_BLOCK: usize = 20;
    pub(super) const LOG_BLOCK_SIZE: usize = 24;
    pub(super) const LOG_CLUSTER_SIZE: usize = 28;
    pub(super) const INODES_PER_GROUP: usize = 40;
    pub(super) const MAX_MNT_COUNT: usize = 54;
    pub(super) const REV_LEVEL: usize = 76;
    pub(super) const FIRST_INO: usize = 84;
    pub(super) const INODE_SIZE: usize = 88;
    pub(super) const FEATURE_COMPAT: usize = 92;
    pub(super) const FEATURE_INCOMPAT: usize = 96;
    pub(super) const FEATURE_RO_COMPAT: usize = 100;
    pub(super) const UUID: usize = 104;
    pub(super) const HASH_SEED: usize = 236;
    pub(super) const DEF_HASH_VERSION: usize = 252;
    pub(super) const DEFAULT_MOUNT_OPTS: usize = 256;
    pub(super) const BLOCKS_COUNT_HI: usize = 336;
    pub(super) const RESERVED_COUNT_HI: usize = 340;
    pub(super) const RAID_STRIDE: usize = 356;
    pub(super) const RAID_STRIPE_WIDTH: usize = 368;
    pub(super) const LOG_GROUPS_PER_FLEX: usize = 372;
    pub(super) const CHECKSUM_TYPE: usize = 373;
    pub(super) const KBYTES_WRITTEN: usize = 376;
    pub(super) const OVERHEAD_CLUSTERS: usize = 584;
    pub(super) const ENCRYPT_ALGOS: usize = 596;
}

/// has_journal, ext_attr, resize_inode, dir_index. `orphan_file` is left out: Linux before 5.15 and
/// e2fsprogs before 1.47 do not know it, and a volume outlives the node that made it.
const COMPAT: u32 = 0x4 | 0x8 | 0x10 | 0x20;
const HAS_JOURNAL: u32 = 0x4;
/// filetype, extent, 64bit, flex_bg. `metadata_csum_seed` is left out, because the UUID never
/// changes.
const INCOMPAT: u32 = 0x2 | 0x40 | 0x80 | 0x200;
/// sparse_super, large_file, huge_file, dir_nlink, extra_isize, metadata_csum.
const RO_COMPAT: u32 = 0x1 | 0x2 | 0x8 | 0x20 | 0x40 | 0x400;

const LARGE_DIR: u32 = 0x4000;
const INLINE_DATA: u32 = 0x8000;
const ENCRYPT: u32 = 0x1_0000;
const VERITY: u32 = 0x8000;
/// `EXT4_ENCRYPTION_MODE_AES_256_XTS`, `EXT4_ENCRYPTION_MODE_AES_256_CTS`.
const ENCRYPT_ALGOS: [u8; 4] = [1, 4, 0, 0];

const LOG_BLOCK_SIZE: u32 = 2;
const BLOCK_SIZE: u64 = 1024 << LOG_BLOCK_SIZE;
const LOG_GROUPS_PER_FLEX: u8 = 4;
/// `EXT2_DEFM_XATTR_USER | EXT2_DEFM_ACL`.
const MOUNT_OPTIONS: u32 = 0xc;
const HASH_HALF_MD4: u8 = 1;
const CRC32C: u8 = 1;

/// `EXT2_BAD_INO`, `EXT2_ROOT_INO`.
const BAD_BLOCKS_INODE: u32 = 1;
const ROOT_INODE: u32 = 2;

/// Rejects options with which the library would make a broken filesystem, or one that differs from the request.
pub(super) fn check(options: &Ext4Options, device: &Path) -> Result<(), SysError> {
    let size = options.inode_size;
    let bad = |what: &str| {
        Err(SysError::new("ext2fs_initialize", device.display(), Errno::EINVAL).with_detail(what))
    };
    if !size.is_power_of_two() || !(256..=4096).contains(&size) {
        return bad("the inode size must be a power of two from 256 to 4096");
    }
    if options.reserved_basis_points > 5000 {
        return bad("at most 50 percent of the blocks can be reserved");
    }
    match options.inodes {
        Inodes::BytesPerInode(bytes) if bytes < 1024 => {
            bad("there must be at least 1024 bytes for each inode")
        }
        Inodes::Count(0) => bad("there must be at least one inode"),
        _ => Ok(()),
    }
}

pub(super) fn make(
    options: &Ext4Options,
    device: &Path,
    bytes: u64,
    old_content: OldContent,
    uuid: Uuid,
) -> Result<(), Error> {
    let mut parameters = parameters(options, bytes);
    let mut fs = Filesystem::initialize(device, &mut parameters)?;
    set_superblock_fields(&mut fs, options, uuid, Uuid::new_v4());
    // The library drops a last group that is too small to use.
    let blocks = u64::from(fs.superblock().get_u32(field::BLOCKS_COUNT))
        | u64::from(fs.superblock().get_u32(field::BLOCKS_COUNT_HI)) << 32;
    fs.allocate_tables()?;
    let first = u64::from(fs.superblock().get_u32(field::FIRST_DATA_BLOCK));
    let used = fs.used_blocks(first, blocks - 1)?;
    write_inode_tables(&mut fs, options, old_content)?;
    // We create no lost+found, so that programs that need an empty directory, such as initdb, accept the root of the volume. e2fsck creates
    // lost+found when it needs it.
    fs.make_root(ROOT_INODE)?;
    reserve_inodes(&mut fs)?;
    fs.create_resize_inode()?;
    let mut journal = 0;
    if options.journal {
        // If the filesystem is too small for a journal, the library reports that itself.
        journal = fs.default_journal_blocks(blocks).unwrap_or(0);
        // Do not zero the journal on a device that is all zeros. Zeroing takes a global lock, so a hung pool would block the formatting of
        // new zvols in other pools.
        let needs_zeros = options.eager_journal && old_content != OldContent::Zeros;
        fs.add_journal(journal, needs_zeros)?;
    }
    // Store the overhead in the superblock. Otherwise the kernel would read every group to compute it at each mount.
    let overhead = used + u64::from(journal) + first;
    let overhead = u32::try_from(overhead).unwrap_or(0);
    fs.superblock()
        .set(field::OVERHEAD_CLUSTERS, overhead.to_ne_bytes());
    fs.finish()
}

fn parameters(options: &Ext4Options, bytes: u64) -> Super {
    let blocks = bytes / BLOCK_SIZE;
    let [low, high] = split_in_halves(blocks);
    let reserved = u128::from(blocks) * u128::from(options.reserved_basis_points) / 10_000;
    let [reserved_low, reserved_high] = split_in_halves(u64::try_from(reserved).unwrap_or(0));
    let when = |chosen: bool, feature: u32| if chosen { feature } else { 0 };
    let compat = COMPAT & !when(!options.journal, HAS_JOURNAL);
    let incompat = INCOMPAT
        | when(options.large_dir, LARGE_DIR)
        | when(options.inline_data, INLINE_DATA)
        | when(options.encrypt, ENCRYPT);
    let ro_compat = RO_COMPAT | when(options.verity, VERITY);
    let mut parameters = Super::zeroed();
    parameters.set(field::INODES_COUNT, inodes(options, bytes).to_ne_bytes());
    parameters.set(field::BLOCKS_COUNT, low.to_ne_bytes());
    parameters.set(field::BLOCKS_COUNT_HI, high.to_ne_bytes());
    parameters.set(field::RESERVED_COUNT, reserved_low.to_ne_bytes());
    parameters.set(field::RESERVED_COUNT_HI, reserved_high.to_ne_bytes());
    parameters.set(field::LOG_BLOCK_SIZE, LOG_BLOCK_SIZE.to_ne_bytes());
    parameters.set(field::LOG_CLUSTER_SIZE, LOG_BLOCK_SIZE.to_ne_bytes());
    parameters.set(field::REV_LEVEL, 1_u32.to_ne_bytes());
    parameters.set(field::INODE_SIZE, options.inode_size.to_ne_bytes());
    parameters.set(field::FEATURE_COMPAT, compat.to_ne_bytes());
    parameters.set(field::FEATURE_INCOMPAT, incompat.to_ne_bytes());
    parameters.set(field::FEATURE_RO_COMPAT, ro_compat.to_ne_bytes());
    parameters.set(field::DEFAULT_MOUNT_OPTS, MOUNT_OPTIONS.to_ne_bytes());
    parameters.set(field::LOG_GROUPS_PER_FLEX, [LOG_GROUPS_PER_FLEX]);
    // The library computes the checksums of the group descriptors while it initialises, so it needs
    // the type by then.
    parameters.set(field::CHECKSUM_TYPE, [CRC32C]);
    parameters
}

fn inodes(options: &Ext4Options, bytes: u64) -> u32 {
    let each = match options.inodes {
        Inodes::Count(count) => return count,
        Inodes::BytesPerInode(each) => each.max(1),
        Inodes::BySize => inode_ratio(bytes),
    };
    u32::try_from(bytes / each).unwrap_or(u32::MAX)
}

/// Bytes for each inode, as for the types `small`, default, `big` and `huge` of mke2fs.conf(5).
fn inode_ratio(bytes: u64) -> u64 {
    const MIB: u64 = 1 << 20;
    const TIB: u64 = 1 << 40;
    if bytes < 512 * MIB {
        4 << 10
    } else if bytes < 4 * TIB {
        16 << 10
    } else if bytes < 16 * TIB {
        32 << 10
    } else {
        64 << 10
    }
}

/// The low and the high 32 bits.
fn split_in_halves(value: u64) -> [u32; 2] {
    [value as u32, (value >> 32) as u32]
}

/// Sets the superblock fields that mke2fs sets and the library does not.
fn set_superblock_fields(fs: &mut Filesystem, options: &Ext4Options, uuid: Uuid, hash_seed: Uuid) {
    let superblock = fs.superblock();
    superblock.set(field::UUID, uuid.into_bytes());
    superblock.set(field::HASH_SEED, hash_seed.into_bytes());
    superblock.set(field::DEF_HASH_VERSION, [HASH_HALF_MD4]);
    superblock.set(field::DEFAULT_MOUNT_OPTS, MOUNT_OPTIONS.to_ne_bytes());
    superblock.set(field::CHECKSUM_TYPE, [CRC32C]);
    superblock.set(field::KBYTES_WRITTEN, 1_u64.to_ne_bytes());
    // The library ignores these two in its parameters.
    superblock.set(field::RAID_STRIDE, options.stride.to_ne_bytes());
    superblock.set(field::RAID_STRIPE_WIDTH, options.stripe_width.to_ne_bytes());
    if options.encrypt {
        superblock.set(field::ENCRYPT_ALGOS, ENCRYPT_ALGOS);
    }
    // -1 disables the check after a number of mounts.
    superblock.set(field::MAX_MNT_COUNT, u16::MAX.to_ne_bytes());
    fs.init_checksum_seed();
}

/// Zeroes the inode tables: all their blocks with `eager_tables`, otherwise only the blocks in use, and none if the device is all zeros.
/// Then writes the reserved inodes, because their checksums are always verified.
fn write_inode_tables(
    fs: &mut Filesystem,
    options: &Ext4Options,
    old_content: OldContent,
) -> Result<(), Error> {
    let inodes_per_group = fs.superblock().get_u32(field::INODES_PER_GROUP);
    for group in 0..fs.groups() {
        if old_content == OldContent::Zeros {
            fs.mark_table_zeroed(group);
            continue;
        }
        let unused = match options.eager_tables {
            true => 0,
            false => fs.unused_inodes(group),
        };
        let used = inodes_per_group.saturating_sub(unused);
        let bytes = u64::from(used) * u64::from(options.inode_size);
        let blocks = u32::try_from(bytes.div_ceil(BLOCK_SIZE)).unwrap_or(u32::MAX);
        if blocks > 0 {
            let first = fs.inode_table(group);
            fs.zero_blocks(first, blocks)?;
        }
        if options.eager_tables {
            fs.mark_table_zeroed(group);
        }
    }
    for inode in 1..fs.superblock().get_u32(field::FIRST_INO) {
        fs.clear_inode(inode, options.inode_size)?;
    }
    Ok(())
}

fn reserve_inodes(fs: &mut Filesystem) -> Result<(), Error> {
    for inode in ROOT_INODE + 1..fs.superblock().get_u32(field::FIRST_INO) {
        fs.take_inode(inode);
    }
    fs.take_inode(BAD_BLOCKS_INODE);
    fs.write_no_bad_blocks()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_and_inode_counts_follow_the_size() {
        for (bytes, blocks, inodes) in [
            (64 << 20, 16384, 16384),
            (512 << 20, 131_072, 32768),
            (1 << 30, 262_144, 65536),
            (4 << 40, 1 << 30, 134_217_728),
            (16 << 40, 1 << 32, 268_435_456),
            // Rounded down to whole blocks.
            ((64 << 20) + 4095, 16384, 16384),
        ] {
            let parameters = parameters(&Ext4Options::default(), bytes);
            let found = u64::from(parameters.get_u32(field::BLOCKS_COUNT))
                | u64::from(parameters.get_u32(field::BLOCKS_COUNT_HI)) << 32;
            assert_eq!(
                (found, parameters.get_u32(field::INODES_COUNT)),
                (blocks, inodes),
                "{bytes}"
            );
        }
        let huge = parameters(&Ext4Options::default(), 1 << 60);
        assert_eq!(huge.get_u32(field::INODES_COUNT), u32::MAX);
    }

    #[test]
    fn options_are_written_to_their_superblock_fields() {
        let chosen = Ext4Options {
            reserved_basis_points: 250,
            inodes: Inodes::BytesPerInode(8192),
            inode_size: 512,
            journal: false,
            large_dir: true,
            ..Ext4Options::default()
        };
        let parameters = parameters(&chosen, 1 << 30);
        let field = |offset| parameters.get_u32(offset);
        assert_eq!(field(field::RESERVED_COUNT), 262_144 / 40);
        assert_eq!(field(field::INODES_COUNT), 131_072);
        assert_eq!(parameters.get_u16(field::INODE_SIZE), 512);
        assert_eq!(field(field::FEATURE_COMPAT) & HAS_JOURNAL, 0);
        assert_eq!(field(field::FEATURE_INCOMPAT), INCOMPAT | LARGE_DIR);
    }

    #[test]
    fn impossible_options_are_refused() {
        let valid = Ext4Options::default;
        let invalid = [
            Ext4Options {
                inode_size: 128,
                ..valid()
            },
            Ext4Options {
                inode_size: 300,
                ..valid()
            },
            Ext4Options {
                reserved_basis_points: 5001,
                ..valid()
            },
            Ext4Options {
                inodes: Inodes::BytesPerInode(0),
                ..valid()
            },
            Ext4Options {
                inodes: Inodes::Count(0),
                ..valid()
            },
        ];
        for options in invalid {
            let refused = check(&options, Path::new("/dev/zd0")).unwrap_err();
            assert_eq!(refused.errno, Errno::EINVAL, "{options:?}");
        }
        check(&valid(), Path::new("/dev/zd0")).unwrap();
    }
}
