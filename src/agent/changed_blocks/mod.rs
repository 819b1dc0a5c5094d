//! Tells the controller which blocks of a snapshot are allocated, or have changed since an earlier one.
//!
//! ZFS has no call for that, but the headers of a send stream say it. Each page of the answer comes from a send of its own, which is
//! resumed at the page's offset. So a snapshot is never kept busy for a slow client, and a restart loses nothing.
//!
//! | modules | job |
//! | --- | --- |
//! | `queue` | lets the queries for one pool take turns |
//! | `query` | finds the snapshots of a query, and answers it |
//! | `scan` | runs one send, and reads its headers |
//! | `plan` | turns the headers into extents and known holes; pure |

pub(super) mod plan;
mod query;
mod queue;
mod scan;

use std::collections::BTreeMap;
use std::fmt;
use std::os::fd::OwnedFd;
use std::sync::{Arc, OnceLock};

use tokio::sync::watch;

use self::queue::Queue;
use super::host::changed_blocks::ScanHost;
use super::reconcile::Reconciler;
use crate::channel::PublicKey;
use crate::channel::messages::texts_of;
use crate::channel::peers::{Handler, LinkSettings, Links, Transport as _};
use crate::model::changed_blocks::{CALLER, Query};
use crate::model::storage_node::CopyEndpoint;
use crate::store::Store;

type Issuer = watch::Receiver<Option<BTreeMap<String, String>>>;

/// How the controller's queries reach an agent.
#[derive(Clone)]
pub enum ChangedBlocks {
    /// The controller is in the same process. The agent puts its handler here before it is ready.
    Local(Arc<OnceLock<Arc<dyn Handler>>>),
    /// The controllers call over the network.
    Remote {
        /// The agent's name, key and addresses.
        links: LinkSettings,
        /// Its only value is the public key of the controllers.
        issuer: Issuer,
    },
}

impl fmt::Debug for ChangedBlocks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ChangedBlocks")
            .field(&self.endpoint())
            .finish()
    }
}

impl ChangedBlocks {
    pub(super) fn endpoint(&self) -> Option<CopyEndpoint> {
        match self {
            Self::Local(_) => None,
            Self::Remote { links, .. } => Some(CopyEndpoint {
                key: links.key.public().to_string(),
                addresses: texts_of(&links.addresses),
            }),
        }
    }
}

/// The type of [`serve`], which only a [`ScanHost`] has.
pub(super) type Serve<S, H> =
    fn(Arc<Reconciler<S, H>>, ChangedBlocks, watch::Receiver<bool>) -> Option<Links>;

/// Begins to answer queries. Scans end when `stop` becomes true, and the port is closed when the result is dropped.
pub(super) fn serve<S: Store, H: ScanHost>(
    reconciler: Arc<Reconciler<S, H>>,
    settings: ChangedBlocks,
    stop: watch::Receiver<bool>,
) -> Option<Links> {
    let handler = |issuer: Option<Issuer>| -> Arc<dyn Handler> {
        Arc::new(Service {
            reconciler,
            queue: Queue::default(),
            issuer,
            stop,
        })
    };
    match settings {
        ChangedBlocks::Local(slot) => {
            slot.get_or_init(|| handler(None));
            None
        }
        ChangedBlocks::Remote { links, issuer } => {
            let served = Links::start(links)
                .and_then(|links| links.serve(handler(Some(issuer))).map(|()| links));
            // The volumes of this host must be served even if another program has the port.
            if let Err(error) = &served {
                tracing::error!(%error, "this host lists no changed blocks: check --changed-blocks-address and --changed-blocks-port");
            }
            served.ok()
        }
    }
}

struct Service<S, H> {
    reconciler: Arc<Reconciler<S, H>>,
    queue: Queue,
    issuer: Option<Issuer>,
    stop: watch::Receiver<bool>,
}

impl<S: Store, H: ScanHost> Handler for Service<S, H> {
    fn key_of(&self, peer: &str) -> Option<PublicKey> {
        let keys = self.issuer.as_ref().filter(|_| peer == CALLER)?.borrow();
        keys.as_ref()?.values().next()?.parse().ok()
    }

    fn answer(&self, _: &str, request: &[u8], _: Option<OwnedFd>) -> Vec<u8> {
        let answer = Query::parse(request).and_then(|query| self.page(&query));
        serde_json::to_vec(&answer).unwrap_or_default()
    }
}
