//! What happens to the zvol of a deleted volume (rules 6 and 15).
//!
//! A zvol is never destroyed together with its snapshots or clones. A snapshot that has clones is given to one of them by
//! promotion, with all older snapshots; the internal snapshots that remain are destroyed. When only the snapshots of Snapshot
//! objects are left, the zvol is moved to the place for deleted volumes until they are deleted too. The zvol is observed again
//! after every act, so a crash anywhere leaves nothing that the next plan does not see.

use zvolt_kernel::zfs::{self, Destroy, PoolState, SnapshotAndClones};

use super::observed::ObservedVolume;
use super::{Plan, kind, preconditions, source};
use crate::agent::host::dataset::Dataset;
use crate::agent::host::failure::Failure;
use crate::agent::host::site::Site;
use crate::agent::host::snapshots::{Dependents, Owner, SnapshotAct, is_ours, owner};
use crate::agent::host::zfs::DatasetAct;
use crate::agent::keys::acts::{KeyAct, OwnKey, Proof};
use crate::agent::reconcile::operation;
use crate::agent::reconcile::steps::{VolumeAct, VolumeStep};
use crate::model::names;
use crate::model::volume::{DeletionPolicy, FINALIZER, Volume, VolumeStatus, reason};

/// What to do next with a zvol that should be destroyed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Next<'a> {
    /// Run this act, and observe the snapshots again.
    Act(VolumeAct),
    /// Destroy the zvol: nothing depends on it.
    Destroy,
    /// Keep the zvol for snapshots that are still wanted; this is the newest of them.
    Keep(&'a zfs::Snapshot),
    /// Wait until somebody has removed a dependency that is not zvolt's. The text says which, and how.
    Wait(String),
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
    if let Some(foreign) = snapshots.iter().find(|s| owner(s) == Owner::Foreign) {
        return Next::Wait(format!(
            "it has a snapshot that zvolt has not made: zfs destroy {}, once nobody needs it",
            foreign.name
        ));
    }
    let is_wanted = |s: &&SnapshotAndClones| owner(s) == Owner::Object && !s.is_deferred;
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

/// Moves a zvol to the place for deleted volumes. It then takes only the space that its snapshots need.
fn keep_for_snapshots(volume: &Volume, newest: &zfs::Snapshot) -> [DatasetAct; 3] {
    let (pool, handle) = (&volume.spec.pool, &volume.metadata.name);
    let dataset = volume.dataset();
    [
        DatasetAct::Unreserve {
            dataset: dataset.clone(),
        },
        DatasetAct::Rollback {
            snapshot: newest.name.clone(),
        },
        DatasetAct::KeepDeleted {
            from: dataset,
            to: names::deleted_zvol(pool, handle, &volume.metadata.uid),
        },
    ]
}

/// Whether the agent still has work for a volume. From a deleted one it may have removed its finalizer already.
pub(super) fn needs_agent(volume: &Volume) -> bool {
    !volume.is_deleting() || volume.metadata.finalizers.iter().any(|f| f == FINALIZER)
}

/// Records in which pool a volume is made, before anything is made. Its deletion then waits for that pool, also if it never becomes
/// Ready. One without this record has nothing in any pool, and can go at once.
pub(super) fn record_pool(volume: &Volume, pool: &PoolState) -> Option<VolumeStep> {
    volume.status.pool_guid.is_none().then(|| {
        VolumeStep::status(VolumeStatus {
            pool_guid: Some(pool.guid.to_string()),
            ..volume.status.clone()
        })
    })
}

/// Plans the deletion of a volume that no host has any more: removes its zvol, then the agent's finalizer.
pub(super) fn plan(volume: &Volume, seen: &ObservedVolume, site: &Site) -> Result<Plan, Failure> {
    let is_retained = volume.spec.deletion_policy == DeletionPolicy::Retain;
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
            return Ok(go_on_after(release.into()));
        }
    }
    if is_retained {
        return Ok(Plan::Finish(keep_key.into_iter().collect()));
    }
    let key = storage.pool.as_ref().and_then(|pool| own_key(volume, pool));
    let Some(found) = found else {
        return Ok(Plan::Finish(finish_without_dataset(volume, key)));
    };
    let Some(dependents) = &seen.dependents else {
        return Ok(Plan::ObserveSnapshots);
    };
    let dataset = volume.dataset();
    let not_yet = |why: &str| {
        let (dataset, node) = (volume.dataset(), &site.node);
        let message = format!("{dataset} on {node} is not destroyed yet: {why}");
        Failure::transient(reason::BUSY, message)
    };
    Ok(match next(&dataset, dependents) {
        Next::Act(act) => go_on_after(act),
        Next::Wait(why) => return Err(not_yet(&why)),
        // ZFS does not rename a clone that has the key of another volume. As the origin, it has the key itself.
        Next::Keep(_) if let Some(origin) = origin_with_key(&dataset, found) => {
            // The promotion would take that dataset's snapshots, and make it depend on this one.
            if !is_ours(&origin, None) {
                return Err(not_yet(&format!(
                    "it has the key of {origin}, which zvolt has not made, and so stays until its own snapshots are deleted"
                )));
            }
            let promotion = DatasetAct::Promote {
                from: origin,
                clone: dataset,
            };
            go_on_after(promotion.into())
        }
        Next::Keep(newest) => Plan::Finish(
            keep_for_snapshots(volume, newest)
                .map(VolumeAct::from)
                .into(),
        ),
        Next::Destroy if is_key_unused(volume) => {
            let shredding = key.map(|key| KeyAct::Shred(key, Proof::NeverUsed).into());
            let acts = destroy(&dataset, found, None).into_iter();
            Plan::Finish(acts.chain(shredding).collect())
        }
        Next::Destroy => Plan::Finish(destroy(&dataset, found, key)),
    })
}

/// The dataset that this one is a clone of, if that or a further origin has the key of both.
fn origin_with_key(dataset: &str, found: &Dataset) -> Option<String> {
    let root = found.encryption_root.as_deref()?;
    let has_own_key = dataset == root || dataset.starts_with(&format!("{root}/"));
    let origin = found.origin.as_ref().filter(|_| !has_own_key)?;
    Some(names::split_snapshot(origin).0.to_owned())
}

/// Destroys a dataset, and then the key that was made for it. The note in the pool says that there is one, once the dataset does not.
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
            KeyAct::Shred(key, Proof::ForeignRoot(root)).into(),
        ],
        None => vec![
            KeyAct::Note(key.clone()).into(),
            destruction,
            KeyAct::Shred(key, Proof::Destroyed).into(),
        ],
    }
}

/// What is left to do for a volume whose dataset is not there. That alone does not show that its key may go.
fn finish_without_dataset(volume: &Volume, key: Option<OwnKey>) -> Vec<VolumeAct> {
    let status = &volume.status;
    let proof = match (status.was_ready, &status.pool_guid) {
        (true, _) => Proof::Missing,
        (false, None) => return Vec::new(),
        (false, Some(_)) if is_key_unused(volume) => Proof::NeverUsed,
        (false, Some(_)) => Proof::NeverCopied,
    };
    let shredding = key.map(|key| KeyAct::Shred(key, proof).into());
    shredding.into_iter().collect()
}

fn own_key(volume: &Volume, pool: &PoolState) -> Option<OwnKey> {
    let reference = volume.spec.encryption_key_ref.as_ref()?;
    OwnKey::new(pool, reference, &volume.metadata.uid)
}

/// Whether the key was made for this volume, and nobody has had the volume. A copy has the key of its source.
fn is_key_unused(volume: &Volume) -> bool {
    !volume.status.was_ready && !source::has_source(volume)
}

/// Carries out one act of the deletion. The rest is planned after another observation.
fn go_on_after(act: VolumeAct) -> Plan {
    Plan::Run(operation::DELETE, vec![VolumeStep::Act(act)])
}
