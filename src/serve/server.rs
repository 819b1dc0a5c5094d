//! The gRPC server: sets up the services of one process, and shuts them down gracefully.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tonic::transport::Server;
use zvolt_proto::csi::controller_server::ControllerServer;
use zvolt_proto::csi::group_controller_server::GroupControllerServer;
use zvolt_proto::csi::identity_server::IdentityServer;
use zvolt_proto::csi::node_server::NodeServer;
use zvolt_proto::csi::snapshot_metadata_server::SnapshotMetadataServer;
use zvolt_proto::trace::trace_server::TraceServer;

use super::recreated_socket::RecreatedSocket;
use super::socket;
use super::trace::TraceService;
use crate::controller::attach_limit::AttachLimit;
use crate::controller::changed_blocks::route::AgentRoute;
use crate::controller::context::{Controller, ControllerConfig, Topology};
use crate::csi::calls::Calls;
use crate::csi::controller::{ControllerService, MetadataService};
use crate::csi::identity::IdentityService;
use crate::csi::node::NodeService;
use crate::node::Node;
use crate::node::calls::NodeCalls;
use crate::node::link::admissions::{self, NodeChannel};
use crate::node::pod_wait::record::PodWaits;
use crate::ops::Journal;
use crate::store::Store;

/// What one process serves. The Trace service is always there, and Identity comes with the Controller or the Node
/// service.
#[derive(Debug)]
pub struct Services<S> {
    /// The Controller and GroupController services.
    pub controller: Option<ControllerBackend<S>>,
    pub node: Option<NodeBackend>,
    /// The timelines of finished operations.
    pub journal: Journal,
    /// The deadline of a call whose client sets none.
    pub deadline: Duration,
    /// How long a stop waits for running calls.
    pub grace: Duration,
}

/// What the Controller services need.
#[derive(Debug)]
pub struct ControllerBackend<S> {
    /// The objects that the agents reconcile.
    pub store: Arc<S>,
    /// The storage host for new volumes until its agent has reported its pools. Only set if this is the only storage
    /// host.
    pub owner: Option<String>,
    /// The CSI node IDs that may use volumes, besides the owner; empty allows every node.
    pub consumers: Vec<String>,
    /// The standalone hosts that can have replicas.
    pub peers: Vec<String>,
    pub topology: Topology,
    /// Whether this process also serves direct attach.
    pub has_direct_attach: bool,
    /// Where the SnapshotMetadata service gets its answers. Without it, that service is off.
    pub changed_blocks: Option<AgentRoute>,
}

/// What the Node service needs.
#[derive(Debug)]
pub struct NodeBackend {
    pub node: Arc<Node>,
    pub node_id: String,
    /// The network domain that the node is in, if any.
    pub network_domain: Option<String>,
    /// The channel to the controller, for direct attach.
    pub channel: Option<NodeChannel>,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Socket(#[from] socket::Error),
    #[error("the gRPC server failed: {0}")]
    Transport(#[from] tonic::transport::Error),
}

/// Serves until `stop` turns true. Then it accepts no new calls and waits for the running ones, at most for the grace
/// period.
pub async fn serve<S: Store>(
    services: Services<S>,
    socket: RecreatedSocket,
    mut stop: watch::Receiver<bool>,
) -> Result<(), Error> {
    let incoming = socket.incoming()?;
    let (running, mut all_ended) = mpsc::channel(1);
    let grace = services.grace;
    // The Controller and the Node service do not share their locks: a node may unstage a volume while the controller
    // publishes it elsewhere.
    let calls = || Calls::new(services.deadline, running.clone());
    let topology = match (&services.controller, &services.node) {
        (Some(side), _) => side.topology,
        (None, Some(side)) => Topology::of(side.network_domain.as_deref()),
        (None, None) => Topology::Flat,
    };
    let metadata = services.controller.as_ref().and_then(|side| {
        Some(SnapshotMetadataServer::new(MetadataService {
            route: side.changed_blocks.clone()?,
            queues: Default::default(),
            store: side.store.clone(),
            stop: stop.clone(),
        }))
    });
    let has_csi = services.controller.is_some() || services.node.is_some();
    let identity = has_csi.then(|| {
        IdentityServer::new(IdentityService {
            has_controller: services.controller.is_some(),
            has_snapshot_metadata: metadata.is_some(),
            topology,
            calls: calls(),
        })
    });
    let attach_limit = services.node.as_ref().map(|side| {
        let max_volumes = side.node.max_volumes();
        Arc::new(AttachLimit::new(&side.node_id, max_volumes))
    });
    let journal = services.journal.clone();
    let (controller, group) = services
        .controller
        .map(|side| {
            let config = ControllerConfig {
                owner: side.owner,
                peers: side.peers,
                consumers: side.consumers.into_iter().collect(),
                topology: side.topology,
                has_direct_attach: side.has_direct_attach,
            };
            if let Some(limit) = &attach_limit {
                tokio::spawn(limit.clone().follow(side.store.clone()));
            }
            let mut controller = Controller::new(side.store, config, attach_limit, journal);
            controller.lists_changed_blocks = side.changed_blocks.is_some();
            let service = Arc::new(ControllerService::new(Arc::new(controller), calls()));
            (
                ControllerServer::from_arc(service.clone()),
                GroupControllerServer::from_arc(service),
            )
        })
        .unzip();
    let own_node = services.node.as_ref().map(|side| side.node.clone());
    let mut admissions = None;
    let node = services.node.map(|side| {
        admissions = side.channel.map(|NodeChannel { folder, admissions }| {
            tokio::spawn(admissions::follow(
                admissions.clone(),
                (side.node.clone(), side.node_id.clone()),
                folder,
                (stop.clone(), running.clone()),
            ));
            admissions
        });
        let (journal, kubelet_dir) = (services.journal.clone(), side.node.kubelet_dir().clone());
        NodeServer::new(NodeService {
            pod_waits: Arc::new(PodWaits::new(journal, kubelet_dir, admissions.clone())),
            backend: NodeCalls {
                node: side.node,
                admissions: admissions.clone(),
            },
            node_id: side.node_id,
            network_domain: side.network_domain,
            calls: calls(),
        })
    });
    let trace = TraceService {
        node: own_node,
        admissions,
        journal: services.journal,
        calls: calls(),
        stop: stop.clone(),
    };
    drop(running);
    let mut stopping = stop.clone();
    let serving = Server::builder()
        .add_service(TraceServer::new(trace))
        .add_optional_service(identity)
        .add_optional_service(node)
        .add_optional_service(controller)
        .add_optional_service(group)
        .add_optional_service(metadata)
        .serve_with_incoming_shutdown(incoming, async move {
            let _ = stopping.wait_for(|stop| *stop).await;
        });
    let grace_is_over = async {
        let _ = stop.wait_for(|stop| *stop).await;
        let _ = timeout(grace, std::future::pending::<()>()).await;
    };
    let drained = async {
        serving.await?;
        // Also wait for the calls whose clients have disconnected, since they are still running.
        let _ = all_ended.recv().await;
        Ok(())
    };
    let outcome = tokio::select! {
        outcome = drained => outcome,
        () = grace_is_over => {
            tracing::warn!(?grace, "some calls have not ended within the grace period: a retry after the next start finishes them");
            Ok(())
        }
    };
    socket.close();
    outcome
}
