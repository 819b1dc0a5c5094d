//! The controller's part of moves and failovers, since agents may not write a spec. It hands a released volume to its new host, points
//! the Snapshots that came along at the new pool, and chooses the replica of an adopted volume.
//!
//! Each step follows from the stored objects alone, and its write fails if the object has changed. So any controller can continue what
//! another one has begun.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::metrics::replicas::REPLICAS;
use super::owners::write_all;
use super::placement::replica::ReplicaChoice;
use crate::model::names;
use crate::model::snapshot::{Snapshot, SnapshotKind};
use crate::model::volume::Volume;
use crate::model::volume::copies::{ArrivalKind, MovePhase, Place};
use crate::store::{self, Change, Objects, Store};

/// The pause before a failed request to the store is tried again.
const RETRY: Duration = Duration::from_secs(5);

enum Step {
    TakeSnapshotsAlong,
    Relocate(Place),
    ChooseReplica,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    Done,
    /// The next step needs a storage host that the store does not have.
    AwaitsHost,
}

/// Completes moves and failovers, and keeps the metrics of replicas current, until the store is closed.
pub async fn follow_moves<S: Store>(store: Arc<S>) {
    follow_moves_with_peers(store, Vec::new()).await;
}

/// [`follow_moves`] for a standalone host, whose adopted volumes get their replicas on one of these peers.
pub async fn follow_moves_with_peers<S: Store>(store: Arc<S>, peers: Vec<String>) {
    let mut changes = store.volumes().watch(None);
    let mut host_changes = store.storage_nodes().watch(None);
    let [mut due, mut waiting, mut failed]: [BTreeSet<String>; 3] = Default::default();
    let (mut is_listed, mut retry_at) = (false, Instant::now());
    loop {
        tokio::select! {
            change = changes.next() => match change {
                None => return,
                Some(Change::Stored(volume)) => notice(&volume, &mut due),
                Some(Change::Removed(name)) => REPLICAS.forget(&name),
            },
            Some(_) = host_changes.next() => due.append(&mut waiting),
            () = sleep_until(retry_at), if !is_listed || !failed.is_empty() => {
                if !is_listed {
                    is_listed = notice_all(&*store, &mut due).await.is_ok();
                }
                due.append(&mut failed);
                retry_at = Instant::now() + RETRY;
            }
        }
        while let Some(name) = due.pop_first() {
            let next = match advance(&*store, &peers, &name).await {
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

async fn notice_all<S: Store>(store: &S, due: &mut BTreeSet<String>) -> Result<(), store::Error> {
    for volume in store.volumes().list().await?.objects {
        notice(&volume, due);
    }
    Ok(())
}

fn notice(volume: &Volume, due: &mut BTreeSet<String>) {
    REPLICAS.record(volume);
    if next_step(volume).is_some() {
        due.insert(volume.metadata.name.clone());
    }
}

fn next_step(volume: &Volume) -> Option<Step> {
    let spec = &volume.spec;
    if volume.pending_arrival().is_some() || volume.is_imported() {
        return None;
    }
    // This comes first, because the next move replaces the arrival that says where the Snapshots were.
    if spec.arrival.as_ref().is_some_and(|a| !a.has_snapshots) {
        return Some(Step::TakeSnapshotsAlong);
    }
    if let Some(moving) = &volume.status.moving
        && moving.phase == MovePhase::Released
        && spec.move_to.as_ref() == Some(&moving.to)
    {
        return Some(Step::Relocate(moving.to.clone()));
    }
    let lacks_replica = spec.replica.is_none() && !spec.tuning.replica_pool.is_empty();
    // `zvolt adopt` writes the status after the spec, and a write in between would make that fail.
    (lacks_replica && volume.status.was_ready && !volume.is_deleting())
        .then_some(Step::ChooseReplica)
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
            volume.relocate(&to, ArrivalKind::Move);
        }
        Some(Step::TakeSnapshotsAlong) => {
            take_snapshots_along(store, &volume).await?;
            if let Some(arrival) = &mut volume.spec.arrival {
                arrival.has_snapshots = true;
            }
        }
        Some(Step::ChooseReplica) => {
            let (tuning, claim) = (&volume.spec.tuning, volume.spec.claim.as_ref());
            let choice = ReplicaChoice::read(store, peers, name, tuning, claim).await?;
            let Ok(replica) = choice.for_existing(&volume) else {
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

/// The Snapshot as it is in the volume's new pool; `None` if it has not come along, or names that pool already.
fn repointed(mut snapshot: Snapshot, volume: &Volume) -> Option<Snapshot> {
    let (spec, guid) = (&mut snapshot.spec, &snapshot.status.members.first()?.guid);
    let mut from = volume.spec.arrival.as_ref()?.from.iter();
    let has_come = spec.kind == SnapshotKind::Single
        && from.any(|place| place.node == spec.owner_node && place.pool() == spec.pool)
        && volume.status.arrival.snapshots.contains(guid);
    let path = &mut spec.members.first_mut().filter(|_| has_come)?.dataset_path;
    let old = names::container(names::base_of(path));
    *path = names::container(volume.spec.base()) + path.strip_prefix(old.as_str())?;
    spec.owner_node.clone_from(&volume.spec.owner_node);
    spec.pool.clone_from(&volume.spec.pool);
    spec.pool_guid.clone_from(volume.status.pool_guid.as_ref()?);
    Some(snapshot)
}
