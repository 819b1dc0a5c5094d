//! The Events of replicas, moves and failovers. A round of copying that succeeds has none.

use super::{Event, Kind, Subject, reason, with_claim_event};
use crate::model::storage_node::StorageNode;
use crate::model::volume::Volume;
use crate::model::volume::copies::{ArrivalKind, CopyState};

pub(super) fn of_volume(before: &Volume, after: &Volume) -> Vec<Event> {
    let subject = || Subject::of(Kind::Volume, after);
    let warning = |reason: &str, note: String| Event::warning("Copy", reason, note, subject());
    let normal = |reason: &str, note: String| Event::normal("Copy", reason, note, subject());
    let mut events = Vec::new();
    if let Some(arrival) = before.pending_arrival()
        && after.pending_arrival().is_none()
    {
        let place = after.place();
        events.push(match arrival.kind {
            ArrivalKind::Move => normal(reason::MOVED, format!("the volume has moved to {place}")),
            ArrivalKind::Failover => {
                let note = format!("the volume has failed over to its copy in {place}");
                warning(reason::VOLUME_FAILED_OVER, note)
            }
        });
    }
    for copy in &after.status.copies {
        let (place, name) = (&copy.place, &after.metadata.name);
        let was = before.copy_at(place).filter(|was| was.state == copy.state);
        let was_failing = was.is_some_and(|was| !was.message.is_empty());
        let is_replica =
            copy.state == CopyState::Following && after.spec.replica.as_ref() == Some(place);
        if is_replica && !copy.obstacle.is_empty() && was.is_none_or(|was| was.obstacle.is_empty())
        {
            let note = format!(
                "the replica in {place} could not take over: {}",
                copy.obstacle
            );
            events.push(warning(reason::REPLICA_UNUSABLE, note));
        }
        if copy.state == CopyState::Diverged && was.is_none() {
            let note = format!(
                "the copy in {place} may have data that the volume lacks, and goes to the trash: see zvolt trash list {name}"
            );
            events.push(warning(reason::COPY_DIVERGED, note));
        } else if is_replica && !was_failing && !copy.message.is_empty() {
            let note = format!("the replica in {place} is not updated: {}", copy.message);
            events.push(warning(reason::REPLICA_FAILING, note));
        } else if is_replica && was_failing && copy.message.is_empty() {
            let note = format!("the replica in {place} is updated again");
            events.push(normal(reason::RECOVERED, note));
        }
    }
    events
        .into_iter()
        .flat_map(|event| with_claim_event(after, event))
        .collect()
}

/// The Event for a volume that the failover which was requested at this time leaves out.
pub fn of_dropped_failover(volume: &Volume, requested_at: &str) -> Event {
    let name = &volume.metadata.name;
    let note = format!(
        "the failover that was requested at {requested_at} is outdated: run zvolt volume failover {name} if you still want it"
    );
    Event::warning(
        "Copy",
        reason::FAILOVER_DROPPED,
        note,
        Subject::of(Kind::Volume, volume),
    )
}

/// The Events for a plain volume whose copy inherits a key.
pub fn of_gained_key(volume: &Volume, note: String) -> Vec<Event> {
    let subject = Subject::of(Kind::Volume, volume);
    with_claim_event(
        volume,
        Event::warning("Copy", reason::COPY_GAINS_KEY, note, subject),
    )
}

/// The Event for a drain after which something is `staying`.
pub fn of_drain(host: &StorageNode, staying: &[String]) -> Option<Event> {
    let note = format!(
        "{} cannot be drained of {}",
        host.spec.node_name,
        staying.first()?
    );
    Some(Event::warning(
        "Drain",
        reason::DRAIN_INCOMPLETE,
        note,
        Subject::of(Kind::StorageNode, host),
    ))
}
