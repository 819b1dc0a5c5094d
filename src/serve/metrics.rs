//! The metrics of a process.

use crate::agent::Pools;
use crate::controller::AgentMetrics;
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

/// Builds the metrics of a process: its operations and, if given, a node's connections, a storage host's pools and a cluster's agents.
/// Every mode calls this function, and so does the generator of docs/observability.md, which therefore lists them all. Only the metrics of
/// a node's channel and of failover are added by the callers.
pub fn metrics(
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
