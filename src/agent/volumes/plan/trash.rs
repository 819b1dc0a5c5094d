//! Plans how a dataset enters the trash, when it is destroyed there, and how it comes back (rules 15 and 16).

use zvolt_kernel::zfs::{Destroy, SnapshotAndClones};

use super::delete::{self, Next};
use super::kind;
use crate::agent::host::aside::{ASIDE, Aside, Cause, PURGE, Purge};
use crate::agent::host::copy_record::COPY;
use crate::agent::host::dataset::Dataset;
use crate::agent::host::properties::{ARRIVAL, property_name};
use crate::agent::host::snapshots::{Dependents, Owner, SnapshotAct, owner};
use crate::agent::host::zfs::DatasetAct;
use crate::agent::reconcile::steps::VolumeAct;
use crate::agent::reconcile::trash::State;
use crate::model::volume::copies::parse_interval;
use crate::model::volume::{DeletionPolicy, Volume, VolumeMode};

fn has_trash(volume: &Volume) -> bool {
    volume.spec.deletion_policy == DeletionPolicy::Trash && volume.status.was_ready
}

/// How long the data of a deleted volume is kept; `None` for no limit.
pub(crate) fn seconds_for_data(volume: &Volume) -> Option<u64> {
    match has_trash(volume) {
        true => parse_interval(&volume.spec.tuning.keep_deleted).map(|time| time.as_secs()),
        false => Some(0),
    }
}

/// How long the key of a deleted volume is kept at least; `None` if it goes with the data.
pub(super) fn seconds_for_key(volume: &Volume) -> Option<u64> {
    let text = &volume.spec.tuning.keep_deleted_key;
    (has_trash(volume) && !text.is_empty())
        .then(|| parse_interval(text).map_or(u64::MAX, |time| time.as_secs()))
}

/// The acts that put the dataset of a deleted volume into the trash.
pub(super) fn set_aside(volume: &Volume, found: &Dataset, record: Aside) -> Vec<VolumeAct> {
    let dataset = volume.dataset();
    let mut acts = Vec::from_iter(kind::of(volume).release_retained());
    if volume.is_zvol() {
        // A zvol must not lose its device under somebody's rescue work. The check for raw volumes would need the host's PID namespace.
        acts.push(
            DatasetAct::CheckUnused {
                dataset: dataset.clone(),
                mode: VolumeMode::Filesystem,
            }
            .into(),
        );
        acts.push(
            DatasetAct::CheckNotUsedByHand {
                dataset: dataset.clone(),
            }
            .into(),
        );
    }
    acts.push(VolumeAct::SetAside {
        dataset,
        found: Box::new(found.clone()),
        record,
    });
    acts
}

/// The state of a dataset whose deletion has not begun; `None` once its time is up, or it is purged.
pub(crate) fn state_if_kept(found: &Dataset, record: &Aside) -> Option<State> {
    match (record.seconds_left, Purge::of(found, record)) {
        (Some(0), _) | (_, Some(_)) => None,
        (Some(_), None) => Some(State::Kept),
        (None, None) => Some(State::Waiting),
    }
}

/// What a pool's setting says about the foreign snapshots that were taken of a replica or after a deletion.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LateSnapshots {
    Stay,
    MayGo,
}

/// The next step in the deletion of a dataset in the trash, and its state meanwhile.
pub(crate) fn next<'a>(
    name: &str,
    found: &Dataset,
    record: &Aside,
    dependents: &'a Dependents,
    late: LateSnapshots,
) -> (Next<'a>, State) {
    let are_all_given_up = Purge::of(found, record) == Some(Purge::ForeignSnapshots);
    let may_go = |s: &&SnapshotAndClones| {
        let is_given_up = are_all_given_up
            || (late == LateSnapshots::MayGo && s.createtxg > record.served_until_txg);
        is_given_up && owner(s) == Owner::Foreign && s.holds == 0 && s.clones.is_empty()
    };
    let next = match dependents.snapshots.iter().find(may_go) {
        Some(foreign) => Next::Act(
            SnapshotAct::Destroy {
                snapshot: foreign.name.clone(),
                when: Destroy::Now,
            }
            .into(),
        ),
        None => delete::next_for_kept(name, dependents),
    };
    let stays_anyway =
        record.cause == Cause::Snapshots && dependents.snapshots.iter().any(delete::is_wanted);
    let state = match next {
        Next::Wait(_) | Next::Keep(_) if stays_anyway => State::Snapshots,
        Next::Wait(_) => State::Held,
        Next::Act(_) | Next::Keep(_) | Next::Destroy => State::Deleting,
    };
    (next, state)
}

/// The acts that make a dataset in the trash that of this volume. It is set aside until the last of them.
pub(crate) fn take_out(volume: &Volume, name: &str, found: &Dataset) -> Vec<DatasetAct> {
    let to = volume.dataset();
    let mut acts = Vec::from_iter((name != to).then(|| DatasetAct::Rename {
        from: name.to_owned(),
        to: to.clone(),
    }));
    // Without the record of a copy, it begins a lineage of its own.
    let records = [
        ("handle", volume.metadata.name.as_str()),
        ("name", &volume.spec.vol_name),
        ("uid", &volume.metadata.uid),
        (COPY, ""),
        (ARRIVAL, ""),
        (PURGE, ""),
        (ASIDE, ""),
    ];
    let device = found.volsize.map(|_| ("volmode".to_owned(), "dev"));
    for (property, value) in device
        .into_iter()
        .chain(records.map(|(key, value)| (property_name(key), value)))
    {
        if found.own.get(&property).map_or("", String::as_str) != value {
            acts.push(DatasetAct::Set {
                dataset: to.clone(),
                guid: found.guid,
                property,
                value: value.to_owned(),
            });
        }
    }
    acts
}
