//! Copies volumes to other pools, for replicas, moves and failovers (rule 16).
//!
//! The agent that owns a volume drives all work on its copies, and the agents that hold them only answer its requests. A transfer can take
//! hours, so none of this runs in a reconcile.
//!
//! | modules | job |
//! | --- | --- |
//! | `dispatch`, `schedule` | start the owner's jobs when they are due |
//! | `owner` | the jobs: rounds of increments, moves, arrivals, and the removal of copies |
//! | `holder` | what an agent does with a copy in one of its pools |
//! | `peers`, `protocol` | how agents find each other, and what they say |
//! | `failovers` | checks a failover before it begins, and reports what a restored store has forgotten |
//! | `former_host` | ends the I/O of a failed-over volume's nodes, without its pool |
//! | `key_search` | asks other agents for the users of a key |
//! | `leftovers` | removes what the records of deletions name |
//! | `plan` | what to send, and what to keep; pure |

mod dispatch;
mod failovers;
mod former_host;
mod holder;
mod key_search;
mod leftovers;
mod owner;
mod peers;
mod plan;
pub(super) mod protocol;
mod schedule;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use tokio::sync::{Notify, watch};
use tokio::task::{JoinSet, spawn_blocking};

use self::former_host::Leaving;
use self::holder::{Bookings, RecentChecks, RequestOrder};
use self::owner::{Attempts, Holds};
use self::peers::Peers;
use super::host::copies::{CopyHost, ZfsCalls};
use super::host::copy_record::{COPY, CopyRecord};
use super::host::failure::Failure;
use super::host::locks::{PoolLock, PoolLocks};
use super::host::properties::property_name;
use super::host::real::zfs_errors::zfs_failure;
use super::reconcile::error::Error;
use super::reconcile::steps::VolumeAct;
use super::reconcile::{DEADLINE, Effects, Reconciler};
use crate::channel::messages::texts_of;
use crate::channel::peers::{LinkSettings, Peer};
use crate::model::failover_check::Forgotten;
use crate::model::pool::Pool;
use crate::model::storage_node::CopyEndpoint;
use crate::model::volume::copies::Place;
use crate::model::volume::{Volume, reason};
use crate::ops::clock;
use crate::store::{self, Objects, Store};

/// How an agent talks to other agents.
#[derive(Debug, Clone)]
pub struct CopySettings {
    /// Its own name, key and addresses.
    pub links: LinkSettings,
    /// The standalone hosts that it trusts. Each has a store of its own.
    pub peers: Vec<Peer>,
    /// Whether a volume is served after a boot only once the peer with its replica has answered.
    pub awaits_peers: bool,
}

impl CopySettings {
    pub(super) fn endpoint(&self) -> CopyEndpoint {
        CopyEndpoint {
            key: self.links.key.public().to_string(),
            addresses: texts_of(&self.links.addresses),
        }
    }
}

/// What the jobs and the answers to other agents share.
struct Copies<S, H> {
    reconciler: Arc<Reconciler<S, H>>,
    peers: Peers,
    /// Whether the agent has restored its exports. Until then, other agents may only look at copies.
    is_started: AtomicBool,
    /// The volumes that have or need copies and concern this host, as the watch has last shown them.
    volumes: Mutex<HashMap<String, Arc<Volume>>>,
    /// A copy is locked while it or its record changes. Take this lock before that of the volume.
    locks: PoolLocks,
    order: RequestOrder,
    recent_checks: RecentChecks,
    /// The volumes that have come here although a restored store says otherwise, by handle.
    forgotten: Mutex<BTreeMap<String, Forgotten>>,
    /// Notified when those have changed.
    has_news: Notify,
    /// Whether this host has taken part in a copy. From then on it watches the volumes of all hosts.
    takes_part: watch::Sender<bool>,
    bookings: Bookings,
    attempts: Attempts,
    holds: Holds,
    leaving: Leaving,
    /// The snapshots that are kept only until they are sent.
    unsent: Mutex<BTreeSet<String>>,
    /// The datasets whose intent logs this agent has had replayed.
    replayed: Mutex<BTreeSet<String>>,
    /// When the last sync of each pool began, and that moment by the wall clock.
    syncs: Mutex<HashMap<String, (Instant, i64)>>,
    /// Whether a pool may have notes about the copies of deleted volumes.
    has_notes: watch::Sender<bool>,
}

/// Starts the jobs, which end when the result is dropped.
pub(super) type Start = Box<dyn FnOnce() -> JoinSet<()> + Send>;

/// The result of [`prepare`].
pub(super) type Preparation = Pin<Box<dyn Future<Output = Result<Start, Error>> + Send>>;

/// Does what must come before any export is restored. Without settings no copy can be made, but volumes that have some can be deleted.
pub(super) fn prepare<S: Store, H: CopyHost>(
    reconciler: Arc<Reconciler<S, H>>,
    settings: Option<CopySettings>,
) -> Preparation {
    Box::pin(async move {
        let copies = Arc::new(Copies {
            reconciler,
            peers: Peers::new(settings)?,
            is_started: AtomicBool::new(false),
            volumes: Mutex::default(),
            locks: PoolLocks::default(),
            order: RequestOrder::default(),
            recent_checks: RecentChecks::default(),
            forgotten: Mutex::default(),
            has_news: Notify::new(),
            takes_part: watch::Sender::new(false),
            bookings: Bookings::default(),
            attempts: Attempts::default(),
            holds: Holds::default(),
            leaving: Leaving::default(),
            unsent: Mutex::default(),
            replayed: Mutex::default(),
            syncs: Mutex::default(),
            has_notes: watch::Sender::new(true),
        });
        let other_hosts = Arc::downgrade(&copies);
        copies.reconciler.other_hosts.get_or_init(|| other_hosts);
        // The volumes of this host must be served even if another program has the port.
        if let Err(error) = copies.peers.serve(copies.clone()) {
            tracing::error!(%error, "this host receives no copies");
        }
        copies.load_reports().await?;
        if copies.peers.has_foreign() {
            let (this, listed) = (
                copies.clone(),
                copies.reconciler.store.volumes().list().await?,
            );
            spawn_blocking(move || owner::ask_for_failovers(&this, &listed.objects)).await?;
        }
        let start: Start = Box::new(move || {
            copies.is_started.store(true, Ordering::Release);
            let mut tasks = JoinSet::from_iter([dispatch::run(copies.clone())]);
            tasks.spawn(failovers::run(copies));
            tasks
        });
        Ok(start)
    })
}

impl<S: Store, H: CopyHost> Copies<S, H> {
    fn host(&self) -> &H {
        &self.reconciler.host
    }

    fn zfs(&self) -> &impl ZfsCalls {
        self.host().zfs()
    }

    /// The pools that were last seen in this place. One that has gone to another host is not among them.
    fn pools_last_at(&self, place: &Place) -> Result<Vec<Pool>, Failure> {
        let mut pools = self.stored(self.store().pools().list())?.objects;
        pools.retain(|pool| pool.last_host() == place.node && pool.status.name == place.pool());
        Ok(pools)
    }

    fn node(&self) -> &str {
        &self.reconciler.site.node
    }

    fn store(&self) -> &S {
        &self.reconciler.store
    }

    /// Waits for a request to the store.
    fn stored<T>(
        &self,
        request: impl Future<Output = Result<T, store::Error>>,
    ) -> Result<T, Failure> {
        self.reconciler
            .runtime
            .block_on(request)
            .map_err(store_failure)
    }

    fn act(&self, act: impl Into<VolumeAct>) -> Result<(), Failure> {
        self.reconciler
            .act(&act.into(), deadline(), &mut Effects::default())
    }

    fn lock_copy(&self, handle: &str, place: &Place) -> Result<PoolLock, Failure> {
        self.lock_copy_until(handle, place, deadline())
    }

    fn lock_copy_until(
        &self,
        handle: &str,
        place: &Place,
        deadline: Instant,
    ) -> Result<PoolLock, Failure> {
        let lock = self.locks.lock(&lock_name(handle, place), deadline);
        lock.map_err(|_| {
            busy(format!(
                "earlier work on the copy in {place} has not ended yet"
            ))
        })
    }

    fn try_lock_copy(&self, handle: &str, place: &Place) -> Option<PoolLock> {
        self.locks
            .lock(&lock_name(handle, place), clock::now())
            .ok()
    }

    fn write_record(&self, dataset: &str, record: &CopyRecord) -> Result<(), Failure> {
        self.zfs()
            .set_property(dataset, &property_name(COPY), &record.to_text())
            .map_err(zfs_failure)
    }
}

fn lock_name(handle: &str, place: &Place) -> String {
    format!("{} {handle}", place.base)
}

/// The deadline of a step that begins now.
fn deadline() -> Instant {
    clock::now() + DEADLINE
}

fn busy(message: impl Into<String>) -> Failure {
    Failure::transient(reason::BUSY, message)
}

fn store_failure(error: store::Error) -> Failure {
    Failure::kernel(format!("the store: {error}"))
}

/// Whether a transfer cannot end until space is freed, or a foreign snapshot is out of its way.
fn is_blocked(failure: &Failure) -> bool {
    [reason::NO_SPACE, reason::COPY_SNAPSHOTTED].contains(&failure.reason)
}
