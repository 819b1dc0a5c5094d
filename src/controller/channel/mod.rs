//! The controller's end of the channel to the nodes. Tickets and direct attach share its listener, its key and its check of tokens.

mod relocations;
pub(super) mod tickets;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::channel::{NODE_ID_KEY, SPARE_TOKEN_KEY, ServerKey};
use crate::model::{names, quote};
use crate::store::agents::Agents;
use crate::store::{Cluster, TokenNode};

/// The maximum size of a message from a node, in bytes.
pub(super) const MESSAGE_MAX: usize = 1 << 10;
/// How many tokens are checked at a time.
const PARALLEL_REVIEWS: usize = 8;
/// How long a new connection waits for its token review to start, and for a freshly started controller to complete its view.
pub(super) const WELCOME_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the channel's key and address are synced with the Secret, the Service and the ConfigMap.
const PUBLISH_PERIOD: Duration = Duration::from_secs(60);
/// The pause before a failed sync is retried.
const PUBLISH_AGAIN: Duration = Duration::from_secs(2);
/// If the agents' Leases stay unreadable for this long, the controller considers itself cut off from the API server.
const CUT_OFF: Duration = Duration::from_secs(25);

/// After this time a node has to connect again, with a token that is still valid. It is between 43 and 60 minutes, so that the nodes that
/// connected together after a restart do not all come back together.
pub(super) fn connection_limit(node: &str) -> Duration {
    Duration::from_secs(3600 - 4 * u64::from(names::tag(node)[0]))
}

/// Periodically loads the controllers' shared key into `key`, and publishes its public key in the ConfigMap.
pub(super) async fn publish_key(store: &impl Cluster, key: watch::Sender<Option<ServerKey>>) {
    let mut has_warned = false;
    loop {
        let pause = match publish_key_once(store, &key).await {
            Ok(()) => {
                has_warned = false;
                PUBLISH_PERIOD
            }
            Err(error) => {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(
                        error = format!("{error:#}"),
                        "nodes may not find the channel; this is tried again"
                    );
                }
                PUBLISH_AGAIN
            }
        };
        sleep_until(Instant::now() + pause).await;
    }
}

async fn publish_key_once(
    store: &impl Cluster,
    key: &watch::Sender<Option<ServerKey>>,
) -> Result<()> {
    // Offer the current key if there is one, so that an emptied Secret gets back the key that the nodes already know.
    let known = key.borrow().clone();
    let offer = known.map_or_else(ServerKey::generate, Ok)?;
    let stored = ServerKey::parse(&store.channel_key(offer.private()).await?)
        .context("the Secret of the channel has no Ed25519 key: remove its entry `key`")?;
    let public = stored.public().to_string();
    if stored.public() != offer.public() || key.borrow().is_none() {
        key.send_replace(Some(stored));
    }
    Ok(store.publish_channel(&public).await?)
}

/// Returns when this controller has not reached the API server for a while. It should then disconnect its nodes, since another replica
/// may still reach the server. The nodes cannot reconnect to a replica that is cut off, because it cannot verify their tokens.
pub(super) async fn wait_until_cut_off(store: &impl Cluster) {
    let mut agents = store.agents();
    while agents.wait_for(|a| *a == Agents::Unknown).await.is_ok() {
        let is_back = agents.wait_for(|a| *a != Agents::Unknown);
        if timeout(CUT_OFF, is_back).await.is_err() {
            return;
        }
    }
}

/// Checks the tokens of nodes, a few at a time.
pub(super) struct Reviews<S> {
    store: Arc<S>,
    turns: Semaphore,
}

impl<S: Cluster> Reviews<S> {
    pub(super) fn new(store: Arc<S>) -> Self {
        Self {
            store,
            turns: Semaphore::new(PARALLEL_REVIEWS),
        }
    }

    /// Verifies the caller's token, and returns its node.
    pub(super) async fn authenticate(&self, metadata: &MetadataMap) -> Result<TokenNode, Status> {
        let token_at = |key: &str| metadata.get(key)?.to_str().ok()?.strip_prefix("Bearer ");
        let token = token_at("authorization")
            .ok_or_else(|| Status::unauthenticated("the call has no token"))?;
        let _turn = timeout(WELCOME_TIMEOUT, self.turns.acquire())
            .await
            .map_err(|_| Status::unavailable("too many nodes connect at once"))?;
        let mut review = self.store.node_of_token(token).await;
        // The short-lived token comes first, because it is the first to name a Node that was created again.
        if let (Ok(Err(_)), Some(spare)) = (&review, token_at(SPARE_TOKEN_KEY)) {
            review = self.store.node_of_token(spare).await;
        }
        let node = review
            .map_err(|error| Status::unavailable(format!("the token cannot be checked: {error}")))?
            .map_err(Status::unauthenticated)?;
        let id = metadata.get_bin(NODE_ID_KEY);
        let id = id.and_then(|id| id.to_bytes().ok()).unwrap_or_default();
        if id != node.name.as_bytes() {
            return Err(Status::permission_denied(format!(
                "the node ID is {}, but the token is one of node {}: --node-id must be the name of the Node",
                quote(&String::from_utf8_lossy(&id)),
                node.name
            )));
        }
        Ok(node)
    }
}
