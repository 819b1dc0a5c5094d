//! The reasons for a volume's failure conditions, and for the Events that report changes of these conditions.
//!
//! The agent retries temporary failures. If the volume has ever been Ready or is being deleted, it retries every failure, even one that
//! somebody has to fix first. The pause between retries grows to 60 seconds. `KeySourceFailed` is retried every 5 seconds, and so is
//! `KeyRefused` for a volume that has been Ready and is not being deleted.

use crate::model::reason::reasons;

/// The volume is as desired. There is no Event for it.
pub const RECONCILED: &str = "Reconciled";

reasons! {
    /// The volume's pool is not imported on its storage host.
    POOL_NOT_FOUND = "PoolNotFound", on "Volume, claim",
        remedy "import it: `zpool import`";
    /// A different pool, with another GUID, is imported under the name of the volume's pool.
    POOL_REPLACED = "PoolReplaced", on "Volume, claim",
        remedy "import the volume's pool under this name; if you ran `zpool reguid`, run `zvolt adopt`";
    /// The pool has volumes that belong to another cluster.
    POOL_FOREIGN = "PoolForeign", on "Volume, claim",
        remedy "if that cluster is gone, run [`zvolt adopt POOL --namespace NAMESPACE --yes`](recovery.md) on the storage host";
    /// The pool was declared gone for good, by `zvolt host forget` or `zvolt pool forget`.
    POOL_FORGOTTEN = "PoolForgotten", on "Volume, claim",
        remedy "delete the claim; if the pool is back, [adopt it](recovery.md#a-forgotten-pool-returns)";
    /// The dataset that the parameter `pool` names does not exist, so the volume cannot be created.
    BASE_MISSING = "BaseDatasetMissing", on "Volume",
        remedy "correct the parameter, or [create the dataset](volumes.md#below-a-dataset-of-your-own)";
    /// The pool or a quota is full, so the volume cannot be created, or its ext4 cannot be checked.
    NO_SPACE = "NoSpace", on "Volume, claim",
        remedy "free some space, or request a smaller volume";
    /// The volume's ext4 has errors that the automatic check does not repair. No node gets the volume.
    NEEDS_REPAIR = "NeedsRepair", on "Volume, claim",
        remedy "[repair it by hand](troubleshooting.md#an-ext4-has-errors), or restore a backup";
    /// ZFS rejects a property, so the volume cannot be created.
    BAD_PROPERTY = "BadProperty", on "Volume",
        remedy "correct the parameter named in the message";
    /// The volume's zvol or dataset was destroyed or renamed after the volume became Ready. The driver never recreates it.
    DATASET_MISSING = "DatasetMissing", on "Volume, claim",
        remedy "rename it back, or delete the claim if the data is gone";
    /// A different dataset has taken the name of the volume's zvol or dataset.
    DATASET_FOREIGN = "DatasetForeign", on "Volume, claim",
        remedy "rename that dataset";
    /// An imported zvol has data after the end of its filesystem, so it is neither expanded nor promoted.
    FOREIGN_DATA = "ForeignData", on "Volume, claim",
        remedy "[remove that data](import.md#expansion), if nothing needs it";
    /// The Volume is about to replace an imported one.
    PROMOTION_PENDING = "PromotionPending", on "Volume, claim",
        remedy "if [`zvolt volume promote`](import.md#make-it-an-ordinary-volume) was interrupted, run it again";
    /// The pool or the volume is encrypted, and its key is not loaded.
    KEY_NOT_LOADED = "KeyNotLoaded", on "Volume, claim",
        remedy "run `zfs load-key`; the volumes then recover automatically";
    /// OpenBao does not answer, or a key file is missing. The agent tries again.
    KEY_SOURCE = "KeySourceFailed", on "Volume, claim",
        remedy "read the message; the volumes recover once the key is available";
    /// OpenBao denies access to the key.
    KEY_REFUSED = "KeyRefused", on "Volume, claim",
        remedy "correct the policy or login named in the message; see [encryption](access.md#at-rest)";
    /// The storage host does not have the secret with which nodes authenticate.
    NODE_SECRET = "NodeSecretMissing", on "Volume, claim",
        remedy "restore the secret; see [encryption](access.md#on-the-network)";
    /// The storage host stopped without flushing a [write-back volume](guarantees.md#write-caches), or the volume has
    /// [gone back to an older state](recovery.md#the-pool-has-gone-back-to-an-older-state). Its pods get I/O errors.
    WRITE_CACHE_LOST = "WriteCacheLost", on "Volume, claim",
        remedy "delete the pods that [healing](healing.md) does not replace";
    /// The volume has a write-back cache, but this ZFS release ignores flushes. A power cut loses writes that fsync has confirmed.
    FLUSH_IGNORED = "FlushIgnored", on "Volume, claim",
        remedy "upgrade ZFS to the release named in the message, or change `sync` to `always`";
    /// The volume's dataset records that another copy has taken its place, but the store still names it.
    NOT_SERVED = "NotServed", on "Volume, claim",
        remedy "point the volume at that copy with [`zvolt volume failover --to`](replicas.md#failover)";
    /// The volume has [failed over](replicas.md#failover) while it was attached. Its pods get I/O errors.
    OLDER_DATA = "OlderData", on "Volume, claim",
        remedy "delete the pods that [healing](healing.md) does not replace";
    /// The agent of another storage host does not answer, or refuses a request. The agent tries again.
    PEER = "PeerFailed", on "Volume, claim",
        remedy "read the message";
    /// A copy of the volume cannot receive its changes.
    DIVERGED = "CannotFollow", on "Volume",
        remedy "nothing: it is [sent anew](replicas.md#resync)";
    /// Another program's snapshot of a copy is in the way of an increment.
    COPY_SNAPSHOTTED = "CopySnapshotted", on "Volume",
        remedy "[let zvolt destroy such snapshots](space.md#other-tools-snapshots), or exclude the copies in that program";
    /// The zvol or dataset is in use. The agent tries again.
    BUSY = "Busy", on "Volume, claim",
        remedy "if no `Recovered` Event follows, read the message";
    /// A system call has failed. The agent tries again.
    KERNEL = "KernelError", on "Volume, claim",
        remedy "if no `Recovered` Event follows, read the message";
    /// The source snapshot or volume is missing, so the restore or clone cannot be created.
    SOURCE_MISSING = "SourceMissing", on "Volume",
        remedy "read the message";
}
