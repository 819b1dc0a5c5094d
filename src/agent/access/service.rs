//! The agent's end of the channel. It checks the tickets of nodes, and gives each node its own keys.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::timeout;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::BoxStream;
use tonic::metadata::MetadataMap;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};
use zvolt_proto::access as proto;
use zvolt_proto::access::keys_server::{Keys, KeysServer};
use zvolt_proto::access::{host_message, node_message};

use crate::agent::host::access::Access;
use crate::agent::host::access::moves::PathQuestion;
use crate::agent::host::access::record::Hello;
use crate::agent::host::access::sessions::Notice;
use crate::agent::host::access::volume_io::Flushes;
use crate::agent::host::failure::Failure;
use crate::channel::messages::{addresses_in, encode_export, encode_login, texts_of};
use crate::channel::ticket::{Claim, TICKET_KEY};
use crate::channel::{self, NODE_ID_KEY, PublicKey, ServerKey};
use crate::model::authentication::{Authentication, Guest};
use crate::model::host_access::{AccessLevel, Members};
use crate::model::{names, quote};
use crate::ops::clock;

/// The maximum size of a message from a node, in bytes. It is enough for a list of 65,536 connections.
const MESSAGE_MAX: usize = 4 << 20;
/// How many addresses of a node are kept.
const ADDRESSES_MAX: usize = 64;
/// How many characters of a node's error message are kept.
const PROBLEM_MAX: usize = 1024;
/// How long a node may take to send its first message.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);

/// What an agent needs to hand out keys.
#[derive(Debug)]
pub struct KeyServer {
    /// The key by which nodes recognize the agent.
    pub key: ServerKey,
    /// Where it listens.
    pub addresses: Vec<SocketAddr>,
    /// The nodes that may get keys; `None` while they are not known.
    pub members: watch::Receiver<Option<Members>>,
}

impl KeyServer {
    pub(super) fn start(
        self,
        access: &Arc<Access>,
        tasks: &mut JoinSet<()>,
    ) -> Result<(), Failure> {
        let service = Arc::new(Service {
            access: access.clone(),
            key: self.key.public().clone(),
            members: self.members.clone(),
        });
        let (_, key) = watch::channel(Some(self.key));
        for address in self.addresses {
            let listener = channel::listen(address).map_err(|error| {
                Failure::kernel(format!(
                    "listen on {address}: {error}: choose another port with --access-port"
                ))
            })?;
            let service =
                KeysServer::from_arc(service.clone()).max_decoding_message_size(MESSAGE_MAX);
            let serving = channel::serve(listener, key.clone(), Routes::new(service));
            tasks.spawn(async move {
                if let Err(error) = serving.await {
                    tracing::error!(%error, %address, "nodes get no keys here any more: restart the agent");
                }
            });
        }
        let (access, mut members) = (access.clone(), self.members);
        tasks.spawn(async move {
            members.mark_changed();
            while members.changed().await.is_ok() {
                if let Some(Members { nodes, .. }) = &*members.borrow_and_update() {
                    let by_label = nodes
                        .iter()
                        .map(|(node, id)| (names::node_label(node), id.clone()));
                    access.set_members(by_label.collect());
                }
            }
        });
        Ok(())
    }
}

struct Service {
    access: Arc<Access>,
    key: PublicKey,
    members: watch::Receiver<Option<Members>>,
}

impl Service {
    /// Checks the caller's ticket. Returns the label of its node, and the ID of that member.
    fn authenticate(&self, metadata: &MetadataMap) -> Result<(String, String), Status> {
        let [node, ticket] = [NODE_ID_KEY, TICKET_KEY].map(|key| {
            let value = metadata
                .get_bin(key)
                .and_then(|value| value.to_bytes().ok());
            value.unwrap_or_default()
        });
        let node = &*String::from_utf8_lossy(&node);
        let members = self.members.borrow();
        let members = members.as_ref().ok_or_else(|| {
            Status::unavailable("the agent has not listed the nodes yet: see its log")
        })?;
        let is_proved = |member: &&String| {
            let claim = Claim {
                node,
                member,
                host: &self.key,
            };
            members
                .issuer
                .parse()
                .is_ok_and(|issuer| claim.is_proved_by(&ticket, &issuer))
        };
        match members.nodes.get(node).filter(is_proved) {
            Some(member) => Ok((names::node_label(node), member.clone())),
            None => Err(Status::unauthenticated(format!(
                "the ticket is not one of node {}, or that node was removed",
                quote(node)
            ))),
        }
    }
}

/// `peer` is the address from which the node has connected. With NAT, the node does not know it.
fn decode_hello(hello: &proto::Hello, peer: Option<IpAddr>) -> Hello {
    let reported = hello.addresses.iter().filter_map(|text| text.parse().ok());
    Hello {
        highest: AccessLevel::highest((hello.has_chap, hello.has_tls)),
        addresses: reported.take(ADDRESSES_MAX).chain(peer).collect(),
    }
}

#[tonic::async_trait]
impl Keys for Service {
    async fn follow(
        &self,
        request: Request<Streaming<proto::NodeMessage>>,
    ) -> Result<Response<BoxStream<proto::HostMessage>>, Status> {
        let (node, member) = self.authenticate(request.metadata())?;
        let peer = request.remote_addr().map(|peer| peer.ip().to_canonical());
        let mut incoming = request.into_inner();
        let first = timeout(HELLO_TIMEOUT, incoming.message()).await;
        let first = first.map_err(|_| Status::deadline_exceeded("the node has sent nothing"))??;
        let hello = match first.and_then(|message| message.body) {
            Some(node_message::Body::Hello(hello)) => Some(hello),
            _ => None,
        };
        let confirms_paths = hello.as_ref().is_some_and(|hello| hello.confirms_paths);
        let confirms_flushes = hello.as_ref().is_some_and(|hello| hello.confirms_flushes);
        let flushes = match &hello {
            Some(hello) if hello.skips_flushes => Flushes::MayBeSkipped,
            _ => Flushes::Kept,
        };
        let hello = hello.map(|hello| decode_hello(&hello, peer));
        let access = self.access.clone();
        let session = access.begin_session(node, member, hello, flushes);
        let (number, notices) =
            session.ok_or_else(|| Status::unavailable("the list of nodes is changing"))?;
        let (outgoing, sent) = mpsc::channel(1);
        tokio::spawn(async move {
            relay(
                &access,
                (number, peer),
                (confirms_paths, confirms_flushes),
                notices,
                (incoming, outgoing),
            )
            .await;
            access.end_session(number);
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(sent).map(Ok))))
    }

    async fn get_admission_keys(
        &self,
        request: Request<proto::AdmissionKeysRequest>,
    ) -> Result<Response<proto::AdmissionKeys>, Status> {
        let (node, _) = self.authenticate(request.metadata())?;
        let (access, asked) = (self.access.clone(), request.into_inner());
        let authentication = Authentication::parse(&asked.authentication);
        let authentication = authentication
            .ok_or_else(|| Status::invalid_argument("expected METHOD/SECRET/FINGERPRINT"))?;
        let keys = spawn_blocking(move || {
            access.keys_of_admitted(
                &node,
                &asked.subsystem,
                &authentication,
                asked.guest.map(|pool| Guest { pool }),
            )
        });
        let keys = (keys.await.map_err(Failure::kernel).flatten())
            .map_err(|failure| Status::unavailable(failure.message))?
            .ok_or_else(|| {
                Status::permission_denied("the node is not admitted to this subsystem")
            })?;
        let keys = Some(proto::Secret {
            value: keys.to_bytes(),
        });
        Ok(Response::new(proto::AdmissionKeys { keys }))
    }
}

type Asker = std::sync::mpsc::Sender<Result<bool, String>>;

/// The questions to which a node still owes a PathAnswer.
#[derive(Default)]
struct OpenQuestions {
    last: u64,
    /// For the number of each question, its deadline and who waits for the answer.
    askers: BTreeMap<u64, (Instant, Asker)>,
}

impl OpenQuestions {
    /// Returns the number of the new question.
    fn add(&mut self, deadline: Instant, asker: Asker) -> u64 {
        self.askers.retain(|_, (until, _)| *until > clock::now());
        self.last += 1;
        self.askers.insert(self.last, (deadline, asker));
        self.last
    }
}

/// Passes messages between a session and its node, until one of them ends.
async fn relay(
    access: &Arc<Access>,
    (number, peer): (u64, Option<IpAddr>),
    (confirms_paths, confirms_flushes): (bool, bool),
    mut notices: mpsc::Receiver<Notice>,
    (mut incoming, outgoing): (
        Streaming<proto::NodeMessage>,
        mpsc::Sender<proto::HostMessage>,
    ),
) -> Option<()> {
    let (mut request, mut waiting) = (0, None);
    let mut questions = OpenQuestions::default();
    loop {
        tokio::select! {
            notice = notices.recv() => {
                let body = match notice? {
                    Notice::Login { pool, login, is_only } => {
                        host_message::Body::Login(proto::Login { is_only, ..encode_login(pool, &login, &access.tls_ports()) })
                    }
                    Notice::Offer(subsystem, portals) => host_message::Body::Offer(proto::Offer { subsystem, portals: texts_of(&portals) }),
                    Notice::ConfirmPath(question) if !confirms_paths => {
                        drop(question.answer.send(Err("its driver is too old: upgrade it".into())));
                        continue;
                    }
                    Notice::ConfirmPath(question) => {
                        let request = questions.add(question.deadline, question.answer.clone());
                        host_message::Body::ConfirmPath(encode_question(request, &question))
                    }
                    Notice::VolumeIo(message) => host_message::Body::VolumeIo(*message),
                    Notice::KeepFlushes(question) if !confirms_flushes => {
                        drop(question.answer.send(Err("its driver is too old to answer".into())));
                        continue;
                    }
                    Notice::KeepFlushes(question) => {
                        let request = questions.add(question.deadline, question.answer);
                        host_message::Body::KeepFlushes(proto::KeepFlushes { request, volume: question.volume })
                    }
                    Notice::ListSockets(answer) => {
                        (request, waiting) = (request + 1, Some(answer));
                        host_message::Body::ListSockets(proto::ListSockets { request, portals: texts_of(&access.portals()) })
                    }
                };
                outgoing.send(proto::HostMessage { body: Some(body) }).await.ok()?;
            }
            message = incoming.message() => match message.ok()??.body {
                Some(node_message::Body::Hello(hello)) => access.note_hello(number, decode_hello(&hello, peer)),
                Some(node_message::Body::Switched(to)) => access.note_switched(number, to.pool, &to.host_nqn),
                Some(node_message::Body::Sockets(sockets)) => {
                    if let Some(answer) = waiting.take_if(|_| sockets.request == request) {
                        // This fails if the answer is too late.
                        drop(answer.send(addresses_in(&sockets.addresses)));
                    }
                }
                Some(node_message::Body::PathAnswer(answer)) => {
                    if let Some((_, asker)) = questions.askers.remove(&answer.request) {
                        let problem = answer.problem.map(|text| text.chars().take(PROBLEM_MAX).collect::<String>());
                        drop(asker.send(problem.map_or(Ok(answer.has_path), Err)));
                    }
                }
                Some(node_message::Body::ShiftControllerIds(asked)) => {
                    let access = access.clone();
                    if let Ok(Err(error)) = spawn_blocking(move || access.shift_controller_ids(number, &asked.subsystem)).await {
                        tracing::warn!(%error, "a node may not be able to connect to this host's new address");
                    }
                }
                None => {}
            },
        }
    }
}

fn encode_question(request: u64, question: &PathQuestion) -> proto::ConfirmPath {
    let admission = &question.admission;
    // The node gives up a little earlier than we do, so that we learn why.
    let timeout = question
        .deadline
        .saturating_duration_since(clock::now())
        .mul_f32(0.9);
    proto::ConfirmPath {
        request,
        volume: question.volume.clone(),
        namespace: Some(encode_export(admission)),
        portal: admission.portal.clone().unwrap_or_default(),
        authentication: admission.authentication.clone().map(String::from),
        guest: admission.guest.map(|guest| guest.pool),
        nsid: admission.nsid,
        timeout_millis: u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX),
    }
}
