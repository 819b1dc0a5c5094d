//! The `agent_up` metric, which shows which agents are running, and the metrics of their replicas.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use tokio::sync::watch;

use super::replicas::REPLICAS;
use crate::store::agents::Agents;
use crate::telemetry::metrics::encode_gauges;

/// Reports whether each agent is up, based on its Lease, and how current the replicas are.
#[derive(Debug, Clone)]
pub struct AgentMetrics(pub watch::Receiver<Agents>);

impl AgentMetrics {
    /// An example with one running agent and one replica.
    #[cfg(test)]
    pub(crate) fn example() -> Self {
        REPLICAS.record(&crate::store::full::volume("example"));
        let agents = Agents::Leases([("storage0".to_owned(), true)].into());
        Self(watch::channel(agents).1)
    }
}

impl Collector for AgentMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        REPLICAS.encode(&mut encoder)?;
        let Agents::Leases(leases) = self.0.borrow().clone() else {
            return Ok(());
        };
        let up = (
            "agent_up",
            "From a controller: 1 while the agent of a storage host renews its Lease, 0 when it has not for 30 s",
            None,
        );
        let each = leases.into_iter();
        let each = each.map(|(host, is_up)| ([("host", host)], i64::from(is_up)));
        encode_gauges(&mut encoder, up, each)
    }
}
