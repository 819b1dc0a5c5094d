//! The `failover_nodes` metric, which counts the nodes that are not Ready by the policy's verdict on them.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use tokio::sync::watch;

use super::Verdicts;
use super::policy::Verdict;
use crate::telemetry::metrics::encode_gauges;

/// The state of the failover policy.
#[derive(Debug, Clone)]
pub(super) struct FailoverMetrics(pub(super) watch::Receiver<Verdicts>);

impl Collector for FailoverMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let nodes = (
            "failover_nodes",
            "From a controller with --failover-after: nodes that have volumes and are not Ready, by what becomes of them",
            None,
        );
        let verdicts = self.0.borrow().clone();
        let each = Verdict::ALL.map(|state| {
            let count = verdicts.values().map(|v| i64::from(*v == state)).sum();
            ([("state", state.name().to_owned())], count)
        });
        encode_gauges(&mut encoder, nodes, each)
    }
}
