//! The agent's background work for `--access`: it hands keys to nodes, keeps the records of its pools current, and ends the connections of
//! revoked keys. `host::access` has the plan, and carries it out.

mod old_connections;
mod service;
mod volume_io;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

pub use self::service::KeyServer;
use crate::agent::host::Host;
use crate::agent::host::access::Access;
use crate::agent::host::failure::Failure;
use crate::agent::reconcile::Reconciler;
use crate::model::storage_node::PoolStatus;
use crate::ops::backoff::Backoff;
use crate::store::Store;

/// The shortest and the longest pause before an unfinished update is tried again. The pause doubles each time.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// Starts the work, which ends when the result is dropped. `pools` are the pools as they were last reported.
pub(crate) fn start<S: Store, H: Host>(
    reconciler: &Arc<Reconciler<S, H>>,
    server: Option<KeyServer>,
    pools: watch::Receiver<Vec<PoolStatus>>,
) -> Result<JoinSet<()>, Failure> {
    let mut tasks = JoinSet::new();
    // The node of a standalone host is told about its limits even if no keys are handed out.
    if let Some(access) = reconciler.access.clone() {
        tasks.spawn(volume_io::keep_telling(reconciler.clone(), access));
    }
    if let Some((access, server)) = reconciler.access.clone().zip(server) {
        server.start(&access, &mut tasks)?;
        let updated = Arc::new(Notify::new());
        tasks.spawn(old_connections::keep_ending(
            access.clone(),
            updated.clone(),
        ));
        tasks.spawn(keep_updating(reconciler.clone(), access, pools, updated));
    }
    Ok(tasks)
}

/// Updates the record of each pool whenever something has changed. Pools do not wait for each other.
async fn keep_updating<S: Store, H: Host>(
    reconciler: Arc<Reconciler<S, H>>,
    access: Arc<Access>,
    mut pools: watch::Receiver<Vec<PoolStatus>>,
    updated: Arc<Notify>,
) {
    let (mut updates, mut running) = (JoinSet::new(), HashSet::new());
    let mut retries: HashMap<u64, Retry> = HashMap::new();
    loop {
        let mut next_retry: Option<Instant> = None;
        let reported = pools.borrow_and_update().clone();
        for pool in reported {
            let Ok(guid) = pool.guid.parse() else {
                continue;
            };
            access.note_usable(guid, pool.is_usable());
            if !pool.is_usable() || running.contains(&guid) {
                continue;
            }
            let is_outdated = access.is_outdated(guid);
            match retries.get(&guid) {
                Some(retry) if retry.at > Instant::now() && (retry.has_failed || !is_outdated) => {
                    next_retry = Some(next_retry.map_or(retry.at, |at| at.min(retry.at)));
                }
                None if !is_outdated && !access.is_unfinished(guid) => {}
                _ => {
                    running.insert(guid);
                    let reconciler = reconciler.clone();
                    updates
                        .spawn(async move { (guid, update(&reconciler, pool.name, guid).await) });
                }
            }
        }
        updated.notify_one();
        tokio::select! {
            () = access.changed.notified() => {}
            Ok(()) = pools.changed() => {}
            () = sleep_until(next_retry.unwrap_or_else(Instant::now)), if next_retry.is_some() => {}
            Some(Ok((guid, has_succeeded))) = updates.join_next() => {
                running.remove(&guid);
                let mut backoff = retries.remove(&guid).map_or(BACKOFF, |last| last.backoff);
                if !has_succeeded || access.is_unfinished(guid) {
                    retries.insert(guid, Retry { at: Instant::now() + backoff.next_pause(), backoff, has_failed: !has_succeeded });
                }
            }
        }
    }
}

/// When the update of a pool is tried again.
struct Retry {
    at: Instant,
    backoff: Backoff,
    /// After a failure, not even a change brings the next try forward.
    has_failed: bool,
}

/// Returns whether the update has succeeded.
async fn update<S: Store, H: Host>(
    reconciler: &Arc<Reconciler<S, H>>,
    pool: String,
    guid: u64,
) -> bool {
    let updated = reconciler.blocking(move |this| match this.pool_gates.enter(&pool) {
        Some(_served) => this.update_access(&pool, guid).map(|()| true),
        None => Ok(false),
    });
    updated.await.unwrap_or_else(|error| {
        tracing::warn!(%error, "the keys of nodes are not up to date; this is tried again");
        false
    })
}
