//! Forgets a host or a pool that is gone for good, and takes that back when the pool is adopted.
//!
//! Each write follows from the stored objects, so a second run finishes an interrupted one. Nothing here records a deletion or touches a
//! key, so a pool that returns has all its data (rule 15).

mod plan;
#[cfg(test)]
mod tests;

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

pub use self::plan::{Gone, GonePool};
use crate::model::forgotten::{Forgettable, ForgottenCopy};
use crate::model::names;
use crate::model::object::{Condition, Metadata, Object, Verdict, set_condition};
use crate::model::pool::{self, Pool};
use crate::model::snapshot::{self, Snapshot, SnapshotState};
use crate::model::volume::copies::{ArrivalKind, CopyState, CopyStatus, Place};
use crate::model::volume::{State, Volume, reason};
use crate::store::{Change, Error, Objects, Store, time};

/// The pause before a failed request to the store is tried again.
const RETRY: Duration = Duration::from_secs(5);

/// Marks the pools and all that was in them, and takes them out of the other volumes.
pub async fn forget(store: &impl Store, gone: &Gone) -> Result<(), Error> {
    // The pools come first, so that one which returns meanwhile is not served.
    for GonePool { guid, place, .. } in &gone.pools {
        match store.pools().create(Pool::new(guid, &place.node)).await {
            Ok(_) | Err(Error::Exists(..)) => {}
            Err(error) => return Err(error),
        }
        let change = |pool: &mut Pool| {
            mark(pool);
            pool.status.name.clone_from(&place.base);
        };
        edit(store.pools(), &pool::name_of(guid), change).await?;
    }
    // The host goes before its replicas, which would otherwise be placed there again.
    if let Some(node) = &gone.host
        && let Some(host) = store.storage_nodes().get(&names::handle_of(node)).await?
    {
        store.storage_nodes().delete(&host).await?;
    }
    edit_all(store.volumes(), |volume| {
        if gone.has_volume(volume) {
            mark(volume);
            volume.status.state = State::Error;
            set_not_ready(
                &mut volume.status.conditions,
                &volume.metadata,
                &volume.spec.pool,
            );
        }
        drop_copies(volume, gone);
    })
    .await?;
    edit_all(store.snapshots(), |snapshot| {
        if gone.has_snapshot(snapshot) {
            mark(snapshot);
            snapshot.status.state = SnapshotState::Error;
            set_not_ready(
                &mut snapshot.status.conditions,
                &snapshot.metadata,
                &snapshot.spec.pool,
            );
        }
    })
    .await
}

fn mark(object: &mut impl Forgettable) {
    object.metadata_mut().annotations.forgotten = Some(object.forgotten_mark());
}

fn unmark(object: &mut impl Forgettable) {
    if let Some(mark) = &mut object.metadata_mut().annotations.forgotten {
        mark.clear();
    }
}

fn set_not_ready(conditions: &mut Vec<Condition>, metadata: &Metadata, pool: &str) {
    let verdict = Verdict {
        kind: "Ready",
        status: "False",
        reason: reason::POOL_FORGOTTEN,
        message: &format!(
            "pool {pool} was declared gone for good: if it is back, run zvolt adopt {pool} on its host"
        ),
    };
    set_condition(conditions, verdict, metadata.generation, &time::now());
}

fn drop_copies(volume: &mut Volume, gone: &Gone) {
    // The controller chooses another place.
    volume.spec.replica.take_if(|place| gone.contains(place));
    if volume.switch().is_none() {
        volume.spec.move_to.take_if(|place| gone.contains(place));
    }
    // A node gives up the mounts that a failover has left only if it hears that their host is off.
    if let Some(node) = &gone.host
        && let Some(arrival) = &mut volume.spec.arrival
        && arrival.kind == ArrivalKind::Failover
        && arrival.from.iter().any(|place| place.node == *node)
        && !arrival.hosts_off.contains(node)
    {
        arrival.hosts_off.push(node.clone());
    }
    let dropped = volume
        .status
        .copies
        .extract_if(.., |copy| gone.contains(&copy.place));
    for copy in Vec::from_iter(dropped) {
        volume.status.replicated_at = volume.replica().and_then(|replica| replica.as_of.clone());
        let mut forgotten = volume.forgotten_copies();
        let may_have_served = volume
            .switch()
            .is_some_and(|switch| switch.to == copy.place)
            || (volume.pending_arrival().is_some() && volume.former_places().contains(&copy.place));
        let entry = ForgottenCopy {
            has_own_data: may_have_served
                || matches!(copy.state, CopyState::FailedOver | CopyState::Diverged),
            place: copy.place,
        };
        if !forgotten.contains(&entry) {
            forgotten.push(entry);
            volume.set_forgotten_copies(&forgotten);
        }
    }
}

/// Lets the host `node` serve a forgotten pool again. The volumes of other pools list their copies in it again, and their agents deal
/// with those as after any outage.
pub async fn take_back(store: &impl Store, pool: &Pool, node: &str) -> Result<(), Error> {
    let back = Gone {
        host: None,
        pools: vec![GonePool::new(
            &pool.spec.pool_guid,
            pool.last_host(),
            &pool.status.name,
        )],
    };
    edit_all(store.volumes(), |volume| {
        // What has left the pool still has its mark, which would count again if it returned.
        if back.has_volume(volume) || !volume.is_forgotten() {
            unmark(volume);
        }
        for copy in volume.forgotten_copies() {
            if back.contains(&copy.place) {
                list_again(volume, copy, node);
            }
        }
    })
    .await?;
    edit_all(store.snapshots(), |snapshot| {
        if back.has_snapshot(snapshot) || !snapshot.is_forgotten() {
            unmark(snapshot);
        }
    })
    .await?;
    edit_all(store.volumes(), |volume| {
        let mut forgotten = volume.forgotten_copies();
        if forgotten
            .extract_if(.., |copy| back.contains(&copy.place))
            .count()
            > 0
        {
            volume.set_forgotten_copies(&forgotten);
        }
    })
    .await?;
    edit(store.pools(), &pool.metadata.name, unmark).await
}

fn list_again(volume: &mut Volume, copy: ForgottenCopy, node: &str) {
    let place = Place {
        node: node.to_owned(),
        ..copy.place
    };
    // The volume has kept no bookmark for a former replica, so that is of use only if the volume itself is lost.
    let state = match copy.has_own_data || volume.is_forgotten() {
        true => CopyState::FailedOver,
        false => CopyState::Discarded,
    };
    let is_own = place == volume.place();
    match volume
        .status
        .copies
        .iter_mut()
        .find(|listed| listed.place == place)
    {
        // The pool can have been chosen for the replica since it has returned.
        Some(listed) if listed.state == CopyState::Following && listed.as_of.is_none() => {
            listed.state = state
        }
        None if !is_own => volume.status.copies.push(CopyStatus {
            place,
            state,
            ..CopyStatus::default()
        }),
        _ => {}
    }
}

/// Completes the deletions of forgotten Snapshots, until the store is closed. Those of Volumes are a step in [`super::moves`].
pub(super) async fn finalize_snapshots(store: &impl Store) {
    while let Err(error) = list_and_finalize(store.snapshots()).await {
        tracing::warn!(%error, "the snapshots of forgotten pools cannot be deleted: this is tried again");
        sleep_until(Instant::now() + RETRY).await;
    }
}

async fn list_and_finalize(snapshots: &impl Objects<Snapshot>) -> Result<(), Error> {
    let is_due = |snapshot: &Snapshot| snapshot.is_deleting() && snapshot.is_forgotten();
    let finalize = |snapshot: &mut Snapshot| {
        if is_due(snapshot) {
            snapshot
                .metadata
                .finalizers
                .retain(|f| f != snapshot::FINALIZER);
        }
    };
    let mut changes = snapshots.watch(None);
    edit_all(snapshots, finalize).await?;
    while let Some(change) = changes.next().await {
        if let Change::Stored(snapshot) = change
            && is_due(&snapshot)
        {
            edit(snapshots, &snapshot.metadata.name, finalize).await?;
        }
    }
    Ok(())
}

async fn edit_all<T: Object>(
    objects: &impl Objects<T>,
    change: impl Fn(&mut T),
) -> Result<(), Error> {
    for object in objects.list().await?.objects {
        let mut wanted = object.clone();
        change(&mut wanted);
        if wanted != object {
            edit(objects, &object.metadata().name, &change).await?;
        }
    }
    Ok(())
}

/// Stores what `change` does to an object: first its annotations, then its spec, and last its status.
async fn edit<T: Object>(
    objects: &impl Objects<T>,
    name: &str,
    change: impl Fn(&mut T),
) -> Result<(), Error> {
    while let Some(mut stored) = objects.get(name).await? {
        let mut wanted = stored.clone();
        change(&mut wanted);
        let is_done = if wanted == stored {
            Ok(true)
        } else if wanted.metadata().annotations != stored.metadata().annotations {
            Box::pin(objects.annotate(wanted)).await.map(|_| false)
        } else if stored.take_spec(&wanted) || wanted.metadata() != stored.metadata() {
            Box::pin(objects.update_spec(wanted)).await.map(|_| false)
        } else {
            Box::pin(objects.update_status(wanted)).await.map(|_| true)
        };
        match is_done {
            Ok(true) => break,
            Ok(false) | Err(Error::Conflict(..) | Error::NotFound(..)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
