//! The faults of the product that the simulation finds, and that are not mended yet. A mend removes its entry.

use tokio::sim;

use super::cluster::Cluster;
use crate::ops::Locked as _;

/// An expected failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Known {
    /// A store goes back to the time before a volume was Ready, which has moved since. Its first host creates it again.
    ForgottenArrival,
    /// Copies take the last space of a pool.
    CopiesFillPool,
    /// A foreign snapshot of a replica makes it count as diverged.
    ForeignSnapshotStopsReplica,
    /// A snapshot that was received just before a power cut lacks its properties. It then counts as foreign, and keeps its copy.
    BareSnapshotKeepsCopy,
}

impl Known {
    /// Those that the short run must find. The others are too rare.
    pub(super) const COMMON: [Self; 2] = [Self::ForeignSnapshotStopsReplica, Self::CopiesFillPool];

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
