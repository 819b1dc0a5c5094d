//! Direct attach's service on the channel. It sends notices to the nodes, and receives their releases and their reports about mounts.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::BoxStream;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Request, Response, Status, Streaming};
use zvolt_proto::channel as proto;
use zvolt_proto::channel::admissions_server::{Admissions, AdmissionsServer};

use super::DirectAttach;
use super::bindings::Waits;
use super::healing::Exchange;
use crate::channel::ADDRESSES_KEY;
use crate::channel::notice::{MOUNT_REPORTS_KEY, MountReport, Notice};
use crate::controller::channel::{Reviews, WELCOME_TIMEOUT, connection_limit};
use crate::model::volume::DirectAdmission;
use crate::model::workload::Node;
use crate::ops::clock;
use crate::store::Cluster;

/// How many notices may be queued for a node. If the queue overflows, the connection is closed.
const BACKLOG_MAX: usize = 8192;
/// The maximum size of a message from a node, in bytes. A report names all pods of a mount.
const MESSAGE_MAX: usize = 64 << 10;

/// The connection to one node. Dropping it ends the gRPC call.
pub(super) struct Connection {
    pub(super) number: u64,
    /// The IP addresses that the node sent when it connected.
    pub(super) addresses: Vec<String>,
    notices: mpsc::Sender<proto::Notice>,
    /// The last notice about each volume, and whether the node has answered it with a release.
    told: BTreeMap<String, (Notice, bool)>,
    /// For each volume, the time of the newest pod binding that was sent to the node.
    told_bindings: BTreeMap<String, Instant>,
    /// The mounts that the node has reported, by volume.
    pub(super) mounts: BTreeMap<String, Exchange>,
    /// The number of questions so far. It also serves to number them.
    questions: u64,
    /// Why the node cannot release a volume, by volume, until that is published as an Event.
    pub(super) still_held: BTreeMap<String, String>,
    /// Whether the last notice has said that the Node is not Ready.
    told_not_ready: bool,
    _open: oneshot::Sender<()>,
}

impl Connection {
    /// Whether the node has a current notice about the volume.
    pub(super) fn knows(&self, handle: &str) -> bool {
        self.told.contains_key(handle)
    }

    /// The ID of the ending admission that the node has released.
    pub(super) fn released(&self, handle: &str) -> Option<String> {
        match self.told.get(handle)? {
            (Notice::Ending(id), true) => Some(id.clone()),
            _ => None,
        }
    }

    /// Sends a notice, unless it repeats the last one. Returns false if it cannot be sent, in which case the caller must drop the
    /// connection.
    pub(super) fn tell(
        &mut self,
        handle: &str,
        notice: Option<Notice>,
        waits: Waits,
        node: Option<Node>,
    ) -> bool {
        let binding = waits.newest_binding();
        // Repeat a notice if a new pod was bound. The exception is an `Ending` notice, which the node would answer a second time.
        let has_new_pod = binding > self.told_bindings.get(handle).copied()
            && !matches!(notice, Some(Notice::Ending(_)));
        let is_node_not_ready = node.is_some_and(|node| !node.is_ready);
        let has_new_readiness = is_node_not_ready != self.told_not_ready
            && matches!(notice, Some(Notice::Admitted { .. }));
        let is_known = self.told.get(handle).map(|(told, _)| told) == notice.as_ref();
        if is_known && !has_new_pod && !has_new_readiness {
            return true;
        }
        self.told_not_ready = is_node_not_ready;
        match binding {
            Some(binding) => self.told_bindings.insert(handle.to_owned(), binding),
            None => self.told_bindings.remove(handle),
        };
        match &notice {
            Some(notice) => self.told.insert(handle.to_owned(), (notice.clone(), false)),
            None => self.told.remove(handle),
        };
        if matches!(notice, None | Some(Notice::Waiting(_))) {
            self.mounts.remove(handle);
        }
        self.still_held.remove(handle);
        let message = proto::Notice {
            waits: Some(waits.encode()),
            is_node_not_ready,
            ..Notice::encode(handle, notice)
        };
        self.notices.try_send(message).is_ok()
    }

    /// Asks the node to look again at a mount that it has reported. If the question is lost, the next report leads to another.
    pub(super) fn ask(&mut self, handle: &str) {
        let Some(exchange) = self.mounts.get_mut(handle) else {
            return;
        };
        self.questions += 1;
        exchange.asked = Some((self.questions, clock::now()));
        let _ = self.notices.try_send(proto::Notice {
            question: self.questions,
            ..Notice::encode(handle, None)
        });
    }

    /// Records a message of the node. Returns the volume that has to be reconciled because of it.
    fn hear(&mut self, mut message: proto::Released) -> Option<String> {
        if let Some(proto::StillHeld { volume, reason }) = message.still_held.take() {
            let (Notice::Ending(_), false) = self.told.get(&volume)? else {
                return None;
            };
            self.still_held.insert(volume.clone(), reason);
            return Some(volume);
        }
        let Some(mount) = message.mount.take() else {
            return self.release(&message).then_some(message.volume);
        };
        let (handle, report) =
            MountReport::decode(mount).filter(|(handle, _)| self.knows(handle))?;
        self.mounts.entry(handle.clone()).or_default().report = Some(report);
        Some(handle)
    }

    /// Records a release. Returns false if it is a duplicate, or does not match an admission of this node that is ending.
    fn release(&mut self, released: &proto::Released) -> bool {
        match self.told.get_mut(&released.volume) {
            Some((Notice::Ending(id), answered @ false)) if *id == released.id => {
                *answered = true;
                true
            }
            _ => false,
        }
    }
}

pub(super) fn server<S: Cluster>(
    direct: Arc<DirectAttach<S>>,
    reviews: Arc<Reviews<S>>,
) -> AdmissionsServer<Service<S>> {
    AdmissionsServer::new(Service { direct, reviews }).max_decoding_message_size(MESSAGE_MAX)
}

pub(super) struct Service<S> {
    direct: Arc<DirectAttach<S>>,
    reviews: Arc<Reviews<S>>,
}

/// Parses the IP addresses that a node sends. Invalid ones are skipped, which at worst prevents a failover of that node.
fn addresses_in(metadata: &MetadataMap) -> Vec<String> {
    let text = metadata.get(ADDRESSES_KEY).and_then(|v| v.to_str().ok());
    let each = text
        .unwrap_or_default()
        .split(',')
        .take(DirectAdmission::MOST_ADDRESSES);
    let valid = each.filter_map(|address| address.parse::<IpAddr>().ok());
    valid.map(|address| address.to_string()).collect()
}

#[tonic::async_trait]
impl<S: Cluster> Admissions for Service<S> {
    async fn follow(
        &self,
        request: Request<Streaming<proto::Released>>,
    ) -> Result<Response<BoxStream<proto::Notice>>, Status> {
        let (metadata, _, releases) = request.into_parts();
        let node = self.reviews.authenticate(&metadata).await?.name;
        let direct = self.direct.clone();
        let mut is_complete = direct.is_complete.subscribe();
        let listed = timeout(WELCOME_TIMEOUT, is_complete.wait_for(|is| *is));
        if listed.await.is_err() {
            return Err(Status::unavailable(
                "the controller has not listed the pods, claims, volumes and nodes yet: see its log",
            ));
        }
        let (notices, outgoing) = mpsc::channel(BACKLOG_MAX);
        // `closed` completes when the `Connection` is dropped, for example because the node has connected again.
        let (open, closed) = oneshot::channel();
        let number = direct.connect(&node, addresses_in(&metadata), notices, open);
        tracing::info!(node, "a node has connected");
        tokio::spawn(async move {
            tokio::select! {
                _ = timeout(connection_limit(&node), direct.receive(&node, number, releases)) => {}
                _ = closed => {}
            }
            let connections = &mut direct.lock().connections;
            // Do not remove a newer connection of the same node.
            if connections.get(&node).is_some_and(|c| c.number == number) {
                connections.remove(&node);
            }
            tracing::info!(node, "the connection of a node has ended");
        });
        let notices: BoxStream<_> = Box::pin(ReceiverStream::new(outgoing).map(Ok));
        let mut response = Response::new(notices);
        response
            .metadata_mut()
            .insert(MOUNT_REPORTS_KEY, MetadataValue::from_static("1"));
        Ok(response)
    }
}

impl<S: Cluster> DirectAttach<S> {
    /// Registers a connection, replacing any earlier one from the same node. Returns the connection's number.
    fn connect(
        self: &Arc<Self>,
        node: &str,
        addresses: Vec<String>,
        notices: mpsc::Sender<proto::Notice>,
        open: oneshot::Sender<()>,
    ) -> u64 {
        let mut state = self.lock();
        state.connections_made += 1;
        let number = state.connections_made;
        let connection = Connection {
            number,
            addresses,
            notices,
            told: BTreeMap::new(),
            told_bindings: BTreeMap::new(),
            mounts: BTreeMap::new(),
            questions: 0,
            still_held: BTreeMap::new(),
            told_not_ready: false,
            _open: open,
        };
        state.connections.insert(node.to_owned(), connection);
        for handle in state.view.volumes_of_node(node) {
            self.wake(&mut state, handle);
        }
        number
    }

    async fn receive(
        self: &Arc<Self>,
        node: &str,
        number: u64,
        mut releases: Streaming<proto::Released>,
    ) {
        while let Ok(Some(released)) = releases.message().await {
            let mut state = self.lock();
            let connection = state
                .connections
                .get_mut(node)
                .filter(|c| c.number == number);
            if let Some(handle) = connection.and_then(|c| c.hear(released)) {
                self.wake(&mut state, handle);
            }
        }
    }
}
