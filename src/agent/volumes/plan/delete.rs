//! Plans the deletion of a volume (rules 6 and 15).
//!
//! A zvol is never destroyed recursively. If a snapshot has clones, one clone is promoted, and takes over that snapshot and all older ones.
//! The remaining internal snapshots are destroyed. If only snapshots of Snapshot objects are left, the zvol is moved under `deleted/` until
//! they are deleted too. We observe the zvol again after every act, so the next plan can continue after a crash at any point.
//!
//! If the volume's class asks for a trash, or another program's snapshot, hold or clone is in the way, the zvol is only set aside. The same
//! deletion then happens later ([`super::trash`]).

use zvolt_kernel::zfs::{self, Destroy, PoolState, SnapshotAndClones};

use super::observed::ObservedVolume;
use super::{Plan, kind, preconditions, source, trash};
use crate::agent::host::aside::{Aside, Cause, is_renamed};
use crate::agent::host::dataset::Dataset;
use crate::agent::host::failure::Failure;
use crate::agent::host::site::Site;
use crate::agent::host::snapshots::{Dependents, Owner, SnapshotAct, is_ours, owner};
use crate::agent::host::zfs::DatasetAct;
use crate::agent::keys::acts::{DatasetFate, KeyAct, OwnKey};
use crate::agent::reconcile::operation;
use crate::agent::reconcile::steps::{VolumeAct, VolumeStep};
use crate::model::names;
use crate::model::volume::{FINALIZER, Volume, VolumeStatus};

/// What to do next with a zvol that should be destroyed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Next<'a> {
    /// Run this act, and observe the snapshots again.
    Act(VolumeAct),
    /// Destroy the zvol: nothing depends on it.
    Destroy,
    /// Keep the zvol for snapshots that are still wanted; this is the newest of them.
    Keep(&'a zfs::Snapshot),
    /// Wait until someone removes a dependency that zvolt did not create. The message names it, and says how to remove it.
    Wait(String),
}

/// Whether a Snapshot object needs this snapshot.
pub(crate) fn is_wanted(snapshot: &SnapshotAndClones) -> bool {
    owner(snapshot) == Owner::Object && !snapshot.is_deferred
}

/// Decides what to do next to get rid of `dataset`.
pub(crate) fn next<'a>(dataset: &str, dependents: &'a Dependents) -> Next<'a> {
    let snapshots = &dependents.snapshots;
    if let Some(newest) = snapshots.iter().rfind(|s| !s.clones.is_empty()) {
        let is_volume = |clone: &&String| !dependents.foreign_clones.contains(*clone);
        return match newest.clones.iter().find(is_volume) {
            Some(clone) => {
                let promotion = DatasetAct::Promote {
                    from: dataset.to_owned(),
                    clone: clone.clone(),
                };
                Next::Act(promotion.into())
            }
            None => Next::Wait(format!(
                "its snapshot {} has a clone that zvolt has not made, {}: destroy that, or make it independent \
                 (zfs promote {1})",
                newest.name,
                newest.clones.join(", ")
            )),
        };
    }
    next_without_clones(snapshots)
}

fn next_without_clones(snapshots: &[SnapshotAndClones]) -> Next<'_> {
    if let Some(foreign) = snapshots.iter().find(|s| owner(s) == Owner::Foreign) {
        return Next::Wait(format!(
            "it has a snapshot that zvolt has not made: zfs destroy {}, once nobody needs it",
            foreign.name
        ));
    }
    let mut unwanted = snapshots.iter().filter(|s| !is_wanted(s));
    if let Some(held) = unwanted.clone().find(|s| s.holds > 0) {
        return Next::Wait(format!(
            "its snapshot {} is held: see zfs holds {0}, then zfs release its tag",
            held.name
        ));
    }
    if let Some(unwanted) = unwanted.next() {
        let destruction = SnapshotAct::Destroy {
            snapshot: unwanted.name.clone(),
            when: Destroy::Deferred,
        };
        return Next::Act(destruction.into());
    }
    match snapshots.last() {
        Some(newest) => Next::Keep(newest),
        None => Next::Destroy,
    }
}

/// Like [`next`], for a dataset that no volume has any more. It promotes another such dataset only if it can go afterwards. Otherwise the
/// two would promote each other in every round.
pub(crate) fn next_for_kept<'a>(dataset: &str, dependents: &'a Dependents) -> Next<'a> {
    let first = next(dataset, dependents);
    if let Next::Act(VolumeAct::Dataset(DatasetAct::Promote { clone, .. })) = &first
        && is_renamed(clone)
        && let Some(newer) = dependents.snapshots.rsplit(|s| !s.clones.is_empty()).next()
        && !newer.is_empty()
    {
        return next_without_clones(newer);
    }
    first
}

/// Like [`next`], for a dataset that still has to be renamed if it is kept.
pub(crate) fn next_for_volume<'a>(
    dataset: &str,
    found: &Dataset,
    dependents: &'a Dependents,
) -> Next<'a> {
    match (next(dataset, dependents), found.origin_with_key(dataset)) {
        // The rename needs a promotion, and we never promote over a foreign dataset. That would take away its snapshots.
        (Next::Keep(_), Some(origin)) if !is_ours(&origin, None) => Next::Wait(format!(
            "it has the key of {origin}, which zvolt has not made, and so stays until its own snapshots are deleted"
        )),
        (next, _) => next,
    }
}

/// Moves a zvol under `deleted/`. It is first unreserved and rolled back, so that it uses only the space that its snapshots need.
/// `id` tells it from other volumes of the same name.
pub(crate) fn keep_for_snapshots(
    dataset: &str,
    id: &str,
    found: &Dataset,
    newest: &zfs::Snapshot,
) -> Vec<VolumeAct> {
    let (base, handle) = (
        names::base_of(dataset),
        dataset.rsplit('/').next().unwrap_or_default(),
    );
    let rename = DatasetAct::KeepDeleted {
        from: dataset.to_owned(),
        to: names::deleted_zvol(base, handle, id),
    };
    let mut acts = roll_back(dataset, found, newest);
    acts.push(rename.into());
    acts
}

/// Frees all the space of a dataset that its snapshots do not need.
pub(crate) fn roll_back(dataset: &str, found: &Dataset, newest: &zfs::Snapshot) -> Vec<VolumeAct> {
    let dataset = dataset.to_owned();
    // The snapshot of a full filesystem has more data than the quota allows, and ZFS refuses to roll back to such a snapshot.
    let too_small = (found.space.refquota).filter(|quota| *quota < newest.referenced);
    let needed = newest.referenced.max(found.space.referenced).to_string();
    let raise = too_small.map(|_| DatasetAct::Set {
        dataset: dataset.clone(),
        guid: found.guid,
        property: "refquota".into(),
        value: needed,
    });
    let acts = [
        DatasetAct::Unreserve { dataset },
        DatasetAct::Rollback {
            snapshot: newest.name.clone(),
        },
    ];
    raise.into_iter().chain(acts).map(VolumeAct::from).collect()
}

/// Whether the agent is still responsible for the volume. It is not once it has removed its finalizer from a deleted volume.
pub(super) fn needs_agent(volume: &Volume) -> bool {
    !volume.is_deleting() || volume.metadata.finalizers.iter().any(|f| f == FINALIZER)
}

/// Records the pool's GUID in the status before anything is created. Deleting the volume then waits for that pool, even if the volume never
/// became Ready. A volume without this GUID has no data in any pool, so it can be deleted at once.
pub(super) fn record_pool(volume: &Volume, pool: &PoolState) -> Option<VolumeStep> {
    volume.status.pool_guid.is_none().then(|| {
        VolumeStep::status(VolumeStatus {
            pool_guid: Some(pool.guid.to_string()),
            ..volume.status.clone()
        })
    })
}

/// Plans the deletion of a volume whose nodes are all fenced: removes its zvol, and then the agent's finalizer.
pub(super) fn plan(volume: &Volume, seen: &ObservedVolume, site: &Site) -> Result<Plan, Failure> {
    let is_retained = volume.keeps_data();
    let may_leave_snapshot = source::may_have_internal_snapshot(volume);
    let keep_key = KeyAct::retain(volume)
        .filter(|_| is_retained)
        .map(VolumeAct::from);
    if preconditions::check_supported(volume).is_err() || (is_retained && !may_leave_snapshot) {
        let release = kind::of(volume).release_retained().filter(|_| is_retained);
        return Ok(Plan::Finish(keep_key.into_iter().chain(release).collect()));
    }
    let Some(storage) = &seen.storage else {
        return Ok(Plan::ObserveStorage);
    };
    let found = preconditions::dataset_to_destroy(volume, storage, site)?;
    if storage.pool.is_some() && may_leave_snapshot {
        let Some(source) = &seen.source else {
            return Ok(Plan::ObserveSource);
        };
        if let Some(release) = source::release_internal_snapshot(source) {
            return Ok(run_and_replan(release.into()));
        }
    }
    if is_retained {
        return Ok(Plan::Finish(keep_key.into_iter().collect()));
    }
    let key = storage.pool.as_ref().and_then(|pool| own_key(volume, pool));
    let Some(found) = found else {
        return Ok(Plan::Finish(finish_without_dataset(volume, seen, key)));
    };
    let Some(dependents) = &seen.dependents else {
        return Ok(Plan::ObserveSnapshots);
    };
    let dataset = volume.dataset();
    if seen.may_be_used {
        let record = Aside::of_unfinished(&dataset, &dependents.snapshots, &seen.now);
        return Ok(Plan::Finish(trash::set_aside(volume, found, record)));
    }
    let seconds_left = trash::seconds_for_data(volume);
    let hold = key
        .clone()
        .zip(trash::seconds_for_key(volume))
        .map(|(key, seconds)| VolumeAct::from(KeyAct::Hold(key, seconds)));
    let set_aside = || {
        let record = Aside {
            seconds_left,
            ..Aside::new(Cause::Deleted, &dataset, &dependents.snapshots, &seen.now)
        };
        trash::set_aside(volume, found, record)
    };
    // Foreign snapshots can also make a promotion fail, by their names.
    let has_foreign = dependents
        .snapshots
        .iter()
        .any(|s| owner(s) == Owner::Foreign);
    let acts = match next_for_volume(&dataset, found, dependents) {
        _ if has_foreign || seconds_left != Some(0) => set_aside(),
        Next::Wait(_) => set_aside(),
        Next::Act(act) => return Ok(run_and_replan(act)),
        Next::Keep(newest) => keep_for_snapshots(&dataset, &volume.metadata.uid, found, newest),
        Next::Destroy if is_key_unused(volume) => {
            let shredding = key.map(|key| KeyAct::Shred(key, DatasetFate::NeverUsed).into());
            destroy(&dataset, found, None)
                .into_iter()
                .chain(shredding)
                .collect()
        }
        Next::Destroy => destroy(&dataset, found, key),
    };
    Ok(Plan::Finish(hold.into_iter().chain(acts).collect()))
}

/// Destroys a dataset, and then its own key. The key is first noted on the pool, so that it can still be found if we crash after destroying
/// the dataset.
pub(crate) fn destroy(name: &str, found: &Dataset, key: Option<OwnKey>) -> Vec<VolumeAct> {
    let (dataset, guid) = (name.to_owned(), found.guid);
    let destruction = DatasetAct::Destroy { dataset, guid }.into();
    let Some(key) = key else {
        return vec![destruction];
    };
    match found
        .encryption_root
        .clone()
        .filter(|root| !is_ours(root, None))
    {
        Some(root) => vec![
            destruction,
            KeyAct::Shred(key, DatasetFate::ForeignRoot(root)).into(),
        ],
        None => vec![
            KeyAct::Note(key.clone()).into(),
            destruction,
            KeyAct::Shred(key, DatasetFate::Destroyed).into(),
        ],
    }
}

/// The remaining acts for a volume whose dataset is missing. A missing dataset alone does not prove that the key can be deleted, so the act
/// says what else is known.
fn finish_without_dataset(
    volume: &Volume,
    seen: &ObservedVolume,
    key: Option<OwnKey>,
) -> Vec<VolumeAct> {
    let status = &volume.status;
    let fate = match (status.was_ready || seen.may_be_used, &status.pool_guid) {
        (true, _) => DatasetFate::Missing,
        (false, None) => return Vec::new(),
        (false, Some(_)) if is_key_unused(volume) => DatasetFate::NeverUsed,
        (false, Some(_)) => DatasetFate::NeverCopied,
    };
    let shredding = key.map(|key| KeyAct::Shred(key, fate).into());
    shredding.into_iter().collect()
}

fn own_key(volume: &Volume, pool: &PoolState) -> Option<OwnKey> {
    let reference = volume.spec.encryption_key_ref.as_ref()?;
    OwnKey::new(pool, reference, &volume.metadata.uid)
}

/// Whether the key was created for this volume and no node has ever used the volume. A clone shares the key of its source.
fn is_key_unused(volume: &Volume) -> bool {
    !volume.status.was_ready && !source::has_source(volume)
}

/// Carries out one act of the deletion. The rest is planned after another observation.
fn run_and_replan(act: VolumeAct) -> Plan {
    Plan::Run(operation::DELETE, vec![VolumeStep::Act(act)])
}
