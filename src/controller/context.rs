//! What all calls to a controller share: its store, its settings and what it remembers between calls.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use super::attach_limit::AttachLimit;
use super::holders;
use super::pending::Reservations;
use super::wait::{within, write};
use crate::model::error::Error;
use crate::model::placement::{ANYWHERE, Reach};
use crate::model::storage_node::StorageNode;
use crate::model::volume::{Volume, VolumeSpec};
use crate::ops::{Journal, Timeline};
use crate::store::agents::Agents;
use crate::store::{Objects, Store};

#[derive(Debug)]
pub struct Controller<S> {
    pub store: Arc<S>,
    pub config: ControllerConfig,
    pub(super) reservations: Reservations,
    /// Held while a volume joins a replica group.
    pub(super) grouping: tokio::sync::Mutex<()>,
    /// Whether backup tools can ask for the blocks that have changed since a snapshot.
    pub lists_changed_blocks: bool,
    /// The volume limit of the node that this process serves.
    pub(super) attach_limit: Option<Arc<AttachLimit>>,
    pub journal: Journal,
}

#[derive(Debug, Clone)]
pub struct ControllerConfig {
    /// The storage host that gets new volumes until the first agent has reported its pools. If it is `None`, CreateVolume is refused until
    /// then.
    pub owner: Option<String>,
    /// The CSI node IDs that may use volumes, besides `owner`; empty allows every node.
    pub consumers: BTreeSet<String>,
    pub topology: Topology,
    /// Whether direct attach is running. If so, only direct attach ends the admissions that it has created or adopted.
    pub has_direct_attach: bool,
    /// The names of the other standalone hosts, which can hold replicas.
    pub peers: Vec<String>,
}

impl ControllerConfig {
    pub(super) fn has_consumer(&self, node: &str) -> bool {
        self.consumers.is_empty()
            || self.consumers.contains(node)
            || self.owner.as_deref() == Some(node)
    }

    /// The reachability constraint for placement; `None` if the request names a network domain although the network is flat.
    pub(super) fn reach<'a>(&self, requested: &'a Reach) -> Option<&'a Reach> {
        match self.topology {
            Topology::Domains => Some(requested),
            Topology::Flat if requested.names_domains() => None,
            Topology::Flat => Some(&ANYWHERE),
        }
    }
}

impl<S: Store> Controller<S> {
    pub fn new(
        store: Arc<S>,
        config: ControllerConfig,
        attach_limit: Option<Arc<AttachLimit>>,
        journal: Journal,
    ) -> Self {
        Self {
            store,
            config,
            reservations: Reservations::default(),
            grouping: tokio::sync::Mutex::default(),
            lists_changed_blocks: false,
            attach_limit,
            journal,
        }
    }

    pub(super) fn timeline(&self, call: &'static str, subject: &str) -> Timeline {
        Timeline::start(call, subject, Some(&self.journal))
    }

    pub(super) async fn storage_nodes(&self, deadline: Instant) -> Result<Vec<StorageNode>, Error> {
        let nodes = within(deadline, self.store.storage_nodes().list()).await?;
        Ok(nodes.objects)
    }

    /// Which agents are running.
    pub(super) fn agents(&self) -> Agents {
        self.store.agents().borrow().clone()
    }

    /// Writes the spec; `None` on a conflict with another write.
    pub(super) async fn write_spec(
        &self,
        volume: Volume,
        spec: VolumeSpec,
        deadline: Instant,
    ) -> Result<Option<Volume>, Error> {
        let volume = Volume { spec, ..volume };
        write(deadline, self.store.volumes().update_spec(volume)).await
    }

    pub async fn volumes(&self, deadline: Instant) -> Result<Vec<Volume>, Error> {
        Ok(within(deadline, self.store.volumes().list()).await?.objects)
    }

    /// The network domain from which the volume can be reached; `None` if every node reaches it.
    pub fn network_domain_of<'a>(&self, volume: &'a Volume) -> Option<&'a str> {
        match self.config.topology {
            Topology::Domains => volume.spec.network_domain.as_deref(),
            Topology::Flat => None,
        }
    }

    /// The volume, or NotFound.
    pub async fn find_volume(&self, handle: &str, deadline: Instant) -> Result<Volume, Error> {
        within(deadline, self.store.volumes().get(handle))
            .await?
            .ok_or_else(|| holders::volume_not_found(handle))
    }
}

/// Records the call's outcome in the timeline, and returns the outcome.
pub(super) fn finish<T>(timeline: Timeline, outcome: Result<T, Error>) -> Result<T, Error> {
    timeline.finish(outcome.as_ref().map(drop).map_err(ToString::to_string));
    outcome
}

/// How consumers reach storage hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Topology {
    /// Every consumer reaches every storage host.
    Flat,
    /// Consumers and storage hosts are in network domains, and report them.
    Domains,
}

impl Topology {
    /// The topology for a process that is in this network domain, or in none.
    pub fn of(network_domain: Option<&str>) -> Self {
        match network_domain {
            Some(_) => Self::Domains,
            None => Self::Flat,
        }
    }
}
