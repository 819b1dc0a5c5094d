//! The controller's part of moves and failovers, since agents may not write a spec. It hands a released volume to its new host, points
//! the Snapshots that came along at the new pool, and chooses the replica of an adopted volume.
//!
//! Each step follows from the stored objects alone, and its write fails if the object has changed. So any controller can continue what
//! another one has begun.

pub mod plan;

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use self::plan::{Step, next_step, repointed};
use super::metrics::replicas::REPLICAS;
use super::owners::write_all;
use super::placement::replica::ReplicaChoice;
use crate::model::names;
use crate::model::storage_node::StorageNode;
use crate::model::volume::copies::ArrivalKind;
use crate::model::volume::{FINALIZER, Volume};
use crate::store::{self, Change, Objects, Store};

/// The pause before a failed request to the store is tried again.
const RETRY: Duration = Duration::from_secs(5);

#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    Done,
    /// The next step needs a storage host that the store does not have.
    AwaitsHost,
}

/// Hears what the watches of [`follow`] report, so that it needs none of its own.
pub(super) trait Listener: Sync {
    /// A Volume exists, has changed, or is gone (`None`).
    fn volume(&self, name: &str, volume: Option<&Volume>);
    /// A StorageNode has changed.
    fn host(&self, host: &StorageNode);
}

/// Completes moves and failovers, and keeps the metrics of replicas current, until the store is closed. The adopted volumes of a
/// standalone host get their replicas on one of its `peers`.
pub(super) async fn follow<S: Store>(store: &S, peers: &[String], listener: &impl Listener) {
    let mut changes = store.volumes().watch(None);
    let mut host_changes = store.storage_nodes().watch(None);
    let [mut due, mut waiting, mut failed]: [BTreeSet<String>; 3] = Default::default();
    let (mut is_listed, mut retry_at) = (false, Instant::now());
    loop {
        tokio::select! {
            change = changes.next() => match change {
                None => return,
                Some(Change::Stored(volume)) => notice(&volume, &mut due, listener),
                Some(Change::Removed(name)) => {
                    REPLICAS.forget(&name);
                    listener.volume(&name, None);
                }
            },
            Some(change) = host_changes.next() => {
                if let Change::Stored(host) = change {
                    listener.host(&host);
                }
                due.append(&mut waiting);
            }
            () = sleep_until(retry_at), if !is_listed || !failed.is_empty() => {
                if !is_listed {
                    is_listed = notice_all(store, &mut due, listener).await.is_ok();
                }
                due.append(&mut failed);
                retry_at = Instant::now() + RETRY;
            }
        }
        while let Some(name) = due.pop_first() {
            let next = match advance(store, peers, &name).await {
                Ok(Outcome::Done) => continue,
                Ok(Outcome::AwaitsHost) => &mut waiting,
                Err(store::Error::Conflict(..)) => &mut due,
                Err(error) => {
                    tracing::warn!(volume = name, %error, "the place of the volume or its replica was not written: this is tried again");
                    &mut failed
                }
            };
            next.insert(name);
        }
    }
}

async fn notice_all<S: Store>(
    store: &S,
    due: &mut BTreeSet<String>,
    listener: &impl Listener,
) -> Result<(), store::Error> {
    for volume in store.volumes().cached().await? {
        notice(&volume, due, listener);
    }
    Ok(())
}

fn notice(volume: &Volume, due: &mut BTreeSet<String>, listener: &impl Listener) {
    REPLICAS.record(volume);
    listener.volume(&volume.metadata.name, Some(volume));
    if next_step(volume).is_some() {
        due.insert(volume.metadata.name.clone());
    }
}

/// Takes the volume's next step. The watch reports the write, which leads to the step after it.
pub async fn advance<S: Store>(
    store: &S,
    peers: &[String],
    name: &str,
) -> Result<Outcome, store::Error> {
    let Some(mut volume) = store.volumes().get(name).await? else {
        return Ok(Outcome::Done);
    };
    match next_step(&volume) {
        None => return Ok(Outcome::Done),
        Some(Step::Relocate(to)) => {
            // A standalone peer has no StorageNode. Its agent takes the volume into its own store.
            let host = names::handle_of(&to.node);
            if store.storage_nodes().get(&host).await?.is_none() {
                return Ok(Outcome::AwaitsHost);
            }
            // The intents that it holds are also those of other volumes.
            let failovers = std::mem::take(&mut volume.spec.failovers);
            volume.relocate(&to, ArrivalKind::Move);
            volume.spec.failovers = failovers;
        }
        Some(Step::TakeSnapshotsAlong) => {
            take_snapshots_along(store, &volume).await?;
            volume.end_arrival();
        }
        Some(Step::Finalize) => volume.metadata.finalizers.retain(|f| f != FINALIZER),
        Some(Step::ChooseReplica) => {
            let (tuning, claim) = (&volume.spec.tuning, volume.spec.claim.as_ref());
            let choice = ReplicaChoice::read(store, peers, name, tuning, claim).await?;
            let Ok(replica) = choice.for_unplaced(&volume) else {
                return Ok(Outcome::AwaitsHost);
            };
            volume.spec.replica = replica;
        }
    }
    write_all(store.volumes(), vec![volume]).await?;
    Ok(Outcome::Done)
}

async fn take_snapshots_along<S: Store>(store: &S, volume: &Volume) -> Result<(), store::Error> {
    if volume.status.arrival.snapshots.is_empty() {
        return Ok(());
    }
    let all = store.snapshots().list().await?.objects;
    let moved: Vec<_> = all
        .into_iter()
        .filter_map(|s| repointed(s, volume))
        .collect();
    // If this controller was slow, the volume may have moved back before the list was made, and its Snapshots with it.
    let name = &volume.metadata.name;
    let newest = store.volumes().get(name).await?;
    if newest.is_some_and(|newest| newest.spec.arrival != volume.spec.arrival) {
        return Err(store::Error::Conflict("volume", name.clone()));
    }
    write_all(store.snapshots(), moved).await
}
