//! A node's connection to the agent of one storage host.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Status};
use zvolt_kernel::authentication::Support;
use zvolt_proto::access as proto;
use zvolt_proto::access::keys_client::KeysClient;
use zvolt_proto::access::{host_message, node_message};

use super::volume_io::{self, Instructions};
use super::{Host, Role, moves};
use crate::channel::messages::{addresses_in, decode_login, texts_of};
use crate::channel::ticket::TICKET_KEY;
use crate::channel::{self, NODE_ID_KEY};
use crate::model::authentication::KeyMaterial;
use crate::node::link::LinkedNode;
use crate::node::link::to_controller::{Attempts, WELCOME_TIMEOUT};
use crate::node::{AgentRequest, KeyRequest, PoolLogin};
use crate::ops::backoff::Backoff;

/// The maximum size of a message from an agent, in bytes.
const MESSAGE_MAX: usize = 16 << 10;
/// For how many pools a host may send logins.
const POOLS_MAX: usize = 256;
/// How many tasks a host may keep busy. Each can take a thread.
const TASKS_MAX: usize = POOLS_MAX + 64;
/// How long a switch lets the requests from before [`LinkedNode::prepare_switch`] run. No event says when they have ended.
const LARGE_REQUESTS_END: Duration = Duration::from_secs(3);
/// The shortest and the longest pause before a failed switch is tried again. The pause doubles each time.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// Stays connected to a host, for ever.
pub(super) async fn follow(
    node: Arc<dyn LinkedNode>,
    mut listed: watch::Receiver<Host>,
    role: Role,
    mut address_changes: watch::Receiver<()>,
) {
    let mut last_problem = String::new();
    let mut attempts = Attempts::default();
    loop {
        let (began, name) = (Instant::now(), listed.borrow().name.clone());
        let ended = follow_once(
            &node,
            &mut listed,
            role,
            (&mut address_changes, &mut last_problem),
        )
        .await;
        let Err(error) = ended else { continue };
        let problem = format!("{error:#}");
        if problem != last_problem {
            tracing::warn!(
                host = name,
                problem,
                "no connection to the agent; mounted volumes do not need one"
            );
            node.logins().set_disconnected(&name, problem.clone());
            last_problem = problem;
        }
        tokio::select! {
            () = attempts.pause_after(began) => {}
            Ok(()) = listed.changed() => {}
        }
    }
}

/// Returns `Ok` when the node has got another ticket for the host.
async fn follow_once(
    node: &Arc<dyn LinkedNode>,
    listed: &mut watch::Receiver<Host>,
    role: Role,
    (address_changes, last_problem): (&mut watch::Receiver<()>, &mut String),
) -> Result<()> {
    let host = listed.borrow_and_update().clone();
    let (outgoing, sent) = mpsc::channel(16);
    let (connection, hello) = tokio::join!(connect(&**node, &host), hello_of(node, role));
    let (connection, mut hello) = (connection?, hello?);
    let mut session = Session {
        node: node.clone(),
        client: KeysClient::new(connection).max_decoding_message_size(MESSAGE_MAX),
        instructions: Instructions::new(node, &host.name, host.pools.clone()),
        host,
        role,
        outgoing,
        logins: BTreeMap::new(),
        tasks: JoinSet::new(),
    };
    session.send(hello.clone()).await?;
    let request = session.request(ReceiverStream::new(sent));
    let failed = |status: Status| anyhow!("{}", status.message());
    let welcome = timeout(WELCOME_TIMEOUT, session.client.follow(request)).await;
    if matches!(&welcome, Ok(Err(status)) if status.code() == Code::Unauthenticated) {
        node.logins().set_removed(&session.host.name);
    }
    let mut messages = welcome
        .context("it does not answer")?
        .map_err(failed)?
        .into_inner();
    tracing::info!(host = session.host.name, "connected to the agent");
    last_problem.clear();
    let mut requests = node.logins().set_connected(&session.host.name);
    loop {
        tokio::select! {
            message = messages.message() => {
                let message = message.map_err(failed)?.context("the agent has ended the connection")?;
                session.handle(message).await?;
            }
            Some(request) = requests.recv() => match request {
                AgentRequest::Keys(asked) => session.fetch_keys(asked),
                AgentRequest::ControllerIds(subsystem) => {
                    let asked = proto::ShiftControllerIds { subsystem };
                    session.send(Some(node_message::Body::ShiftControllerIds(asked))).await?;
                }
            },
            Some(_) = session.tasks.join_next() => {}
            Ok(()) = address_changes.changed() => {
                let now = hello_of(node, role).await?;
                if now != std::mem::replace(&mut hello, now.clone()) {
                    session.send(now).await?;
                }
            }
            Ok(()) = listed.changed() => {
                let host = listed.borrow_and_update().clone();
                if host.ticket != session.host.ticket {
                    return Ok(());
                }
                session.instructions.set_pools(host.pools.clone());
                session.host = host;
                session.use_logins();
            }
        }
    }
}

/// Connects to the first address at which the host answers.
async fn connect(node: &dyn LinkedNode, host: &Host) -> Result<channel::Connection> {
    let mut problems = Vec::new();
    for address in &host.addresses {
        match channel::connect_from(node.source(), *address, &host.key).await {
            Ok(connection) => return Ok(connection),
            Err(error) => problems.push(format!("connect to {address}: {error}")),
        }
    }
    bail!("{}", problems.join("; "))
}

/// What this node says about itself. A command says nothing.
async fn hello_of(node: &Arc<dyn LinkedNode>, role: Role) -> Result<Option<node_message::Body>> {
    if role == Role::Command {
        return Ok(None);
    }
    let examined = node.clone();
    let examine = move || anyhow::Ok((examined.support()?, examined.own_addresses()?));
    let (Support { has_chap, has_tls }, addresses) = spawn_blocking(examine).await??;
    let addresses = texts_of(&addresses);
    Ok(Some(node_message::Body::Hello(proto::Hello {
        has_chap,
        has_tls,
        addresses,
        confirms_paths: true,
        skips_flushes: node.may_skip_flushes(),
        confirms_flushes: true,
    })))
}

struct Session {
    node: Arc<dyn LinkedNode>,
    host: Host,
    role: Role,
    client: KeysClient<channel::Connection>,
    outgoing: mpsc::Sender<proto::NodeMessage>,
    /// The newest login for each pool. While the node uses it, also the task that switches to it.
    logins: BTreeMap<u64, (PoolLogin, Option<AbortHandle>)>,
    instructions: Instructions,
    /// These end with the session.
    tasks: JoinSet<()>,
}

impl Session {
    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let mut ticket = MetadataValue::from_bytes(&self.host.ticket.value);
        ticket.set_sensitive(true);
        let metadata = request.metadata_mut();
        metadata.insert_bin(TICKET_KEY, ticket);
        metadata.insert_bin(
            NODE_ID_KEY,
            MetadataValue::from_bytes(self.node.id().as_bytes()),
        );
        request
    }

    async fn send(&self, body: Option<node_message::Body>) -> Result<()> {
        let sent = self.outgoing.send(proto::NodeMessage { body }).await;
        sent.ok().context("the agent has ended the connection")
    }

    async fn handle(&mut self, message: proto::HostMessage) -> Result<()> {
        let host = self.host.name.clone();
        match message.body {
            Some(host_message::Body::Login(sent)) => {
                let (login, tls_ports) =
                    decode_login(&sent).context("it has sent an invalid key")?;
                let login = PoolLogin {
                    host,
                    login,
                    is_only: sent.is_only,
                    tls_ports,
                };
                if let Some((_, Some(switch))) = self.logins.insert(sent.pool, (login, None)) {
                    switch.abort();
                }
                ensure!(
                    self.logins.len() <= POOLS_MAX,
                    "it has sent keys for too many pools"
                );
                self.use_logins();
            }
            Some(host_message::Body::Offer(offer)) => {
                self.node
                    .logins()
                    .set_offer(&host, offer.subsystem, addresses_in(&offer.portals));
            }
            Some(host_message::Body::ListSockets(proto::ListSockets { request, portals })) => {
                let node = self.node.clone();
                let found =
                    spawn_blocking(move || node.own_sockets(&addresses_in(&portals))).await?;
                let found = found.inspect_err(|error| tracing::warn!(%error, host, "the connections cannot be listed, so the host resets them once: run modprobe tcp_diag"));
                let addresses = texts_of(&found.unwrap_or_default());
                self.send(Some(node_message::Body::Sockets(proto::Sockets {
                    request,
                    addresses,
                })))
                .await?;
            }
            Some(host_message::Body::ConfirmPath(asked)) => {
                ensure!(
                    self.tasks.len() < TASKS_MAX,
                    "it has asked for too many paths at once"
                );
                self.answer_later(move |node| moves::answer(node, &host, asked));
            }
            Some(host_message::Body::VolumeIo(sent)) => self.instructions.receive(sent),
            Some(host_message::Body::KeepFlushes(asked)) => {
                self.instructions.forbid_skipping(&asked.volume);
                // Without an answer, the agent asks again.
                if self.tasks.len() < TASKS_MAX {
                    self.answer_later(move |node| volume_io::answer(node, &asked));
                }
            }
            None => {}
        }
        Ok(())
    }

    /// Runs `work` on a blocking thread, and sends its answer.
    fn answer_later(
        &mut self,
        work: impl FnOnce(&dyn LinkedNode) -> proto::PathAnswer + Send + 'static,
    ) {
        let (node, outgoing) = (self.node.clone(), self.outgoing.clone());
        self.tasks.spawn(async move {
            if let Ok(answer) = spawn_blocking(move || work(&*node)).await {
                let body = Some(node_message::Body::PathAnswer(answer));
                // If this fails, the agent asks again in the next session.
                drop(outgoing.send(proto::NodeMessage { body }).await);
            }
        });
    }

    /// Begins to use the logins of the pools that belong to this host. A login can arrive before the controller says so.
    fn use_logins(&mut self) {
        for (pool, (login, switch)) in &mut self.logins {
            if self
                .host
                .pools
                .as_ref()
                .is_some_and(|own| !own.contains(pool))
            {
                switch.take().inspect(|switch| switch.abort());
            } else if switch.is_none() {
                self.node.logins().set_login(*pool, login.clone());
                if self.role == Role::Driver {
                    *switch = Some(self.tasks.spawn(switch_and_confirm(
                        self.node.clone(),
                        *pool,
                        self.outgoing.clone(),
                    )));
                }
            }
        }
    }

    fn fetch_keys(&mut self, asked: KeyRequest) {
        let request = self.request(proto::AdmissionKeysRequest {
            subsystem: asked.subsystem,
            authentication: asked.authentication.to_string(),
            guest: asked.guest.map(|guest| guest.pool),
        });
        let mut client = self.client.clone();
        self.tasks.spawn(async move {
            let sent = client
                .get_admission_keys(request)
                .await
                .map_err(|status| status.message().to_owned());
            let keys = sent.and_then(|sent| {
                let keys = sent
                    .into_inner()
                    .keys
                    .and_then(|keys| KeyMaterial::from_bytes(&keys.value));
                keys.ok_or_else(|| "the storage host has sent invalid keys".to_owned())
            });
            // This fails if the call has given up.
            drop(asked.answer.send(keys));
        });
    }
}

/// Switches a pool's connections to its newest login, however long that takes, and then tells the agent.
async fn switch_and_confirm(
    node: Arc<dyn LinkedNode>,
    pool: u64,
    outgoing: mpsc::Sender<proto::NodeMessage>,
) {
    let preparing = node.clone();
    if let Ok(Ok(true)) = spawn_blocking(move || preparing.prepare_switch(pool)).await {
        sleep_until(Instant::now() + LARGE_REQUESTS_END).await;
    }
    let mut backoff = BACKOFF;
    loop {
        let node = node.clone();
        match spawn_blocking(move || node.switch_login(pool)).await {
            Ok(Ok(host_nqn)) => {
                let body = Some(node_message::Body::Switched(proto::Switched {
                    pool,
                    host_nqn,
                }));
                // If this fails, the next session confirms the switch.
                return drop(outgoing.send(proto::NodeMessage { body }).await);
            }
            Ok(Err(error)) => {
                tracing::warn!(%error, pool, "some connections still use the old key; this is tried again")
            }
            Err(_) => {} // The panic has been logged.
        }
        sleep_until(Instant::now() + backoff.next_pause()).await;
    }
}
