//! Options for a new filesystem. They are only numbers and switches: none can name a file or a
//! device.

use crate::probe::FsKind;

/// The type of a filesystem and its options.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Options {
    /// ext4.
    Ext4(Ext4Options),
    /// XFS, with the values of these settings. Sizes are in bytes.
    Xfs(Vec<(XfsSetting, u64)>),
}

impl Options {
    /// The default options.
    pub fn plain(kind: FsKind) -> Self {
        match kind {
            FsKind::Ext4 => Self::Ext4(Ext4Options::default()),
            FsKind::Xfs => Self::Xfs(Vec::new()),
        }
    }

    /// Which filesystem.
    pub fn kind(&self) -> FsKind {
        match self {
            Self::Ext4(_) => FsKind::Ext4,
            Self::Xfs(_) => FsKind::Xfs,
        }
    }
}

/// Options for ext4, named after those of mke2fs(8).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ext4Options {
    /// Share of the blocks that only root may use (`-m`), in hundredths of a percent, at most
    /// 5,000.
    pub reserved_basis_points: u16,
    /// How many inodes there are.
    pub inodes: Inodes,
    /// Inode size in bytes (`-I`): a power of two from 256 to 4,096.
    pub inode_size: u16,
    /// Whether there is a journal (`-O has_journal`).
    pub journal: bool,
    /// Directories with more than two levels of index (`-O large_dir`).
    pub large_dir: bool,
    /// Small files stored in their inode (`-O inline_data`).
    pub inline_data: bool,
    /// Encryption of directories (`-O encrypt`).
    pub encrypt: bool,
    /// Verification of files by a Merkle tree (`-O verity`).
    pub verity: bool,
    /// Blocks that a RAID writes to one disk before the next (`-E stride`); 0 when unknown.
    pub stride: u16,
    /// Blocks in a full stripe of a RAID (`-E stripe_width`); 0 when unknown.
    pub stripe_width: u32,
    /// Whether the inode tables are zeroed before the first mount instead of after it (`-E
    /// lazy_itable_init=0`).
    pub eager_tables: bool,
    /// Whether the journal is zeroed (`-E lazy_journal_init=0`).
    pub eager_journal: bool,
}

impl Default for Ext4Options {
    fn default() -> Self {
        Self {
            reserved_basis_points: 0,
            inodes: Inodes::BySize,
            inode_size: 256,
            journal: true,
            large_dir: false,
            inline_data: false,
            encrypt: false,
            verity: false,
            stride: 0,
            stripe_width: 0,
            eager_tables: false,
            eager_journal: false,
        }
    }
}

/// How many inodes an ext4 has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Inodes {
    /// The default of mke2fs.conf(5) for the size of the filesystem.
    BySize,
    /// One inode per this many bytes (`-i`), at least 1,024.
    BytesPerInode(u64),
    /// Exactly this many (`-N`).
    Count(u32),
}

/// A setting of `mkfs.xfs`: `-<flag> <key>=<value>`. Only the settings in [`Self::ALL`] are allowed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct XfsSetting {
    /// The option.
    pub flag: char,
    /// The suboption.
    pub key: &'static str,
    /// The values that it takes.
    pub values: XfsValues,
}

/// The values that a setting of `mkfs.xfs` takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum XfsValues {
    /// 0 or 1.
    Switch,
    /// Only 1. With 0, current kernels would not mount the filesystem, or its UUID could not be
    /// read.
    OnlyOne,
    /// A power of two within these bounds, in bytes.
    PowerOfTwo(u64, u64),
    /// A multiple of 512 bytes within these bounds.
    Bytes(u64, u64),
    /// A number within these bounds.
    Count(u64, u64),
}

impl XfsSetting {
    /// The settings that are allowed (mkfs.xfs(8)). None of them names a file or a device.
    pub const ALL: [Self; 20] = [
        Self::new('m', "bigtime", XfsValues::Switch),
        Self::new('m', "crc", XfsValues::OnlyOne),
        Self::new('m', "finobt", XfsValues::Switch),
        Self::new('m', "inobtcount", XfsValues::Switch),
        Self::new('m', "reflink", XfsValues::Switch),
        Self::new('m', "rmapbt", XfsValues::Switch),
        Self::new('i', "size", XfsValues::PowerOfTwo(512, 2048)),
        Self::new('i', "maxpct", XfsValues::Count(0, 100)),
        Self::new('i', "sparse", XfsValues::Switch),
        Self::new('i', "nrext64", XfsValues::Switch),
        Self::new('i', "exchange", XfsValues::Switch),
        Self::new('n', "size", XfsValues::PowerOfTwo(4096, 65_536)),
        Self::new('n', "parent", XfsValues::Switch),
        Self::new('s', "size", XfsValues::PowerOfTwo(512, 4096)),
        Self::new('d', "agcount", XfsValues::Count(1, 1 << 20)),
        Self::new('d', "su", XfsValues::Bytes(512, 1 << 30)),
        Self::new('d', "sw", XfsValues::Count(1, 1 << 16)),
        Self::new('l', "size", XfsValues::Bytes(2 << 20, 1 << 40)),
        Self::new('l', "su", XfsValues::Bytes(512, 1 << 30)),
        Self::new('l', "lazy-count", XfsValues::OnlyOne),
    ];

    const fn new(flag: char, key: &'static str, values: XfsValues) -> Self {
        Self { flag, key, values }
    }

    /// The setting for `mkfs.xfs -<flag> <key>=…`; `None` when it is not allowed.
    pub fn named(flag: char, key: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|setting| (setting.flag, setting.key) == (flag, key))
    }
}
