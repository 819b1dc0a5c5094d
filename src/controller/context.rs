//! What all calls to a controller share: its store, its settings and what it remembers between calls.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use super::attach_limit::AttachLimit;
use super::holders;
use super::placement::place;
use super::volumes::stranded;
use super::wait::within;
use crate::model::error::Error;
use crate::model::placement::{ANYWHERE, Reach};
use crate::model::storage_node::StorageNode;
use crate::model::volume::Volume;
use crate::ops::{Journal, Timeline};
use crate::store::{Objects, Store};

#[derive(Debug)]
pub struct Controller<S> {
    pub store: Arc<S>,
    pub config: ControllerConfig,
    pub reservations: place::Reservations,
    /// Held while a volume joins a replica group.
    pub grouping: tokio::sync::Mutex<()>,
    pub unanswered: stranded::UnansweredVolumes,
    /// The volume limit of the node that this process serves.
    pub attach_limit: Option<Arc<AttachLimit>>,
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
    pub fn has_consumer(&self, node: &str) -> bool {
        self.consumers.is_empty()
            || self.consumers.contains(node)
            || self.owner.as_deref() == Some(node)
    }

    /// The reachability constraint for placement; `None` if the request names a network domain although the network is flat.
    pub fn reach<'a>(&self, requested: &'a Reach) -> Option<&'a Reach> {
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
            reservations: place::Reservations::default(),
            grouping: tokio::sync::Mutex::default(),
            unanswered: stranded::UnansweredVolumes::default(),
            attach_limit,
            journal,
        }
    }

    pub fn timeline(&self, call: &'static str, subject: &str) -> Timeline {
        Timeline::start(call, subject, Some(&self.journal))
    }

    pub async fn storage_nodes(&self, deadline: Instant) -> Result<Vec<StorageNode>, Error> {
        let nodes = within(deadline, self.store.storage_nodes().list()).await?;
        Ok(nodes.objects)
    }

    /// The volume, or NotFound.
    pub async fn find_volume(&self, handle: &str, deadline: Instant) -> Result<Volume, Error> {
        within(deadline, self.store.volumes().get(handle))
            .await?
            .ok_or_else(|| holders::volume_not_found(handle))
    }
}

/// Records the call's outcome in the timeline, and returns the outcome.
pub fn finish<T>(timeline: Timeline, outcome: Result<T, Error>) -> Result<T, Error> {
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
