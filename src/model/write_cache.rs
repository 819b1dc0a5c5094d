//! Write cache modes: whether a write is on disk or only in memory when the storage host acknowledges it (rule 14).
//!
//! It is safe for a local disk to lose its cache in a power cut, because the filesystem on it goes down at the same moment. But a node
//! keeps running when its storage host loses power. The node's kernel cannot distinguish a reboot from a network outage, and never
//! resends an acknowledged write.

use serde::Serialize;

/// The condition that says whether data confirmed by fsync survives a power cut. Its reason is the volume's cache mode.
pub const CONDITION: &str = "Durable";
/// The condition of a volume whose write cache was lost while it was attached. It stays until the volume is detached from all nodes.
pub const LOST_CONDITION: &str = "WritesLost";
/// The condition of a volume whose data may be older than what its nodes have cached. Its message is the cause. The agent ends the mounts
/// of these nodes, and replaces the condition by [`LOST_CONDITION`].
pub const STALE_CONDITION: &str = "MountsStale";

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
    /// The mode for a value of `sync`. ZFS omits the property when it has its default value.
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
