//! Mount options: which ones can work on a volume, and what a node passes to the kernel for them.
//!
//! A new volume is checked strictly, so that a claim does not bind if it could never be mounted. A node is lenient
//! ([`for_zvol`], [`for_nfs`]) and leaves the last word to its kernel. An existing volume may have options that are newer than our tables,
//! or a filesystem that somebody else has made, and it must keep mounting.

mod ext4;
mod generic;
mod nfs;
mod rules;
mod split;
#[cfg(test)]
mod tests;
mod xfs;

use std::fmt;

use zvolt_kernel::format::{Ext4Options, Options, XfsSetting};

pub use self::ext4::needs_journal;
pub use self::generic::is_selinux_label;
pub use self::nfs::{NfsMount, for_nfs};
use self::rules::{Rule, Table, has, name_of};
pub use self::split::{MOUNT_FLAG_MAX, split};
use super::parameters::Parameters;
use super::volume::{FsType, Volume, VolumeType};
use super::{mkfs, quote};

/// With this option, names and values that our tables do not have are left to the kernel of the node.
const UNCHECKED: &str = "x-zvolt.unchecked";

/// The filesystem that a node mounts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Filesystem {
    /// ext4, with the options that it was made with if they are known.
    Ext4(Option<Ext4Options>),
    /// XFS, with the settings that it was made with if they are known.
    Xfs(Option<Vec<(XfsSetting, u64)>>),
    /// A volume of type filesystem.
    Nfs {
        /// Whether the volume has `authentication: tls`.
        has_tls: bool,
    },
}

impl Filesystem {
    /// The filesystem of a new, empty volume of a class. `fs_type` is what the claim asks for, and counts if the class names none.
    pub fn of_class(parameters: &Parameters, fs_type: Option<FsType>) -> Self {
        match parameters.volume_type {
            VolumeType::Filesystem => Self::Nfs {
                has_tls: parameters.authentication.is_some(),
            },
            VolumeType::Block => {
                let fs_type = parameters.fs_type.or(fs_type).unwrap_or_default();
                Self::made_with(fs_type, &parameters.mkfs_options)
            }
        }
    }

    /// The filesystem of an existing volume; `None` for a raw device.
    pub fn of_volume(volume: &Volume) -> Option<Self> {
        let spec = &volume.spec;
        if spec.volume_type == VolumeType::Filesystem {
            let has_tls = spec.authentication.is_some();
            return Some(Self::Nfs { has_tls });
        }
        let fs_type = volume.filesystem_on_zvol()?;
        let is_copy = spec.source_snapshot_id.is_some() || spec.source_volume_id.is_some();
        let is_converted = volume.converted_filesystem().is_some();
        let was_imported = volume.is_imported() || volume.promoted_from().is_some();
        Some(match is_copy || is_converted || was_imported {
            true => Self::inherited(fs_type),
            false => Self::made_with(fs_type, &spec.mkfs_options),
        })
    }

    /// The filesystem of a copy or an imported zvol. We do not know its features, so the options that depend on them are accepted.
    pub fn inherited(fs_type: FsType) -> Self {
        match fs_type {
            FsType::Ext4 => Self::Ext4(None),
            FsType::Xfs => Self::Xfs(None),
        }
    }

    fn made_with(fs_type: FsType, mkfs_options: &[String]) -> Self {
        match mkfs::parse(fs_type, mkfs_options) {
            Ok(Options::Ext4(options)) => Self::Ext4(Some(options)),
            Ok(Options::Xfs(settings)) => Self::Xfs(Some(settings)),
            // The check of the parameters reports this.
            Err(_) => Self::inherited(fs_type),
        }
    }

    fn table(&self) -> &'static Table {
        match self {
            Self::Ext4(_) => &ext4::TABLE,
            Self::Xfs(_) => &xfs::TABLE,
            Self::Nfs { .. } => &nfs::TABLE,
        }
    }
}

/// A mount option that cannot work, or should not be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    /// The option, as it was written. Of an unknown option this is only the name, because its value could be a password.
    pub option: String,
    /// The rest of a sentence about the option: why it cannot work, and what to write instead.
    pub problem: String,
}

impl Fault {
    fn new(option: &str, problem: impl Into<String>) -> Self {
        Self {
            option: option.to_owned(),
            problem: problem.into(),
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "mount option {} {}", quote(&self.option), self.problem)
    }
}

/// Finds everything that would keep a filesystem from being mounted with these options, one in each entry.
pub(super) fn check_options(filesystem: &Filesystem, options: &[String]) -> Vec<Fault> {
    let table = filesystem.table();
    let is_unchecked = has(options, UNCHECKED);
    let is_sloppy = matches!(filesystem, Filesystem::Nfs { .. }) && has(options, nfs::SLOPPY);
    let fault_of = |option: &String| match table.find(option) {
        None | Some(Rule::Pass(_)) if is_unchecked => None,
        None if is_sloppy => None,
        _ if is_sloppy && rules::is_one_of(name_of(option), generic::OWNERS) => None,
        None => Some(unknown(table, option)),
        Some(rule) => rule.fault_of(option),
    };
    let mut faults: Vec<Fault> = options.iter().filter_map(fault_of).collect();
    faults.extend(generic::conflicts(options));
    faults.extend(match filesystem {
        Filesystem::Ext4(made) => ext4::conflicts(options, made.as_ref()),
        Filesystem::Xfs(made) => xfs::conflicts(options, made.as_deref()),
        Filesystem::Nfs { has_tls } => nfs::conflicts(options, *has_tls),
    });
    faults
}

/// Explains an option that is not in the table. Mostly it was copied from a class for another filesystem.
fn unknown(table: &Table, option: &str) -> Fault {
    let (name, own) = (name_of(option), table.filesystem);
    let works_in = |table: &Table, option: &str| {
        let rule = table.find(option);
        rule.is_some_and(|rule| !matches!(rule, Rule::Refuse(_)))
    };
    let others = [&ext4::TABLE, &xfs::TABLE, &nfs::TABLE].into_iter();
    let others = others.filter(|other| works_in(other, option));
    let others: Vec<&str> = others.map(|other| other.filesystem).collect();
    let problem = if works_in(table, &option.to_ascii_lowercase()) {
        format!("must be in lower case: write {}", name.to_ascii_lowercase())
    } else if others.is_empty() {
        format!(
            "is not an option of {own}: correct it, or add {UNCHECKED} if the kernels of your nodes know it"
        )
    } else {
        let others = others.join(" and ");
        format!("is an option of {others}, but this volume is mounted as {own}: remove it")
    };
    Fault::new(name, problem)
}

/// The options that work, but can lose data.
pub fn risks(options: &[String]) -> Vec<Fault> {
    let last_is = |rivals, risky| {
        rules::last(options, rivals).filter(|option| rules::is_one_of(option, risky))
    };
    let found = [
        (
            last_is("hard soft softerr", "soft softerr"),
            "loses the writes that time out during an outage: remove it",
        ),
        (
            last_is("barrier nobarrier", "barrier=0 nobarrier"),
            "lets a power cut damage a write-back volume: remove it",
        ),
        (
            rules::last(options, "noload norecovery").filter(|_| !has(options, "ro")),
            "leaves the journal out, so a crash can damage the filesystem: remove it",
        ),
    ];
    let fault = |(option, problem): (Option<&str>, &str)| Some(Fault::new(option?, problem));
    found.into_iter().filter_map(fault).collect()
}

/// The options that a node passes on when it mounts the filesystem of a zvol.
pub fn for_zvol(fs_type: FsType, options: &[String]) -> Vec<String> {
    let table = Filesystem::inherited(fs_type).table();
    let is_passed = |option: &&String| !matches!(table.find(option), Some(Rule::Ignore(_)));
    options.iter().filter(is_passed).cloned().collect()
}
