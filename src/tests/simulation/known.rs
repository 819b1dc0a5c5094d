//! The faults of the product that the simulation finds, and that are not mended yet. A mend removes its entry.

use tokio::sim;

use super::cluster::Cluster;
use crate::ops::Locked as _;

/// An expected failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Known {
    /// A store goes back to the time before a volume was Ready, which has moved since. Its first host creates it again.
    ForgottenArrival,
    /// A node stages a volume anew just before its move switches. It has only the old path then, and its pod needs healing.
    RestageInSwitch,
    /// Copies take the last space of a pool.
    CopiesFillPool,
    /// A foreign snapshot of a replica makes it count as diverged.
    ForeignSnapshotStopsReplica,
    /// `--host-is-off` ends a pooled connection, also for the volumes that do not fail over.
    FailoverEndsNeighbours,
    /// A snapshot that was received just before a power cut lacks its properties. It then counts as foreign, and keeps its copy.
    BareSnapshotKeepsCopy,
    /// After a failover, a pod waits for the NFS server of the old host, which has rebooted and starts none.
    NfsPodHangsAfterFailover,
}

impl Known {
    /// Those that the short run must find. The others are too rare.
    pub(super) const COMMON: [Self; 3] = [
        Self::ForeignSnapshotStopsReplica,
        Self::NfsPodHangsAfterFailover,
        Self::CopiesFillPool,
    ];

    /// Notes that its cause has occurred. If the history ends with a violation of one of these rules by this claim, that is this failure.
    pub(super) fn may_end(self, cluster: &Cluster, claim: &str, rules: &'static [&'static str]) {
        cluster
            .report
            .locked()
            .possible_ends
            .push((self, claim.to_owned(), rules));
    }

    /// Notes it, and lets the history go on.
    pub(super) fn found(self, cluster: &Cluster) {
        if cluster.report.locked().known.insert(self) {
            sim::note(format_args!("* expected failure {self:?}"));
        }
    }
}
