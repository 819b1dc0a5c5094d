//! Groups the target's ports by the volumes that they serve, so that each group can be opened separately.
//!
//! After a boot, the ports of encrypted volumes are held (they do not answer) until the keys are loaded, while the other ports open at
//! once. TLS ports accept only TLS connections. A pool that can move to another storage host has its own address and its own ports.

use crate::model::authentication::Method;
use crate::model::volume::{Volume, VolumeType};

/// Whether a port's volumes use TLS, encryption at rest, both or neither.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PortKind {
    /// For block volumes that use neither.
    Plain,
    /// For block volumes that use TLS and are not encrypted at rest.
    Tls,
    /// For block volumes that are encrypted at rest.
    Encrypted,
    /// For block volumes that are encrypted at rest and use TLS.
    EncryptedTls,
}

impl PortKind {
    /// All kinds, in the order in which their ports are opened.
    pub const ALL: [Self; 4] = [Self::Plain, Self::Tls, Self::Encrypted, Self::EncryptedTls];

    /// The kind of NVMe port that serves the volume. Filesystem volumes use no NVMe port and count as `Plain`. They need no hold, because
    /// NFS clients retry until the server answers.
    pub fn of(volume: &Volume) -> Self {
        let is_encrypted = volume.is_encrypted();
        let has_tls = volume.spec.authentication == Some(Method::Tls);
        match (volume.spec.volume_type, is_encrypted, has_tls) {
            (VolumeType::Filesystem, ..) | (_, false, false) => Self::Plain,
            (VolumeType::Block, false, true) => Self::Tls,
            (VolumeType::Block, true, false) => Self::Encrypted,
            (VolumeType::Block, true, true) => Self::EncryptedTls,
        }
    }

    /// Whether the ports accept only connections with TLS.
    pub fn has_tls(self) -> bool {
        matches!(self, Self::Tls | Self::EncryptedTls)
    }

    /// Whether the volumes need keys before they can be served.
    pub fn is_encrypted(self) -> bool {
        matches!(self, Self::Encrypted | Self::EncryptedTls)
    }
}

/// Ports that are held (kept from answering) and opened together.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PortGroup {
    /// The pool that owns these ports; `None` for the ports shared by all pools that have no address of their own.
    pub pool: Option<String>,
    /// Whether the volumes use TLS or encryption at rest.
    pub kind: PortKind,
}

impl PortGroup {
    /// The host's shared ports of this kind. A pool uses them unless it has its own address.
    pub fn shared(kind: PortKind) -> Self {
        Self { pool: None, kind }
    }
}
