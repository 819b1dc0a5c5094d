//! The faults of the product that the simulation finds, and that are not mended yet. A mend removes its entry.

use super::cluster::Cluster;
use crate::ops::Locked as _;

/// An expected failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Known {
    /// A store goes back to the time before a volume was Ready, which has moved since. Its first host creates it again.
    ForgottenArrival,
    /// A source loses its write cache in the switch. A pod with a connection of its own then hangs on its paused path to the destination.
    RebootInSwitch,
    /// A failover waits for a pool that hangs without being suspended. When that recovers, it confirms writes before it cuts off its nodes.
    FailoverEndsLate,
    /// With the access mode `none`, no node is told of a failover. A pod then waits for the NFS server of the old host, which starts none.
    NfsPodHangsAfterFailover,
    /// `--host-is-off` ends the connection of a pooled volume, also for the volumes that do not fail over.
    FailoverEndsNeighbours,
}

impl Known {
    /// Notes that its cause has occurred. If the history ends with a violation of one of these rules by this claim, that is this failure.
    pub(super) fn may_end(self, cluster: &Cluster, claim: &str, rules: &'static [&'static str]) {
        cluster
            .report
            .locked()
            .possible_ends
            .push((self, claim.to_owned(), rules));
    }
}
