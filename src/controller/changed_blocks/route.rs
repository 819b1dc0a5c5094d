//! Takes a query for blocks to an agent, in this process or over the network.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use std::{fmt, io};

use tokio::sync::watch;
use tokio::task::spawn_blocking;

use super::super::channel::publish_key;
use super::super::wait::within;
use crate::channel::ServerKey;
use crate::channel::messages::addresses_in;
use crate::channel::peers::{Handler, LinkSettings, Links, Peer, Transport as _};
use crate::model::changed_blocks::{CALLER, Page, Query, Refusal};
use crate::model::error::Error;
use crate::model::names;
use crate::store::kube::KubeStore;
use crate::store::{Objects, Store};

/// How long the store may take to return one object.
pub const STORE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an agent may take for a page. It waits up to 120 seconds for its turn, can need two scans, and gives up on each after 100.
const PAGE_TIMEOUT: Duration = Duration::from_secs(360);

/// How the controller reaches the agents that list blocks.
#[derive(Clone)]
pub enum AgentRoute {
    /// The agent runs in this process, and fills this in when it starts.
    Local(Arc<OnceLock<Arc<dyn Handler>>>),
    /// Each agent publishes its address in its StorageNode, and accepts this key, which the controllers share.
    Cluster(watch::Receiver<Option<ServerKey>>),
}

impl AgentRoute {
    /// The route in a cluster. It loads and publishes the controllers' key itself, because the channel to the nodes may be off.
    pub fn in_cluster(store: Arc<KubeStore>) -> Self {
        let (sender, key) = watch::channel(None);
        tokio::spawn(async move { publish_key(&*store, sender).await });
        Self::Cluster(key)
    }
}

impl fmt::Debug for AgentRoute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AgentRoute")
    }
}

/// The connection of one CSI call. Its threads end with it, so an idle controller has none.
pub struct Connection {
    route: AgentRoute,
    links: Option<Links>,
}

impl Connection {
    pub fn new(route: AgentRoute) -> Self {
        Self { route, links: None }
    }

    /// Ends its threads. The next query connects again.
    pub fn close(&mut self) {
        self.links = None;
    }

    /// Asks the agent of `host` once. The error is `Unavailable` if that agent is out of reach.
    pub async fn ask<S: Store>(
        &mut self,
        store: &S,
        host: &str,
        query: &Query,
    ) -> Result<Result<Page, Refusal>, Error> {
        let failed =
            |error: String| Error::internal(format!("ask the agent of {host} for blocks: {error}"));
        let request = serde_json::to_vec(query).map_err(|error| failed(error.to_string()))?;
        let answer = match self.route.clone() {
            AgentRoute::Local(agent) => {
                let agent = agent.get().cloned();
                let agent =
                    agent.ok_or_else(|| Error::unavailable("the agent is still starting"))?;
                let answer = spawn_blocking(move || agent.answer(CALLER, &request, None)).await;
                answer.map_err(|error| failed(error.to_string()))?
            }
            AgentRoute::Cluster(key) => {
                let key = key.borrow().clone();
                let key = key.ok_or_else(|| Error::unavailable("the controller has not read its key from the Secret zvolt-channel: see its log"))?;
                let peer = find_agent(store, host).await?;
                let answer = self.call(key, &peer, request).await;
                answer.map_err(|error| out_of_reach(host, &error))?
            }
        };
        serde_json::from_slice(&answer).map_err(|error| failed(error.to_string()))
    }

    async fn call(&mut self, key: ServerKey, peer: &Peer, request: Vec<u8>) -> io::Result<Vec<u8>> {
        let links = match self.links.take() {
            Some(links) => links,
            None => {
                let settings = LinkSettings {
                    name: CALLER.to_owned(),
                    key,
                    addresses: Vec::new(),
                    bandwidth: None,
                    has_tls: true,
                };
                spawn_blocking(move || Links::start(settings)).await??
            }
        };
        let mut call = links.call(peer, request, None);
        let answer = spawn_blocking(move || call.wait(PAGE_TIMEOUT)).await?;
        let answer = answer.ok_or(io::ErrorKind::TimedOut)??;
        // After a failure the links are made anew, because the key may have changed.
        self.links = Some(links);
        Ok(answer)
    }
}

async fn find_agent<S: Store>(store: &S, host: &str) -> Result<Peer, Error> {
    let (deadline, name) = (Instant::now() + STORE_TIMEOUT, names::handle_of(host));
    let object = within(deadline, store.storage_nodes().get(&name)).await?;
    let peer = object.and_then(|object| {
        let endpoint = object.status.changed_blocks?;
        Some(Peer {
            name: host.to_owned(),
            key: endpoint.key.parse().ok()?,
            addresses: addresses_in(&endpoint.addresses),
        })
    });
    let advice = "start its agent with --changed-blocks, or see in its log why it does not listen";
    peer.ok_or_else(|| {
        Error::failed_precondition(format!(
            "storage host {host} does not list blocks: {advice}"
        ))
    })
}

fn out_of_reach(host: &str, error: &io::Error) -> Error {
    Error::unavailable(match error.kind() {
        io::ErrorKind::PermissionDenied => format!(
            "the agent of {host} does not accept the controller's key: check that it can read the ConfigMap zvolt-channel"
        ),
        _ => format!(
            "the agent of {host} does not answer ({error}): check that it runs, and that the controller can reach its --changed-blocks-port"
        ),
    })
}
