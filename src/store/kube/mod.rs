//! A store in the Kubernetes API, with one custom resource for each object (`deploy/crds/`).
//!
//! Objects are transferred in the serde format of the model. A spec is written with a JSON patch, which keeps the
//! labels, annotations and owners that others have set, and a status through its subresource. Unknown fields are errors
//! (`fieldValidation=Strict`), so that custom resource definitions that are older than this program never silently drop
//! a field.

mod api;
mod cache;
mod channel;
mod claim;
mod client;
mod cluster;
#[cfg(test)]
pub(crate) mod definitions;
mod events;
mod guards;
mod imports;
mod leases;
mod mirror;
mod objects;
mod portals;
mod raw;
mod scope;
pub(crate) mod token;
mod watch;
mod workloads;

use std::path::Path;

use kube::Client;
use tokio::sync::watch::{Receiver, Sender};

pub use self::claim::volume_of_claim;
use self::client::new_client;
use self::events::EventQueue;
pub use self::events::Reporter;
use self::objects::KubeObjects;
pub use self::raw::api_version;
pub use self::token::token_expiry;
#[cfg(test)]
pub(crate) use self::{api::ANSWER_TIMEOUT, client::SILENCE_LIMIT, workloads::parse::summary_of};
use super::agents::Agents;
use super::{Error, Objects, Store, check_name};
use crate::model::event::{self, Event};
use crate::model::object::Object;
use crate::model::pool::Pool;
use crate::model::snapshot::Snapshot;
use crate::model::storage_node::StorageNode;
use crate::model::volume::Volume;
use crate::model::volume_import::VolumeImport;

/// The version of the custom resources; their group is the driver's name.
const VERSION: &str = "v1alpha1";

/// The names of a kind in the API.
trait Resource: Object {
    const API_KIND: &'static str;
    /// The kind for Events about such an object.
    const EVENT_KIND: event::Kind;
}

impl Resource for Volume {
    const API_KIND: &'static str = "Volume";
    const EVENT_KIND: event::Kind = event::Kind::Volume;
}

impl Resource for Snapshot {
    const API_KIND: &'static str = "Snapshot";
    const EVENT_KIND: event::Kind = event::Kind::Snapshot;
}

impl Resource for StorageNode {
    const API_KIND: &'static str = "StorageNode";
    const EVENT_KIND: event::Kind = event::Kind::StorageNode;
}

impl Resource for Pool {
    const API_KIND: &'static str = "Pool";
    const EVENT_KIND: event::Kind = event::Kind::Pool;
}

impl Resource for VolumeImport {
    const API_KIND: &'static str = "VolumeImport";
    const EVENT_KIND: event::Kind = event::Kind::VolumeImport;
}

/// A store in one namespace of a cluster.
pub struct KubeStore {
    volumes: KubeObjects<Volume>,
    snapshots: KubeObjects<Snapshot>,
    storage_nodes: KubeObjects<StorageNode>,
    pools: KubeObjects<Pool>,
    imports: KubeObjects<VolumeImport>,
    client: Client,
    namespace: String,
    /// Publishes Events; `None` if they are disabled.
    events: Option<EventQueue>,
    /// The state of the agents, which [`super::Cluster::follow_leases`] keeps up to date.
    agents: Sender<Agents>,
}

impl KubeStore {
    /// Opens the store in `namespace` of the cluster in the given kubeconfig file. Without a file, it uses the cluster
    /// that kubectl would use (`KUBECONFIG`, `~/.kube/config`) or the one in which this pod runs. Does not contact the
    /// API server.
    pub async fn open(namespace: &str, kubeconfig: Option<&Path>) -> Result<Self, Error> {
        check_name(namespace)?;
        let client = new_client(kubeconfig).await?;
        Ok(Self {
            volumes: KubeObjects::new(&client, namespace),
            snapshots: KubeObjects::new(&client, namespace),
            storage_nodes: KubeObjects::new(&client, namespace),
            pools: KubeObjects::new(&client, namespace),
            imports: KubeObjects::new(&client, namespace),
            client,
            namespace: namespace.to_owned(),
            events: None,
            agents: Sender::default(),
        })
    }

    /// Enables Events, which are published in the name of `reporter`.
    pub fn with_events(mut self, reporter: Reporter) -> Self {
        let (client, namespace) = (self.client.clone(), self.namespace.clone());
        let events = EventQueue::start(client, namespace, reporter);
        self.volumes.endpoint.report_with(&events);
        self.snapshots.endpoint.report_with(&events);
        self.storage_nodes.endpoint.report_with(&events);
        self.pools.endpoint.report_with(&events);
        self.imports.endpoint.report_with(&events);
        self.events = Some(events);
        self
    }
}

impl Store for KubeStore {
    fn cli_option(&self) -> String {
        format!("--namespace {}", self.namespace)
    }

    fn volumes(&self) -> &impl Objects<Volume> {
        &self.volumes
    }

    fn snapshots(&self) -> &impl Objects<Snapshot> {
        &self.snapshots
    }

    fn storage_nodes(&self) -> &impl Objects<StorageNode> {
        &self.storage_nodes
    }

    fn pools(&self) -> &impl Objects<Pool> {
        &self.pools
    }

    fn imports(&self) -> &impl Objects<VolumeImport> {
        &self.imports
    }

    /// The uid of the namespace.
    async fn identity(&self) -> Result<String, Error> {
        let path = format!("/api/v1/namespaces/{}", self.namespace);
        let namespace = api::read(&self.client, &path).await?;
        Ok(api::metadata_of(&namespace, "uid").to_owned())
    }

    fn agents(&self) -> Receiver<Agents> {
        self.agents.subscribe()
    }

    fn publish_event(&self, event: Event) {
        if let Some(events) = &self.events {
            events.push(event);
        }
    }
}
