//! Checks volume capabilities: access mode, access type, filesystem and mount options.

use std::collections::HashSet;

use super::access::AccessMode;
use super::error::Error;
use super::mount_options::{self, Filesystem};
use super::volume::{FsType, VolumeMode, VolumeType};

/// The access type of a capability.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form<'a> {
    /// A mounted filesystem.
    Mount {
        /// The filesystem's type; empty if the caller has no preference.
        fs_type: &'a str,
        /// Mount options.
        flags: &'a [String],
        /// `volume_mount_group`, which the driver does not support.
        group: &'a str,
    },
    /// A raw device.
    Block,
    /// The request has no access type.
    Unknown,
}

/// A capability that the driver supports.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Capability {
    /// The access mode.
    pub mode: AccessMode,
    /// Filesystem or raw device.
    pub volume_mode: VolumeMode,
    /// The requested filesystem; `None` for a raw device or if the caller has no preference.
    pub fs_type: Option<FsType>,
    /// Whether the request names NFS or ZFS as the filesystem, which only a volume of type filesystem has.
    pub is_nfs: bool,
    /// Mount options, one in each entry. They are well formed, but may not suit the filesystem.
    pub mount_flags: Vec<String>,
}

impl Capability {
    /// Checks that a volume of this type can be used in this way.
    pub fn check_type(&self, volume_type: VolumeType) -> Result<(), Unsupported> {
        Unsupported::of(self.type_faults(volume_type))
    }

    fn type_faults(&self, volume_type: VolumeType) -> Vec<String> {
        let mut faults = Vec::new();
        match (volume_type, self.volume_mode) {
            (VolumeType::Block, VolumeMode::Filesystem) => {
                if self.mode == AccessMode::MultiNodeMultiWriter {
                    faults.push(
                        "access_mode MULTI_NODE_MULTI_WRITER (ReadWriteMany) needs a raw block volume or one of type filesystem: \
                         ext4 and xfs have one writer",
                    );
                }
                if self.is_nfs {
                    faults.push(
                        "fs_type nfs or zfs needs a volume of type filesystem: set the parameter type: filesystem, or write ext4 or xfs",
                    );
                }
            }
            (VolumeType::Filesystem, VolumeMode::Block) => faults.push(
                "access_type block needs a volume of type block: one of type filesystem has no device",
            ),
            _ => {}
        }
        faults.into_iter().map(str::to_owned).collect()
    }

    fn option_faults(&self, filesystem: &Filesystem) -> Vec<String> {
        let mut options = self.mount_flags.clone();
        // Some options work only on a read-only mount, and the access mode makes one too.
        if self.mode.is_read_only() {
            options.push("ro".to_owned());
        }
        let faults = mount_options::check_options(filesystem, &options);
        faults.iter().map(ToString::to_string).collect()
    }
}

/// All capabilities of a request. What is wrong with them is kept until more is known of the volume, so that one message can name it all.
#[derive(Debug, Clone, Default)]
pub struct Capabilities {
    all: Vec<Capability>,
    faults: Vec<String>,
}

impl Capabilities {
    /// Adds a capability. `mode` is the name of the access mode in CSI.
    pub fn add(&mut self, mode: &str, form: Form<'_>) {
        let Some(new) = parse(mode, form, &mut self.faults) else {
            return;
        };
        if !self.all.is_empty() && self.volume_mode() != new.volume_mode {
            let fault =
                "volume_capabilities ask for mount and block: a volume can only be one of them";
            self.faults.push(fault.into());
        }
        if matches!((self.fs_type(), new.fs_type), (Some(one), Some(other)) if one != other) {
            let fault =
                "volume_capabilities ask for ext4 and xfs: a volume has only one filesystem";
            self.faults.push(fault.into());
        }
        self.all.push(new);
    }

    /// The capabilities, in the order of the request.
    pub fn all(&self) -> &[Capability] {
        &self.all
    }

    /// Whether they ask for a filesystem or a raw device.
    pub fn volume_mode(&self) -> VolumeMode {
        let first = self.all.first();
        first.map(|first| first.volume_mode).unwrap_or_default()
    }

    /// The filesystem, if any of them names one.
    pub fn fs_type(&self) -> Option<FsType> {
        self.all.iter().find_map(|capability| capability.fs_type)
    }

    /// The type of a volume whose parameters do not name one.
    pub fn implied_type(&self) -> VolumeType {
        match self.all.iter().any(|capability| capability.is_nfs) {
            true => VolumeType::Filesystem,
            false => VolumeType::Block,
        }
    }

    /// Fails with the faults that they have for any volume.
    pub fn check_form(&self) -> Result<(), Unsupported> {
        Unsupported::of(self.faults.clone())
    }

    /// Fails with all their faults for a volume of this type. The mount options are checked only if `filesystem` is known.
    pub fn check(
        &self,
        volume_type: VolumeType,
        filesystem: Option<&Filesystem>,
    ) -> Result<(), Unsupported> {
        let mut faults = self.faults.clone();
        for capability in &self.all {
            faults.extend(capability.type_faults(volume_type));
            if let Some(filesystem) = filesystem {
                faults.extend(capability.option_faults(filesystem));
            }
        }
        Unsupported::of(faults)
    }
}

/// Why the driver does not support a capability.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("volume_capability: {0}")]
pub struct Unsupported(pub String);

impl Unsupported {
    /// Fails if there are faults. Each is named once, although every capability of a claim has the same mount options.
    fn of(mut faults: Vec<String>) -> Result<(), Self> {
        let mut seen = HashSet::new();
        faults.retain(|fault| seen.insert(fault.clone()));
        match faults.is_empty() {
            true => Ok(()),
            false => Err(Self(faults.join("; "))),
        }
    }
}

/// Checks one capability. `mode` is the name of the access mode in CSI.
pub fn check(mode: &str, form: Form<'_>) -> Result<Capability, Unsupported> {
    let mut faults = Vec::new();
    let capability = parse(mode, form, &mut faults);
    Unsupported::of(faults).map(|()| capability.unwrap_or_default())
}

/// Reads as much of a capability as is right, and adds the rest to `faults`. `None` if it has no access type.
fn parse(mode: &str, form: Form<'_>, faults: &mut Vec<String>) -> Option<Capability> {
    let mode = parse_mode(mode).unwrap_or_else(|fault| {
        faults.push(fault);
        AccessMode::default()
    });
    let (name, flags, group) = match form {
        Form::Mount {
            fs_type,
            flags,
            group,
        } => (fs_type, flags, group),
        Form::Block => {
            return Some(Capability {
                mode,
                volume_mode: VolumeMode::Block,
                ..Capability::default()
            });
        }
        Form::Unknown => {
            faults.push("access_type is missing: mount or block".into());
            return None;
        }
    };
    if !group.is_empty() {
        faults.push("volume_mount_group is not supported: leave it empty".into());
    }
    // Kubernetes passes the filesystem of a StorageClass as it was typed. zfs-localpv calls a dataset `zfs`.
    let lower = name.trim().to_ascii_lowercase();
    let is_nfs = matches!(lower.as_str(), "nfs" | "nfs4" | "zfs");
    let fs_type = FsType::parse(&lower);
    if fs_type.is_none() && !is_nfs && !lower.is_empty() {
        faults.push(format!(
            "fs_type {} is not supported: write ext4 or xfs, or nfs for a volume of type filesystem",
            super::quote(name)
        ));
    }
    let (mount_flags, malformed) = mount_options::split(flags);
    faults.extend(malformed.iter().map(ToString::to_string));
    Some(Capability {
        mode,
        volume_mode: VolumeMode::Filesystem,
        fs_type,
        is_nfs,
        mount_flags,
    })
}

fn parse_mode(name: &str) -> Result<AccessMode, String> {
    match AccessMode::parse(name) {
        _ if name == "UNKNOWN" => {
            Err("access_mode is missing: set it to SINGLE_NODE_WRITER, for example".into())
        }
        None => Err(format!("access_mode {name} is not known to this version")),
        Some(AccessMode::MultiNodeSingleWriter) => Err(
            "access_mode MULTI_NODE_SINGLE_WRITER is not supported: a target takes writes for all nodes or for none".into(),
        ),
        Some(mode) => Ok(mode),
    }
}

/// The filesystem that the capability or the parameter asks for. Fails if they name different ones.
pub fn agree_on_fs_type(
    capability: Option<FsType>,
    parameter: Option<FsType>,
) -> Result<Option<FsType>, Error> {
    match (capability, parameter) {
        (Some(one), Some(other)) if one != other => Err(Error::invalid(format!(
            "volume_capability asks for {}, parameter fsType for {}: they must agree",
            one.as_str(),
            other.as_str()
        ))),
        (one, other) => Ok(one.or(other)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mount<'a>(fs_type: &'a str, flags: &'a [String]) -> Form<'a> {
        Form::Mount {
            fs_type,
            flags,
            group: "",
        }
    }

    fn refused(mode: &str, form: Form<'_>, word: &str) {
        let error = check(mode, form).expect_err(word).to_string();
        assert!(error.contains(word), "{word:?} is missing in: {error}");
    }

    #[test]
    fn mount_options_and_the_filesystem_type_are_returned() {
        let flags = [
            "noatime".to_owned(),
            "commit=30".to_owned(),
            "ro".to_owned(),
        ];
        let capability = check("SINGLE_NODE_WRITER", mount("xfs", &flags)).expect("supported");
        assert_eq!(
            (capability.fs_type, capability.mount_flags),
            (Some(FsType::Xfs), flags.to_vec())
        );
        let plain = check("SINGLE_NODE_WRITER", mount("", &[])).expect("supported");
        assert_eq!(plain.fs_type, None);
    }

    #[test]
    fn single_node_and_read_only_modes_are_supported_for_mounts_and_raw_devices() {
        for mode in [
            "SINGLE_NODE_WRITER",
            "SINGLE_NODE_SINGLE_WRITER",
            "SINGLE_NODE_MULTI_WRITER",
            "SINGLE_NODE_READER_ONLY",
            "MULTI_NODE_READER_ONLY",
        ] {
            let capability = check(mode, mount("ext4", &[])).expect(mode);
            assert_eq!(
                (capability.mode.as_str(), capability.volume_mode),
                (mode, VolumeMode::Filesystem)
            );
            assert_eq!(
                check(mode, Form::Block).expect(mode).volume_mode,
                VolumeMode::Block
            );
        }
        check("MULTI_NODE_MULTI_WRITER", Form::Block).expect("raw devices can be shared");
    }

    #[test]
    fn the_error_for_an_unsupported_capability_names_it() {
        let types = [VolumeType::Block, VolumeType::Filesystem];
        for (mode, form, [block, filesystem]) in [
            (
                "MULTI_NODE_MULTI_WRITER",
                mount("", &[]),
                [Some("raw block"), None],
            ),
            (
                "MULTI_NODE_MULTI_WRITER",
                Form::Block,
                [None, Some("no device")],
            ),
            (
                "SINGLE_NODE_WRITER",
                mount("nfs", &[]),
                [Some("type filesystem"), None],
            ),
            ("SINGLE_NODE_WRITER", mount("ext4", &[]), [None, None]),
        ] {
            let capability = check(mode, form).expect(mode);
            for (volume_type, word) in std::iter::zip(types, [block, filesystem]) {
                let refused = capability
                    .check_type(volume_type)
                    .err()
                    .map(|e| e.to_string());
                assert_eq!(refused.is_some(), word.is_some(), "{mode} {volume_type:?}");
                assert!(
                    refused
                        .unwrap_or_default()
                        .contains(word.unwrap_or_default())
                );
            }
        }
        for form in [mount("ext4", &[]), Form::Block] {
            refused("MULTI_NODE_SINGLE_WRITER", form, "MULTI_NODE_SINGLE_WRITER");
        }
        refused("77", mount("ext4", &[]), "77");
        refused("UNKNOWN", mount("ext4", &[]), "access_mode");
        refused("SINGLE_NODE_WRITER", Form::Unknown, "access_type");
        refused("SINGLE_NODE_WRITER", mount("btrfs", &[]), "btrfs");
        let group = Form::Mount {
            fs_type: "ext4",
            flags: &[],
            group: "1000",
        };
        refused("SINGLE_NODE_WRITER", group, "volume_mount_group");
    }

    #[test]
    fn rule_12_every_call_refuses_an_option_that_names_another_device() {
        let flags = ["noatime,logdev=/dev/sda".to_owned()];
        refused("SINGLE_NODE_WRITER", mount("", &flags), "logdev");
    }
}
