//! Single snapshots and group snapshots. Each Snapshot object in the store covers either one volume, or several volumes atomically.

mod create;
mod delete;
mod list;

use zvolt_proto::csi;

pub use self::create::WantedSnapshot;
pub use self::list::Filter;
use crate::csi::controller::list::to_i64;
use crate::model::error::Error;
use crate::model::object::Object;
use crate::model::quote;
use crate::model::snapshot::{MemberSpec, MemberStatus, Snapshot, SnapshotKind, SnapshotState};
use crate::store::time;

fn snapshot_not_found(id: &str) -> Error {
    Error::not_found(format!("snapshot {} does not exist", quote(id)))
}

fn is_ready(snapshot: &Snapshot) -> bool {
    snapshot.status.state == SnapshotState::Ready && !snapshot.is_deleting()
}

/// Converts one member of a snapshot to CSI. Until the snapshot is taken, its size is 0, and its creation time is that of the object.
fn member_to_csi(
    snapshot: &Snapshot,
    source: &MemberSpec,
    taken: Option<&MemberStatus>,
) -> Result<csi::Snapshot, Error> {
    let metadata = &snapshot.metadata;
    let created = taken
        .map(|taken| taken.created)
        .or(time::seconds(&metadata.creation_timestamp));
    let id = snapshot.member_id(&source.volume_id);
    Ok(csi::Snapshot {
        size_bytes: taken.map_or(Ok(0), |taken| to_i64(&id, taken.size))?,
        snapshot_id: id,
        source_volume_id: source.volume_id.clone(),
        creation_time: created.map(|seconds| zvolt_proto::Timestamp { seconds, nanos: 0 }),
        ready_to_use: taken.is_some() && is_ready(snapshot),
        group_snapshot_id: match snapshot.spec.kind {
            SnapshotKind::Group => metadata.name.clone(),
            SnapshotKind::Single => String::new(),
        },
        ..csi::Snapshot::default()
    })
}

fn members_to_csi(snapshot: &Snapshot) -> Result<Vec<csi::Snapshot>, Error> {
    let members = snapshot.spec.members.iter();
    members
        .map(|source| {
            let taken = snapshot.member(&source.volume_id).and_then(|(_, t)| t);
            member_to_csi(snapshot, source, taken)
        })
        .collect()
}

fn group_to_csi(snapshot: &Snapshot) -> Result<csi::VolumeGroupSnapshot, Error> {
    let snapshots = members_to_csi(snapshot)?;
    Ok(csi::VolumeGroupSnapshot {
        group_snapshot_id: snapshot.metadata.name.clone(),
        // All members are taken at the same time.
        creation_time: snapshots.first().and_then(|member| member.creation_time),
        ready_to_use: snapshots.iter().all(|member| member.ready_to_use),
        snapshots,
    })
}
