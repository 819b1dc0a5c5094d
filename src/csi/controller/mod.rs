//! The Controller service: writes the desired state into the store and waits for the agent. It never touches the kernel.
//!
//! Any number of controllers may serve one store, without a leader. Each decides based on an object's latest state, and its write or delete
//! fails if the object has changed since. If two controllers reserve the same space in a pool, the agent refuses one of the volumes.

mod agent_metrics;
mod capacity;
mod change;
mod channel;
mod conversion;
mod create;
mod delete;
mod direct;
mod group;
mod health;
mod holders;
mod list;
mod marks;
mod metadata;
mod moves;
mod owners;
mod page;
mod place;
mod publish;
mod replica;
mod replica_metrics;
mod service;
mod snapshot;
mod source;
mod stranded;
#[cfg(test)]
mod tests;
mod validate;
mod wait;
mod wanted;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

pub use self::agent_metrics::AgentMetrics;
pub use self::channel::serve_channel;
pub use self::direct::{DirectOptions, Failover};
pub use self::marks::mark_data;
pub use self::metadata::AgentRoute;
pub(super) use self::metadata::MetadataService;
pub use self::moves::{follow_moves, follow_moves_with_peers};
pub use self::owners::follow_owners;
pub(super) use self::service::ControllerService;
use self::wait::within;
#[cfg(debug_assertions)]
pub(super) use self::wanted::WantedVolume;
use super::attach_limit::AttachLimit;
use super::topology::Topology;
use crate::model::error::Error;
use crate::model::placement::{ANYWHERE, Reach};
use crate::model::storage_node::StorageNode;
use crate::model::volume::Volume;
use crate::ops::{Journal, Timeline};
use crate::store::{Objects, Store};

#[derive(Debug)]
pub(super) struct Controller<S> {
    store: Arc<S>,
    config: ControllerConfig,
    reservations: place::Reservations,
    /// Held while a volume joins a replica group.
    grouping: tokio::sync::Mutex<()>,
    unanswered: stranded::UnansweredVolumes,
    /// The volume limit of the node that this process serves.
    attach_limit: Option<Arc<AttachLimit>>,
    journal: Journal,
}

#[derive(Debug, Clone)]
pub(super) struct ControllerConfig {
    /// The storage host that gets new volumes until the first agent has reported its pools. If it is `None`, CreateVolume is refused until
    /// then.
    pub(super) owner: Option<String>,
    /// The CSI node IDs that may use volumes, besides `owner`; empty allows every node.
    pub(super) consumers: BTreeSet<String>,
    pub(super) topology: Topology,
    /// Whether direct attach is running. If so, only direct attach ends the admissions that it has created or adopted.
    pub(super) has_direct_attach: bool,
    /// The names of the other standalone hosts, which can hold replicas.
    pub(super) peers: Vec<String>,
}

impl ControllerConfig {
    fn has_consumer(&self, node: &str) -> bool {
        self.consumers.is_empty()
            || self.consumers.contains(node)
            || self.owner.as_deref() == Some(node)
    }

    /// The reachability constraint for placement; `None` if the request names a network domain although the network is flat.
    fn reach<'a>(&self, requested: &'a Reach) -> Option<&'a Reach> {
        match self.topology {
            Topology::Domains => Some(requested),
            Topology::Flat if requested.names_domains() => None,
            Topology::Flat => Some(&ANYWHERE),
        }
    }
}

impl<S: Store> Controller<S> {
    pub(super) fn new(
        store: Arc<S>,
        config: ControllerConfig,
        attach_limit: Option<Arc<AttachLimit>>,
        journal: Journal,
    ) -> Self {
        Self {
            store,
            config,
            reservations: place::Reservations::default(),
            grouping: tokio::sync::Mutex::default(),
            unanswered: stranded::UnansweredVolumes::default(),
            attach_limit,
            journal,
        }
    }

    fn timeline(&self, call: &'static str, subject: &str) -> Timeline {
        Timeline::start(call, subject, Some(&self.journal))
    }

    async fn storage_nodes(&self, deadline: Instant) -> Result<Vec<StorageNode>, Error> {
        let nodes = within(deadline, self.store.storage_nodes().list()).await?;
        Ok(nodes.objects)
    }

    /// The volume, or NotFound.
    async fn find_volume(&self, handle: &str, deadline: Instant) -> Result<Volume, Error> {
        within(deadline, self.store.volumes().get(handle))
            .await?
            .ok_or_else(|| holders::volume_not_found(handle))
    }
}

/// Records the call's outcome in the timeline, and returns the outcome.
fn finish<T>(timeline: Timeline, outcome: Result<T, Error>) -> Result<T, Error> {
    timeline.finish(outcome.as_ref().map(drop).map_err(ToString::to_string));
    outcome
}
