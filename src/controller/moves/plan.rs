//! Decides whether and where a volume can move, and what the controller does next for it. Pure.

use crate::controller::requests::{
    Destination, Error, Observed, Result, diverged, refuse, require,
};
use crate::model::forgotten::Forgettable as _;
use crate::model::names;
use crate::model::placement::destinations;
use crate::model::snapshot::{Snapshot, SnapshotKind};
use crate::model::volume::copies::{ArrivalKind, CopyState, Place};
use crate::model::volume::{FINALIZER, Relocation, Volume};

/// Chooses the destination. If an earlier run has begun or finished this move, the result is the same as it was then.
pub fn destination(seen: &Observed, volume: &Volume, wanted: &Destination) -> Result<Place> {
    let (spec, here) = (&volume.spec, volume.place());
    // Many hosts have a pool of the same name, so without --host a second run would move the volume on, or back.
    let has_moved = volume.last_arrival(ArrivalKind::Move).is_some();
    match volume.relocation().moves_to() {
        Some(to) if wanted.allows(to) => return Ok(to.clone()),
        None if wanted.allows(&here) && (has_moved || wanted.host.is_some()) => return Ok(here),
        _ => check_movable(seen, volume)?,
    }
    let places = places(
        seen,
        volume,
        wanted.to.as_deref().unwrap_or(&here.base),
        wanted.host.as_deref(),
    )?;
    let rank = |place: &Place| spec.replica.as_ref() != Some(place);
    places
        .into_iter()
        .min_by_key(rank)
        .ok_or_else(|| Error::Refused("no storage host can take it".into()))
}

/// Fails if the volume cannot begin a move now, wherever to.
pub fn check_movable(seen: &Observed, volume: &Volume) -> Result<()> {
    let (handle, owner) = (&volume.metadata.name, &volume.spec.owner_node);
    let suffix = &seen.setting.suffix;
    require!(
        !volume.is_imported(),
        "it is imported, and zvolt leaves such a dataset where it is: run zvolt volume promote first"
    );
    require!(!volume.is_deleting(), "it is being deleted");
    require!(
        !seen.setting.down.contains(owner),
        "the agent of {owner} is down: start it, or use zvolt volume failover {handle}{suffix} if the host is lost"
    );
    if let Some(to) = volume.relocation().moves_to() {
        refuse!(
            "it is moving to {to}: wait for that, or run zvolt volume move {handle} --cancel{suffix}"
        );
    }
    let is_unfinished = volume.relocation() != Relocation::Settled
        || seen.awaits_failover(volume)
        || volume
            .status
            .copies
            .iter()
            .any(|copy| copy.state == CopyState::MovedAway);
    require!(
        !is_unfinished,
        "its last move or failover is not finished: see zvolt volume copies {handle}{suffix}, and try again later"
    );
    match volume.why_not_ready() {
        None if volume.status.was_ready => Ok(()),
        why => refuse!(
            "it is not ready: {}",
            why.unwrap_or("its agent has not created it yet")
        ),
    }
}

/// The places with this pool or dataset that can get a copy of the volume now.
pub fn places(
    seen: &Observed,
    volume: &Volume,
    base: &str,
    host: Option<&str>,
) -> Result<Vec<Place>> {
    let mut places = match host {
        Some(peer) if seen.is_peer(peer) => vec![Place {
            node: peer.to_owned(),
            base: base.to_owned(),
        }],
        _ => destinations(volume, &seen.hosts, base, host).map_err(Error::Refused)?,
    };
    let (handle, mut obstacles) = (&volume.metadata.name, Vec::new());
    places.retain(|place| {
        if seen.setting.down.contains(&place.node) {
            obstacles.push(format!("the agent of {} is down: start it first", place.node));
        } else if diverged(volume).any(|copy| copy.place.shares_pool_with(place)) {
            obstacles.push(format!("{place} has a copy with data that the volume may lack: see zvolt volume resync {handle}{}", seen.setting.suffix));
        } else {
            return true;
        }
        false
    });
    require!(!places.is_empty(), "{}", obstacles.join("; "));
    Ok(places)
}

/// The volume with the request to destroy its diverged copies; `None` if it has none, and has not failed over since its last resync.
pub fn resync(seen: &Observed, name: &str) -> Result<Option<Volume>> {
    let mut volume = seen.find(name)?.clone();
    require!(
        volume.pending_arrival().is_none(),
        "{} does not serve {name} yet, so its other copies are still needed",
        volume.place()
    );
    require!(
        !seen.awaits_failover(&volume),
        "{name} is about to fail over, so its other copies are still needed"
    );
    let failover = volume.failover_since_resync();
    let is_needed = failover.is_some() || diverged(&volume).next().is_some();
    let least = volume
        .status
        .resyncs
        .saturating_add(1)
        .max(failover.unwrap_or(0));
    volume.spec.resyncs = volume.spec.resyncs.max(least);
    Ok(is_needed.then_some(volume))
}

pub(super) enum Step {
    TakeSnapshotsAlong,
    Relocate(Place),
    ChooseReplica,
    /// Completes the deletion of a forgotten volume, in place of its agent.
    Finalize,
}

pub(super) fn next_step(volume: &Volume) -> Option<Step> {
    let spec = &volume.spec;
    match volume.relocation() {
        _ if volume.is_forgotten() => {
            let is_kept = volume.metadata.finalizers.iter().any(|f| f == FINALIZER);
            return (volume.is_deleting() && is_kept).then_some(Step::Finalize);
        }
        _ if volume.is_imported() => return None,
        Relocation::Arriving(_) => return None,
        // This comes first, because the next move replaces the arrival that says where the Snapshots were.
        _ if volume.awaits_snapshots() => return Some(Step::TakeSnapshotsAlong),
        Relocation::Released(moving) if volume.may_move_to(&moving.to) => {
            return Some(Step::Relocate(moving.to.clone()));
        }
        _ => {}
    }
    let lacks_replica = spec.replica.is_none() && !spec.tuning.replica_pool.is_empty();
    // `zvolt adopt` writes the status after the spec, and a write in between would make that fail.
    (lacks_replica && volume.status.was_ready && !volume.is_deleting())
        .then_some(Step::ChooseReplica)
}

/// The Snapshot as it is in the volume's new pool; `None` if it has not come along, or names that pool already.
pub(super) fn repointed(mut snapshot: Snapshot, volume: &Volume) -> Option<Snapshot> {
    let is_there = match snapshot.status.members.first() {
        Some(taken) => volume.status.arrival.snapshots.contains(&taken.guid),
        // It may have been sent before its status was written. The new host finds it, or else takes it.
        None => {
            !snapshot.is_restored()
                && snapshot.spec.members.first()?.volume_uid == volume.metadata.uid
        }
    };
    let spec = &mut snapshot.spec;
    let mut from = volume.former_places().iter();
    let has_come = spec.kind == SnapshotKind::Single
        && from.any(|place| place.node == spec.owner_node && place.pool() == spec.pool)
        && is_there;
    let path = &mut spec.members.first_mut().filter(|_| has_come)?.dataset_path;
    let old = names::container(names::base_of(path));
    *path = names::container(volume.spec.base()) + path.strip_prefix(old.as_str())?;
    spec.owner_node.clone_from(&volume.spec.owner_node);
    spec.pool.clone_from(&volume.spec.pool);
    spec.pool_guid.clone_from(volume.status.pool_guid.as_ref()?);
    Some(snapshot)
}
