//! The publish context, which ControllerPublishVolume passes to the node.

use std::collections::HashMap;
use std::net::SocketAddr;

use uuid::Uuid;

use super::access::ReadOnly;
use super::authentication::{Authentication, Guest};
use super::io_limits::{self, IoLimits};
use super::names::is_node_id;
use super::quote;
use super::share::Share;
use super::trim::{self, TrimInterval};
use super::values::parse_variant;
use super::volume::{FsType, Volume, VolumeMode};

/// Where a node finds a volume, and what it must find there. None of it is secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    /// Subsystem NQN.
    pub nqn: String,
    /// Address of the target.
    pub portal: SocketAddr,
    /// Additional addresses of the target. The node uses all that are reachable.
    pub other_portals: Vec<SocketAddr>,
    /// The namespace's UUID.
    pub namespace_uuid: Uuid,
    /// The namespace's NGUID.
    pub nguid: [u8; 16],
    /// The minimum size of the device, in bytes.
    pub size_bytes: u64,
    /// What the device contains.
    pub content: Content,
    /// Whether the node may only read.
    pub read_only: ReadOnly,
    /// Whether the node keeps the device open. That is so for a raw volume whose device can vanish under a running pod, because it has a
    /// write cache or a replica.
    pub must_stay_open: bool,
    /// CSI node ID of the storage host that has the zvol. That host uses the zvol directly.
    pub owner_node: String,
    /// Full dataset name of the zvol.
    pub dataset: String,
    /// How the node authenticates; `None` if it need not.
    pub authentication: Option<Authentication>,
    /// Set if the volume has moved while this node was using it.
    pub guest: Option<Guest>,
    /// The limits that the volume had when this was written.
    pub io_limits: IoLimits,
    /// How often the volume was to be trimmed when this was written; `None` if the node decides.
    pub trim_interval: Option<TrimInterval>,
}

/// Where a node finds a filesystem volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SharedTarget {
    /// Address and port of the NFS server.
    pub server: SocketAddr,
    /// The NFS path by which this node mounts the volume.
    pub share: Share,
    /// Whether the node may only read.
    pub read_only: ReadOnly,
    /// Whether the connection must use TLS, with certificates on both sides.
    pub has_tls: bool,
}

/// A parsed publish context, for either a block device or an NFS share.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "a call has only one")]
pub enum Published {
    /// A block volume.
    Device(Target),
    /// A filesystem volume.
    Share(SharedTarget),
}

impl Published {
    /// The name of the secret with which the node authenticates, if it needs one.
    pub fn secret_name(&self) -> Option<&str> {
        match self {
            Self::Device(target) => target
                .authentication
                .as_ref()
                .filter(|a| !a.is_by_pool())
                .map(Authentication::secret),
            Self::Share(_) => None,
        }
    }

    /// Whether the node may only read.
    pub fn read_only(&self) -> ReadOnly {
        match self {
            Self::Device(target) => target.read_only,
            Self::Share(target) => target.read_only,
        }
    }

    /// Parses a publish context. No value in it is trusted.
    pub fn from_context(context: &HashMap<String, String>) -> Result<Self, BadContext> {
        if !context.contains_key(NFS_PATH) {
            return Target::from_context(context).map(Self::Device);
        }
        Ok(Self::Share(SharedTarget {
            server: parse_entry(context, NFS_SERVER, "address:port", |v| v.parse().ok())?,
            share: parse_entry(context, NFS_PATH, "the path of a volume", Share::parse_path)?,
            read_only: parse_entry(context, READ_ONLY, "true or false", parse_read_only)?,
            has_tls: match context.contains_key(AUTHENTICATION) {
                true => parse_entry(context, AUTHENTICATION, TLS, |v| (v == TLS).then_some(true))?,
                false => false,
            },
        }))
    }
}

impl SharedTarget {
    /// Converts to a publish context.
    pub fn to_context(&self) -> HashMap<String, String> {
        let mut context = HashMap::from([
            (NFS_SERVER.into(), self.server.to_string()),
            (NFS_PATH.into(), self.share.path()),
            (READ_ONLY.into(), self.read_only.is_set().to_string()),
        ]);
        if self.has_tls {
            context.insert(AUTHENTICATION.into(), TLS.into());
        }
        context
    }
}

fn parse_read_only(text: &str) -> Option<ReadOnly> {
    match text {
        "true" => Some(ReadOnly::Yes),
        "false" => Some(ReadOnly::No),
        _ => None,
    }
}

/// What the device of a volume contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Content {
    /// A filesystem, which is mounted.
    Filesystem {
        /// The filesystem's type.
        fs_type: FsType,
        /// The filesystem's UUID.
        uuid: Uuid,
    },
    /// Data of the workload, which gets the raw device.
    Raw,
}

impl Content {
    /// What the zvol of a volume contains; `None` if its status lacks the UUID of its filesystem.
    pub fn of(volume: &Volume) -> Option<Self> {
        Some(match volume.spec.volume_mode {
            VolumeMode::Block => Self::Raw,
            VolumeMode::Filesystem => Self::Filesystem {
                fs_type: volume.spec.fs_type,
                uuid: volume.status.filesystem_uuid?,
            },
        })
    }
}

/// An entry of the publish context that is missing or invalid.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("publish_context {key:?} {problem}: ControllerPublishVolume of this driver sets it")]
pub struct BadContext {
    /// The key of the entry.
    pub key: &'static str,
    /// What is wrong, as the rest of a sentence about the entry: `is missing`.
    pub problem: String,
}

const NQN: &str = "nqn";
const PORTAL: &str = "portal";
const OTHER_PORTALS: &str = "otherPortals";
const NAMESPACE_UUID: &str = "namespaceUUID";
const NGUID: &str = "nguid";
const SIZE_BYTES: &str = "sizeBytes";
const FS_TYPE: &str = "fsType";
const FILESYSTEM_UUID: &str = "filesystemUUID";
const VOLUME_MODE: &str = "volumeMode";
const READ_ONLY: &str = "readOnly";
/// The key of `must_stay_open`, by the name that all releases know.
const WRITE_CACHE: &str = "writeCache";
const OWNER_NODE: &str = "ownerNode";
const DATASET: &str = "dataset";
const AUTHENTICATION: &str = "authentication";
/// The value of `authentication` for a filesystem volume. It names no secret, because NFS uses certificates.
const TLS: &str = "tls";
const GUEST: &str = "guest";
const ARRIVAL: &str = "arrival";
const NFS_SERVER: &str = "nfsServer";
const NFS_PATH: &str = "nfsPath";

impl Target {
    /// Converts to a publish context.
    pub fn to_context(&self) -> HashMap<String, String> {
        let mut context = HashMap::from([
            (NQN.into(), self.nqn.clone()),
            (PORTAL.into(), self.portal.to_string()),
            (NAMESPACE_UUID.into(), self.namespace_uuid.to_string()),
            (
                NGUID.into(),
                Uuid::from_bytes(self.nguid).simple().to_string(),
            ),
            (SIZE_BYTES.into(), self.size_bytes.to_string()),
            (READ_ONLY.into(), self.read_only.is_set().to_string()),
            (OWNER_NODE.into(), self.owner_node.clone()),
            (DATASET.into(), self.dataset.clone()),
        ]);
        if let Some(authentication) = &self.authentication {
            context.insert(AUTHENTICATION.into(), authentication.to_string());
        }
        context.extend(
            self.guest
                .map(|guest| (GUEST.to_owned(), String::from(guest))),
        );
        if !self.io_limits.is_empty() {
            context.insert(io_limits::CONTEXT_KEY.into(), self.io_limits.to_string());
        }
        if let Some(interval) = self.trim_interval {
            context.insert(trim::CONTEXT_KEY.into(), interval.to_string());
        }
        if self.must_stay_open {
            context.insert(WRITE_CACHE.into(), true.to_string());
        }
        if !self.other_portals.is_empty() {
            let portals = self.other_portals.iter().map(ToString::to_string);
            context.insert(OTHER_PORTALS.into(), portals.collect::<Vec<_>>().join(","));
        }
        let mode = match self.content {
            Content::Filesystem { fs_type, uuid } => {
                context.insert(FS_TYPE.into(), fs_type.as_str().into());
                context.insert(FILESYSTEM_UUID.into(), uuid.to_string());
                "Filesystem"
            }
            Content::Raw => "Block",
        };
        context.insert(VOLUME_MODE.into(), mode.into());
        context
    }

    /// Parses a publish context. No value in it is trusted.
    pub fn from_context(context: &HashMap<String, String>) -> Result<Self, BadContext> {
        let content = match parse_entry(context, VOLUME_MODE, "Filesystem or Block", parse_variant)?
        {
            VolumeMode::Block => Content::Raw,
            VolumeMode::Filesystem => Content::Filesystem {
                fs_type: parse_entry(context, FS_TYPE, "ext4 or xfs", FsType::parse)?,
                uuid: parse_entry(context, FILESYSTEM_UUID, "a UUID", |v| v.parse().ok())?,
            },
        };
        Ok(Self {
            nqn: parse_entry(context, NQN, "an NQN of at most 223 bytes", |v| {
                (v.starts_with("nqn.")
                    && v.len() <= 223
                    && v.bytes()
                        .all(|b| b.is_ascii_graphic() && b != b',' && b != b'/'))
                .then(|| v.to_owned())
            })?,
            portal: parse_entry(context, PORTAL, "address:port", |v| v.parse().ok())?,
            other_portals: match context.contains_key(OTHER_PORTALS) {
                true => parse_entry(context, OTHER_PORTALS, "a list of address:port", |v| {
                    v.split(',').map(|portal| portal.parse().ok()).collect()
                })?,
                false => Vec::new(),
            },
            namespace_uuid: parse_entry(context, NAMESPACE_UUID, "a UUID", |v| v.parse().ok())?,
            nguid: parse_entry(context, NGUID, "32 hex digits", |v| {
                Uuid::try_parse(v).ok().map(Uuid::into_bytes)
            })?,
            size_bytes: parse_entry(context, SIZE_BYTES, "a number of bytes", |v| v.parse().ok())?,
            content,
            read_only: parse_entry(context, READ_ONLY, "true or false", parse_read_only)?,
            must_stay_open: context.contains_key(WRITE_CACHE),
            io_limits: IoLimits::in_context(context),
            trim_interval: TrimInterval::in_context(context),
            owner_node: parse_entry(context, OWNER_NODE, "a node ID", |v| {
                is_node_id(v).then(|| v.to_owned())
            })?,
            dataset: parse_entry(context, DATASET, "a dataset", |v| {
                is_dataset(v).then(|| v.to_owned())
            })?,
            guest: match context.contains_key(GUEST) {
                true => Some(parse_entry(
                    context,
                    GUEST,
                    "the GUID of a pool",
                    Guest::parse,
                )?),
                false => None,
            },
            authentication: match context.contains_key(AUTHENTICATION) {
                true => Some(parse_entry(
                    context,
                    AUTHENTICATION,
                    "METHOD/SECRET/FINGERPRINT",
                    Authentication::parse,
                )?),
                false => None,
            },
        })
    }
}

/// Whether `text` is the full name of a zvol as this driver creates them. The name is only compared with what the
/// kernel reports, and never becomes part of a path.
fn is_dataset(text: &str) -> bool {
    text.len() < 256
        && text.contains('/')
        && text.split('/').all(|part| {
            !part.is_empty()
                && part
                    .bytes()
                    .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.' | b':'))
        })
}

fn parse_entry<T>(
    context: &HashMap<String, String>,
    key: &'static str,
    expected: &str,
    read: impl FnOnce(&str) -> Option<T>,
) -> Result<T, BadContext> {
    let Some(value) = context.get(key) else {
        return Err(BadContext {
            key,
            problem: "is missing".into(),
        });
    };
    read(value).ok_or_else(|| BadContext {
        key,
        problem: format!("is {}, not {expected}", quote(value)),
    })
}

/// Notes in a publish context how many moves and failovers its volume has had, so that a node can tell which of two contexts is newer.
pub fn with_arrival(
    mut context: HashMap<String, String>,
    volume: &Volume,
) -> HashMap<String, String> {
    let number = volume.completed_arrival();
    context.extend((number > 0).then(|| (ARRIVAL.to_owned(), number.to_string())));
    context
}

/// The number that [`with_arrival`] has noted.
pub fn arrival_in(context: &HashMap<String, String>) -> u64 {
    context
        .get(ARRIVAL)
        .and_then(|number| number.parse().ok())
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target() -> Target {
        Target {
            guest: None,
            nqn: crate::model::subsystem::format1("pvc-1"),
            portal: "[fd00::1]:4420".parse().unwrap(),
            other_portals: Vec::new(),
            must_stay_open: false,
            io_limits: IoLimits::default(),
            trim_interval: TrimInterval::parse("1d"),
            namespace_uuid: Uuid::from_u128(1),
            nguid: [7; 16],
            size_bytes: 1 << 30,
            content: Content::Filesystem {
                fs_type: FsType::Xfs,
                uuid: Uuid::from_u128(2),
            },
            read_only: ReadOnly::No,
            owner_node: "storage0".into(),
            dataset: "tank/csi/block/pvc-1".into(),
            authentication: None,
        }
    }

    #[test]
    fn a_context_is_parsed_as_it_is_written() {
        let raw = Target {
            content: Content::Raw,
            must_stay_open: true,
            io_limits: IoLimits::parse("0,500,0,1048576").unwrap(),
            read_only: ReadOnly::Yes,
            other_portals: vec![
                "10.1.0.1:4420".parse().unwrap(),
                "10.2.0.1:4420".parse().unwrap(),
            ],
            authentication: Authentication::parse("chap/first/12345678"),
            ..target()
        };
        for target in [target(), raw] {
            assert_eq!(Target::from_context(&target.to_context()), Ok(target));
        }
        let shared = SharedTarget {
            server: "[fd00::1]:2049".parse().unwrap(),
            share: Share::new("pvc-1"),
            read_only: ReadOnly::Yes,
            has_tls: true,
        };
        let parsed = Published::from_context(&shared.to_context());
        assert_eq!(parsed, Ok(Published::Share(shared)));
    }

    #[test]
    fn an_invalid_value_is_rejected_with_its_key() {
        for (key, value) in [
            (NQN, "nqn.x,hostnqn=other"),
            (NQN, "nqn.x\n"),
            (PORTAL, "10.0.0.1"),
            (OTHER_PORTALS, "10.0.0.1:4420,"),
            (NGUID, "77"),
            (SIZE_BYTES, "-1"),
            (FS_TYPE, "btrfs"),
            (VOLUME_MODE, "Raw"),
            (READ_ONLY, "yes"),
            (OWNER_NODE, "a\nb"),
            (DATASET, "tank"),
            (DATASET, "tank//x"),
            (DATASET, "tank/a b"),
            (AUTHENTICATION, "chap"),
        ] {
            let mut context = target().to_context();
            context.insert(key.into(), value.into());
            assert_eq!(
                Target::from_context(&context).unwrap_err().key,
                key,
                "{value}"
            );
        }
        let problem = |context: &HashMap<String, String>| {
            let error = Target::from_context(context).unwrap_err();
            error.problem
        };
        let mut context = target().to_context();
        context.insert(PORTAL.into(), "x".repeat(4000));
        assert!(problem(&context).len() < 200, "a long value is cut");
        context.remove(PORTAL);
        assert_eq!(problem(&context), "is missing");
    }
}
