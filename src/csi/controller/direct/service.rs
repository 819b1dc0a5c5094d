//! The controller's end of the channel: who a node is, what it is told, and what it has released.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::timeout;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::BoxStream;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};
use zvolt_proto::channel as proto;
use zvolt_proto::channel::admissions_server::{Admissions, AdmissionsServer};

use super::DirectAttach;
use super::bindings::Waits;
use crate::channel::{ADDRESSES_KEY, NODE_ID_KEY};
use crate::csi::notice::Notice;
use crate::model::quote;
use crate::model::volume::DirectAdmission;

/// The longest message of a node, in bytes.
const MESSAGE_MAX: usize = 1 << 10;
/// How many notices may wait for a node that does not read them.
const BACKLOG_MAX: usize = 8192;
/// How many tokens are checked at a time.
const PARALLEL_REVIEWS: usize = 8;
/// How long a new connection waits for its turn, and for the first lists of a controller that has just started.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(10);
/// After this time a node has to connect again, with a token that is still valid.
const CONNECTION_MAX: Duration = Duration::from_secs(3600);

/// A node that is connected. Dropping this ends the call.
pub(super) struct Connection {
    pub(super) number: u64,
    /// The addresses that the node has told.
    pub(super) addresses: Vec<String>,
    notices: mpsc::Sender<proto::Notice>,
    /// The last notice about each volume, and whether the node has answered it with a release.
    told: HashMap<String, (Notice, bool)>,
    /// The newest binding that the node was told with each of them.
    told_bindings: HashMap<String, Instant>,
    _open: oneshot::Sender<()>,
}

impl Connection {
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

    /// Sends a notice, unless the node has it already. Returns false if it cannot be sent: the connection has to end then.
    pub(super) fn tell(&mut self, handle: &str, notice: Option<Notice>, waits: Waits) -> bool {
        let binding = waits.newest_binding();
        // The node answers an ending admission, so that is not sent twice.
        let has_new_pod = binding > self.told_bindings.get(handle).copied()
            && !matches!(notice, Some(Notice::Ending(_)));
        if self.told.get(handle).map(|(told, _)| told) == notice.as_ref() && !has_new_pod {
            return true;
        }
        match binding {
            Some(binding) => self.told_bindings.insert(handle.to_owned(), binding),
            None => self.told_bindings.remove(handle),
        };
        match &notice {
            Some(notice) => self.told.insert(handle.to_owned(), (notice.clone(), false)),
            None => self.told.remove(handle),
        };
        let message = proto::Notice {
            waits: Some(waits.encode()),
            ..Notice::encode(handle, notice)
        };
        self.notices.try_send(message).is_ok()
    }

    /// Takes note of a release, if it is that of an admission of this node which is ending.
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

pub(super) fn server(direct: Arc<DirectAttach>) -> AdmissionsServer<Service> {
    let reviews = Semaphore::new(PARALLEL_REVIEWS);
    AdmissionsServer::new(Service { direct, reviews }).max_decoding_message_size(MESSAGE_MAX)
}

pub(super) struct Service {
    direct: Arc<DirectAttach>,
    reviews: Semaphore,
}

impl Service {
    /// The name of the node that calls.
    async fn authenticate(&self, metadata: &MetadataMap) -> Result<String, Status> {
        let header = metadata.get("authorization");
        let token = header.and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
        let token = token.ok_or_else(|| Status::unauthenticated("the call has no token"))?;
        let _turn = timeout(WELCOME_TIMEOUT, self.reviews.acquire())
            .await
            .map_err(|_| Status::unavailable("too many nodes connect at once"))?;
        let node = (self.direct.store.node_of_token(token).await)
            .map_err(|error| Status::unavailable(format!("the token cannot be checked: {error}")))?
            .map_err(Status::unauthenticated)?;
        let id = metadata.get_bin(NODE_ID_KEY);
        let id = id.and_then(|id| id.to_bytes().ok()).unwrap_or_default();
        if id != node.as_bytes() {
            return Err(Status::permission_denied(format!(
                "the node ID is {}, but the token is one of node {node}: with direct attach, --node-id must be the name of the Node",
                quote(&String::from_utf8_lossy(&id))
            )));
        }
        Ok(node)
    }
}

/// The addresses that a node tells. One that is left out only keeps the node from failing over.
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
impl Admissions for Service {
    async fn follow(
        &self,
        request: Request<Streaming<proto::Released>>,
    ) -> Result<Response<BoxStream<proto::Notice>>, Status> {
        let (metadata, _, releases) = request.into_parts();
        let node = self.authenticate(&metadata).await?;
        let direct = self.direct.clone();
        let mut is_complete = direct.is_complete.subscribe();
        let listed = timeout(WELCOME_TIMEOUT, is_complete.wait_for(|is| *is));
        if listed.await.is_err() {
            return Err(Status::unavailable(
                "the controller has not listed the pods, claims, volumes and nodes yet: see its log",
            ));
        }
        let (notices, outgoing) = mpsc::channel(BACKLOG_MAX);
        let (open, closed) = oneshot::channel();
        let number = direct.connect(&node, addresses_in(&metadata), notices, open);
        tracing::info!(node, "a node has connected");
        tokio::spawn(async move {
            tokio::select! {
                _ = timeout(CONNECTION_MAX, direct.receive(&node, number, releases)) => {}
                _ = closed => {}
            }
            let connections = &mut direct.lock().connections;
            if connections.get(&node).is_some_and(|c| c.number == number) {
                connections.remove(&node);
            }
            tracing::info!(node, "the connection of a node has ended");
        });
        Ok(Response::new(Box::pin(
            ReceiverStream::new(outgoing).map(Ok),
        )))
    }
}

impl DirectAttach {
    /// Adds a connection, in the place of an earlier one of the node. Returns its number.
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
            told: HashMap::new(),
            told_bindings: HashMap::new(),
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
            let connection = state.connections.get_mut(node);
            if connection.is_some_and(|c| c.number == number && c.release(&released)) {
                self.wake(&mut state, released.volume);
            }
        }
    }
}
