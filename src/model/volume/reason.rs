//! The reasons of the conditions that say what is wrong with a volume, and of the Events that report a change of them.
//! Unless it says that the agent tries again, somebody has to act first.

use crate::model::reason::reasons;

/// The volume is as desired. There is no Event for it.
pub const RECONCILED: &str = "Reconciled";

reasons! {
    /// The volume's pool is not imported on its storage host.
    POOL_NOT_FOUND = "PoolNotFound", on "Volume, claim",
        remedy "import it: `zpool import`";
    /// Another pool has the name of the volume's pool: its GUID differs.
    POOL_REPLACED = "PoolReplaced", on "Volume, claim",
        remedy "import the volume's pool under this name; after `zpool reguid`, `zvolt adopt`";
    /// The pool has volumes of another cluster.
    POOL_FOREIGN = "PoolForeign", on "Volume, claim",
        remedy "[`zvolt adopt --yes`](recovery.md), if that cluster is gone";
    /// The pool or a quota is full, so the volume cannot be created.
    NO_SPACE = "NoSpace", on "Volume",
        remedy "free space, or ask for less";
    /// ZFS rejects a property, so the volume cannot be created.
    BAD_PROPERTY = "BadProperty", on "Volume",
        remedy "correct the parameter that the note names";
    /// The volume was Ready, and its zvol or dataset was destroyed or renamed. The driver never creates it again.
    DATASET_MISSING = "DatasetMissing", on "Volume, claim",
        remedy "rename it back, or delete the claim if the data is gone";
    /// Another dataset has the name of the volume's zvol or dataset.
    DATASET_FOREIGN = "DatasetForeign", on "Volume, claim",
        remedy "rename that dataset";
    /// An imported zvol has data behind its filesystem, so it is not expanded.
    FOREIGN_DATA = "ForeignData", on "Volume, claim",
        remedy "[remove that data](import.md#expansion), if nothing needs it";
    /// The pool or the volume is encrypted, and its key is not loaded.
    KEY_NOT_LOADED = "KeyNotLoaded", on "Volume, claim",
        remedy "`zfs load-key`; its volumes come back by themselves";
    /// OpenBao does not answer, or a key file is missing. The agent tries again.
    KEY_SOURCE = "KeySourceFailed", on "Volume, claim",
        remedy "see the note; its volumes come back by themselves";
    /// OpenBao refuses the key.
    KEY_REFUSED = "KeyRefused", on "Volume, claim",
        remedy "correct the policy or the login that the note names: [encryption](encryption.md)";
    /// The storage host has not the secret with which nodes authenticate.
    NODE_SECRET = "NodeSecretMissing", on "Volume, claim",
        remedy "put it back: [encryption](encryption.md#on-the-network)";
    /// The storage host stopped without flushing a [write-back volume](outages.md#write-caches). Its pods get I/O errors.
    WRITE_CACHE_LOST = "WriteCacheLost", on "Volume, claim",
        remedy "delete the pods, so that they start again";
    /// The volume is write-back, and this release of ZFS ignores its flushes. A power cut loses what fsync has confirmed.
    FLUSH_IGNORED = "FlushIgnored", on "Volume, claim",
        remedy "upgrade ZFS to the release that the note names, or change `sync` to `always`";
    /// Something uses the zvol or dataset. The agent tries again.
    BUSY = "Busy", on "Volume, claim",
        remedy "see the note, if no `Recovered` follows";
    /// A system call has failed. The agent tries again.
    KERNEL = "KernelError", on "Volume, claim",
        remedy "see the note, if no `Recovered` follows";
    /// The snapshot or volume that the volume should be a copy of is missing, so it cannot be created.
    SOURCE_MISSING = "SourceMissing", on "Volume",
        remedy "see the note";
}
