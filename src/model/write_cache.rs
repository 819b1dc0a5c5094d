//! Where a write is when the storage host acknowledges it: on disk, or only in memory (rule 14).
//!
//! A local disk may lose its cache in a power cut, because the filesystem on it dies at the same moment. A node outlives its
//! storage host. Its kernel cannot tell a reboot from a cut cable, and never sends an acknowledged write again.

use serde::Serialize;

/// The condition that says whether what fsync has confirmed survives a power cut. Its reason is the volume's mode.
pub const CONDITION: &str = "Durable";
/// The condition of a volume whose write cache was lost while nodes had it. It stays until no node has the volume.
pub const LOST_CONDITION: &str = "WritesLost";

/// When a dataset puts writes on disk, by its ZFS property `sync`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub enum CacheMode {
    /// `always`: before it acknowledges them.
    WriteThrough,
    /// `standard`: at the next flush.
    WriteBack,
    /// `disabled`: within some seconds, whether it is asked to flush or not.
    SyncDisabled,
}

impl CacheMode {
    /// The mode for a value of `sync`. ZFS leaves the property out while it has its default.
    pub fn of(sync: Option<&str>) -> Self {
        match sync {
            Some("always") => Self::WriteThrough,
            Some("disabled") => Self::SyncDisabled,
            _ => Self::WriteBack,
        }
    }

    /// The reason of the condition [`CONDITION`].
    pub fn reason(self) -> &'static str {
        match self {
            Self::WriteThrough => "WriteThrough",
            Self::WriteBack => "WriteBack",
            Self::SyncDisabled => "SyncDisabled",
        }
    }

    /// What the mode means for the pods of a block volume.
    pub fn describe(self) -> &'static str {
        match self {
            Self::WriteThrough => "write-through: every acknowledged write is on disk",
            Self::WriteBack => {
                "write-back: if the storage host loses power, pods get I/O errors and must be restarted"
            }
            Self::SyncDisabled => {
                "sync is disabled: if the storage host loses power, writes that fsync has confirmed are lost"
            }
        }
    }
}
