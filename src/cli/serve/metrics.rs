//! The metrics of a process.

use crate::agent::Pools;
use crate::csi::AgentMetrics;
use crate::node::Controllers;
use crate::ops::Journal;
use crate::telemetry::metrics::Metrics;

/// The calls of a controller that pods and claims wait for.
pub(super) const CONTROLLER_CALLS: [&str; 4] = [
    "CreateVolume",
    "DeleteVolume",
    "ControllerPublishVolume",
    "ControllerUnpublishVolume",
];
/// The calls of a node that pods wait for.
pub(super) const NODE_CALLS: [&str; 4] = [
    "NodeStageVolume",
    "NodePublishVolume",
    "NodeUnpublishVolume",
    "NodeUnstageVolume",
];

/// All metrics that a process can have: those of its operations, of the connections of a node, of the pools of a
/// storage host, and of a cluster's agents. Every mode gets its metrics here, but for that of a node's channel, so that
/// docs/observability.md lists all of them.
pub(in crate::cli) fn metrics(
    journal: &Journal,
    controllers: Option<Controllers>,
    pools: Option<Pools>,
    agents: Option<AgentMetrics>,
) -> Metrics {
    let mut metrics = Metrics::new(journal.totals());
    if let Some(controllers) = controllers {
        metrics = metrics.with_collector(controllers);
    }
    if let Some(pools) = pools {
        metrics = metrics.with_collector(pools);
    }
    if let Some(agents) = agents {
        metrics = metrics.with_collector(agents);
    }
    metrics
}
