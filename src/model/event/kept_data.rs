//! The Events for objects that were deleted without their data.

use super::{Event, Kind, Subject, reason};
use crate::model::snapshot::Snapshot;
use crate::model::volume::{DeletionPolicy, Volume};

/// The Event for a deleted Volume; `None` if its deletion policy was followed.
pub fn of_volume(volume: &Volume) -> Option<Event> {
    let is_kept = volume.keeps_data() && volume.spec.deletion_policy != DeletionPolicy::Retain;
    is_kept.then(|| {
        kept(
            Subject::of(Kind::Volume, volume),
            &volume.spec.pool,
            &volume.spec.owner_node,
        )
    })
}

/// The Event for a deleted Snapshot; `None` if its data was destroyed.
pub fn of_snapshot(snapshot: &Snapshot) -> Option<Event> {
    let is_kept = snapshot.keeps_data();
    is_kept.then(|| {
        kept(
            Subject::of(Kind::Snapshot, snapshot),
            &snapshot.spec.pool,
            &snapshot.spec.owner_node,
        )
    })
}

fn kept(subject: Subject, pool: &str, node: &str) -> Event {
    let note = format!(
        "the object was deleted without the annotation destroy-data, so its data stays in the pool: to get the object back, run \
         zvolt adopt {pool} on {node}"
    );
    Event::warning("Delete", reason::DATA_KEPT, note, subject)
}
