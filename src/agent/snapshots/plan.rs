//! Plans the steps for a Snapshot object from its spec and the observed ZFS state. Pure.

use zvolt_kernel::zfs::{self, Destroy, PoolState};

use super::record;
use crate::agent::host::copy_record::is_served;
use crate::agent::host::dataset::Dataset;
use crate::agent::host::failure::{Class, Failure};
use crate::agent::host::properties::property_name;
use crate::agent::host::site::Site;
use crate::agent::host::snapshots::{SnapshotAct, is_taken_for, restore_size};
use crate::agent::reconcile::operation;
use crate::agent::reconcile::steps::{SnapshotStep, Work};
use crate::agent::volumes::plan::preconditions;
use crate::agent::volumes::status::{READY, set};
use crate::model::names;
use crate::model::object::Object as _;
use crate::model::snapshot::{
    FINALIZER, MemberSpec, MemberStatus, Snapshot, SnapshotKind, SnapshotState, SnapshotStatus,
};
use crate::model::volume::reason;

/// The observed ZFS state. A plan depends only on this and on the Snapshot.
#[derive(Debug, Clone, Default)]
pub struct ObservedSnapshot {
    /// The pool; `None` when no pool of its name is imported.
    pub pool: Option<PoolState>,
    /// The members, in the order of the spec.
    pub members: Vec<Member>,
    /// The object's ZFS snapshots in any dataset. We search for these only to delete an object that was never Ready, or may have a twin.
    pub strays: Vec<zfs::Snapshot>,
    /// The time of the observation, RFC 3339.
    pub now: String,
}

/// One member: the snapshot of one volume.
#[derive(Debug, Clone, Default)]
pub struct Member {
    /// Its ZFS snapshot, in whatever dataset it is.
    pub found: Option<zfs::Snapshot>,
    /// The dataset to take the snapshot of. Only observed until the member is recorded in the status.
    pub source: Option<Dataset>,
}

/// What to do next; `None` when nothing is to be done.
pub type Plan = Option<Work<SnapshotStatus, SnapshotAct>>;

/// Plans the next steps for a Snapshot.
pub fn plan(snapshot: &Snapshot, seen: &ObservedSnapshot, site: &Site) -> Result<Plan, Failure> {
    if snapshot.is_deleting() {
        return delete(snapshot, seen, site);
    }
    let pool = usable_pool(snapshot, seen, site).map_err(|failure| match seen.pool {
        // It may have been taken just before the pool went away. After a permanent failure its object would go, and it would stay.
        None if !snapshot.status.was_ready => Failure {
            class: Class::Transient,
            ..failure
        },
        _ => failure,
    })?;
    let found: Vec<_> = seen.members.iter().map(|m| m.found.as_ref()).collect();
    let all: Option<Vec<&zfs::Snapshot>> = found.iter().copied().collect();
    let (status, records) = match all {
        Some(all) => (
            ready_status(snapshot, &all, seen)?,
            record::acts(snapshot, &all),
        ),
        None if snapshot.status.was_ready => {
            return Err(missing_members(snapshot, &found, pool, site));
        }
        None if snapshot.is_restored() => {
            let message = format!(
                "this Snapshot was restored from a backup, and is not taken again, because its content would differ: run zvolt adopt {} \
                 on {}, or delete the snapshot if its data is gone",
                pool.name, site.node
            );
            return Err(Failure::permanent(reason::DATASET_MISSING, message));
        }
        None => {
            let acts = take_snapshots(snapshot, seen, site)?;
            let steps = acts.into_iter().map(SnapshotStep::Act).collect();
            return Ok(Some(Work::Run(operation::SNAPSHOT, steps)));
        }
    };
    // All members exist. Update the status first. Once it is up to date, write the missing member records to ZFS.
    if status == snapshot.status {
        let steps: Vec<_> = records.into_iter().map(SnapshotStep::Act).collect();
        return Ok((!steps.is_empty()).then_some(Work::Run(operation::FOLLOW_SNAPSHOT, steps)));
    }
    let operation = match snapshot.status.was_ready {
        true => operation::FOLLOW_SNAPSHOT,
        false => operation::SNAPSHOT,
    };
    let steps = vec![SnapshotStep::status(status)];
    Ok(Some(Work::Run(operation, steps)))
}

fn usable_pool<'a>(
    snapshot: &Snapshot,
    seen: &'a ObservedSnapshot,
    site: &Site,
) -> Result<&'a PoolState, Failure> {
    let spec = &snapshot.spec;
    preconditions::usable(&spec.pool, Some(&spec.pool_guid), seen.pool.as_ref(), site)
}

/// Takes all members in one transaction group. If only some members exist, they are destroyed first. That is safe because they were never
/// recorded in the status.
fn take_snapshots(
    snapshot: &Snapshot,
    seen: &ObservedSnapshot,
    site: &Site,
) -> Result<Vec<SnapshotAct>, Failure> {
    let spec = &snapshot.spec;
    for (source, member) in spec.members.iter().zip(&seen.members) {
        if member.found.is_none() {
            check_source(snapshot, source, member.source.as_ref(), site)?;
        }
    }
    let partial = seen.members.iter().filter_map(|m| m.found.as_ref());
    let mut acts: Vec<SnapshotAct> = partial
        .map(|taken| SnapshotAct::Destroy {
            snapshot: taken.name.clone(),
            when: Destroy::Now,
        })
        .collect();
    if acts.is_empty() {
        let kind = match spec.kind {
            SnapshotKind::Single => "single",
            SnapshotKind::Group => "group",
        };
        let names = spec.members.iter().map(|m| initial_path(snapshot, m));
        let mut properties = vec![
            (property_name("handle"), snapshot.metadata.name.clone()),
            (property_name("uid"), snapshot.metadata.uid.clone()),
            (property_name("name"), spec.snap_name.clone()),
            (property_name("kind"), kind.to_owned()),
        ];
        let size = seen.members.first().and_then(|m| m.source.as_ref()?.size());
        properties.extend(record::initial_property(snapshot, size));
        acts.push(SnapshotAct::Take {
            names: names.collect(),
            properties,
        });
    }
    Ok(acts)
}

/// The path of a member right after it was taken.
pub fn initial_path(snapshot: &Snapshot, source: &MemberSpec) -> String {
    format!("{}@{}", source.dataset_path, snapshot.zfs_name())
}

/// Fails unless `found` is the dataset of the member's source volume.
fn check_source(
    snapshot: &Snapshot,
    source: &MemberSpec,
    found: Option<&Dataset>,
    site: &Site,
) -> Result<(), Failure> {
    let (path, volume) = (&source.dataset_path, &source.volume_id);
    if !names::is_dataset_of(path, &snapshot.spec.pool, volume) {
        return Err(Failure::permanent(
            reason::BAD_PROPERTY,
            format!(
                "{path:?} is not where volume {volume} can be in pool {}",
                snapshot.spec.pool
            ),
        ));
    }
    let is_source = |found: &&Dataset| {
        found.volsize.is_none() == names::is_filesystem(path)
            && found.handle.as_ref() == Some(volume)
            && found.uid.as_ref() == Some(&source.volume_uid)
    };
    match found {
        Some(found) if !is_served(found) => Err(Failure::permanent(
            reason::SOURCE_MISSING,
            format!(
                "volume {volume} has just left {path} on {}: try again",
                site.node
            ),
        )),
        Some(found) if is_source(&found) => Ok(()),
        found => Err(Failure::permanent(
            reason::SOURCE_MISSING,
            format!(
                "{path} on {} {}: there is no snapshot of volume {volume} to take",
                site.node,
                found.map_or("does not exist", |_| {
                    "is another volume of the same name, or somebody else's"
                })
            ),
        )),
    }
}

/// The failure for a snapshot that was Ready and has lost members. They are not taken again, because their content would differ.
fn missing_members(
    snapshot: &Snapshot,
    found: &[Option<&zfs::Snapshot>],
    pool: &PoolState,
    site: &Site,
) -> Failure {
    let missing: Vec<_> = (snapshot.status.members.iter().zip(found))
        .filter(|(_, found)| found.is_none())
        .map(|(taken, _)| format!("{} (guid {})", taken.snapshot_path, taken.guid))
        .collect();
    Failure::permanent(
        reason::DATASET_MISSING,
        format!(
            "{} is missing on {} though pool {} is the one that held it: somebody has destroyed it; delete the \
             snapshot",
            missing.join(", "),
            site.node,
            pool.name
        ),
    )
}

/// The status when all members exist.
fn ready_status(
    snapshot: &Snapshot,
    found: &[&zfs::Snapshot],
    seen: &ObservedSnapshot,
) -> Result<SnapshotStatus, Failure> {
    let members = (snapshot.spec.members.iter().zip(found))
        .zip(&seen.members)
        .map(|((source, found), member)| {
            // The members of a group have no record at first. Once a size is in the status it stays, because the volume may grow later.
            let known = record::Record::read(&found.user_properties)
                .and_then(|record| record.size)
                .or_else(|| Some(snapshot.member(&source.volume_id)?.1?.size))
                .or_else(|| member.source.as_ref()?.size());
            let size = restore_size(found, &source.dataset_path, known)
                .ok_or_else(|| Failure::kernel(format!("{}: ZFS gives no volsize", found.name)))?;
            Ok(MemberStatus {
                volume_id: source.volume_id.clone(),
                snapshot_path: found.name.clone(),
                guid: found.guid.to_string(),
                created: found.creation,
                size,
            })
        })
        .collect::<Result<Vec<_>, Failure>>()?;
    let mut status = SnapshotStatus {
        state: SnapshotState::Ready,
        members,
        was_ready: true,
        ..snapshot.status.clone()
    };
    let verdict = ("True", reason::RECONCILED, "the snapshot is taken");
    let generation = snapshot.metadata.generation;
    set(
        &mut status.conditions,
        READY,
        verdict,
        generation,
        &seen.now,
    );
    Ok(status)
}

/// The status after a failure.
pub fn failed_status(snapshot: &Snapshot, failure: &Failure, now: &str) -> SnapshotStatus {
    let mut status = snapshot.status.clone();
    if snapshot.is_deleting() {
        status.state = SnapshotState::Deleting;
    } else if failure.class == Class::Permanent {
        status.state = SnapshotState::Error;
    }
    let verdict = ("False", failure.reason, failure.message.as_str());
    let generation = snapshot.metadata.generation;
    set(&mut status.conditions, READY, verdict, generation, now);
    status
}

/// Destroys each member with a deferred destroy. If a member has clones, ZFS keeps it until the last clone is destroyed.
fn delete(snapshot: &Snapshot, seen: &ObservedSnapshot, site: &Site) -> Result<Plan, Failure> {
    if !snapshot.metadata.finalizers.iter().any(|f| f == FINALIZER) {
        return Ok(None);
    }
    if snapshot.keeps_data() {
        return Ok(Some(Work::Finish(operation::DELETE_SNAPSHOT, Vec::new())));
    }
    // Require the right pool, or we would leak a snapshot that only seems to be missing. This includes pending snapshots, which may already
    // have been taken. A snapshot whose creation failed does not wait for a missing pool, because its caller is waiting for the deletion.
    let has_failed = !snapshot.status.was_ready && snapshot.status.state == SnapshotState::Error;
    if seen.pool.is_some() || !has_failed {
        usable_pool(snapshot, seen, site)?;
    }
    let members = seen.members.iter().filter_map(|m| m.found.as_ref());
    let mut paths: Vec<_> = members
        .chain(&seen.strays)
        .filter(|found| !found.is_deferred)
        .map(|found| found.name.clone())
        .collect();
    paths.sort();
    paths.dedup();
    let mut acts = Vec::new();
    for path in paths {
        if site.keeps_bookmarks && snapshot.status.was_ready {
            acts.extend(bookmark(snapshot, seen, &path));
        }
        acts.push(SnapshotAct::Destroy {
            snapshot: path,
            when: Destroy::Deferred,
        });
    }
    Ok(Some(Work::Finish(operation::DELETE_SNAPSHOT, acts)))
}

/// The act that bookmarks the member at `path`, if that is the snapshot of a zvol.
fn bookmark(snapshot: &Snapshot, seen: &ObservedSnapshot, path: &str) -> Option<SnapshotAct> {
    let is_meant = |found: &zfs::Snapshot| found.name == path && found.volsize.is_some();
    let mut members = snapshot.spec.members.iter().zip(&seen.members);
    let (source, _) = members.find(|(_, member)| member.found.as_ref().is_some_and(is_meant))?;
    Some(SnapshotAct::Bookmark {
        snapshot: path.to_owned(),
        id: snapshot.member_id(&source.volume_id),
    })
}

/// Whether `found` is this object's snapshot of `volume`. Matches by GUID once the status records one, and by the object's uid until then.
pub fn is_member(snapshot: &Snapshot, volume: &str, found: &zfs::Snapshot) -> bool {
    match snapshot.member(volume) {
        Some((_, Some(taken))) => taken.guid == found.guid.to_string(),
        Some((_, None)) => is_taken_for(found, &snapshot.metadata.uid),
        None => false,
    }
}
