//! The faults of the product that the simulation finds, and that are not mended yet. A mend removes its entry.

use tokio::sim;

use super::cluster::Cluster;
use crate::ops::Locked as _;

/// An expected failure. The history goes on after all but the first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Known {
    /// A host that was away during a failover serves its old copy until it reaches the new one, if a restored store has forgotten it.
    ForgottenFailover,
    /// Copies take the last space of a pool.
    CopiesFillPool,
    /// A foreign snapshot on the source keeps a move from ending.
    ForeignSnapshotBlocksMove,
    /// A foreign snapshot keeps a volume or a replica from being destroyed.
    ForeignSnapshotBlocksDeletion,
    /// A failover that lacks its key, or cannot reach a host or a pool, lets the pod write on, and later ends by itself without those writes.
    FailoverEndsLate,
    /// A foreign snapshot of a replica makes it count as diverged.
    ForeignSnapshotStopsReplica,
    /// A replica that was behind when its volume went to a third pool needs a resync.
    PassedReplicaDiverges,
    /// A deletion leaves a copy that last heard of the volume from an earlier host.
    CopyOfEarlierHostIsLeft,
    /// A new volume that goes to another host, because its first one is down, leaves a dataset there.
    WithdrawnVolumeIsLeft,
    /// A full pool cannot note the copy of a deleted volume, which then gets only one attempt.
    FullPoolForgetsCopy,
    /// `--host-is-off` ends a pooled connection, also for the volumes that do not fail over.
    FailoverEndsNeighbours,
    /// A key is kept for its user in another pool, and is not looked at again when that has gone too.
    KeyOfSeveralPoolsIsKept,
    /// A move or failover leaves a snapshot without an object, such as one that was just deleted. It keeps its dataset for good.
    DeletedSnapshotReturns,
    /// After a failover, a pod waits for the NFS server of the old host, which has rebooted and starts none.
    NfsPodHangsAfterFailover,
}

impl Known {
    /// Those that the short run must find. The others are too rare.
    pub(super) const COMMON: [Self; 8] = [
        Self::ForeignSnapshotStopsReplica,
        Self::NfsPodHangsAfterFailover,
        Self::CopyOfEarlierHostIsLeft,
        Self::DeletedSnapshotReturns,
        Self::CopiesFillPool,
        Self::ForeignSnapshotBlocksMove,
        Self::ForeignSnapshotBlocksDeletion,
        Self::FailoverEndsLate,
    ];

    pub(super) fn found(self, cluster: &Cluster) {
        if cluster.report.locked().known.insert(self) {
            sim::note(format_args!("* expected failure {self:?}"));
        }
    }
}
