//! Plans the steps that bring a volume from its observed state to its spec. Does no I/O.
//!
//! A plan may cover only part of the work. For example, the plan of a fence ends once the status records the fence. The caller observes and
//! plans again until nothing is left to do.

mod access;
pub(crate) mod changes;
mod create;
pub(crate) mod delete;
pub(crate) mod ended;
pub(crate) mod kind;
pub(crate) mod observed;
pub(crate) mod preconditions;
pub(crate) mod promotion;
mod quota;
pub(crate) mod record;
pub(crate) mod restoration;
mod restored;
pub(crate) mod sharing;
pub(crate) mod source;
mod stale;
#[cfg(test)]
mod tests;
pub(crate) mod trash;
pub(crate) mod write_cache;

use std::collections::BTreeSet;

use zvolt_kernel::zfs::PoolState;

use self::access::{
    admit_local_consumer, check_not_mounted_here, check_not_used_by_hand, fence, mapped_hosts,
};
use self::observed::ObservedVolume;
use self::preconditions::Content;
use super::status::{self, Changes, Exported};
use crate::agent::export::nfs::NfsExport;
use crate::agent::export::nvme::plan::NvmeExport;
use crate::agent::export::{Export, HostPhase};
use crate::agent::host::dataset::{Dataset, Format};
use crate::agent::host::failure::Failure;
use crate::agent::host::site::Site;
use crate::agent::host::zfs::DatasetAct;
use crate::agent::reconcile::operation;
use crate::agent::reconcile::steps::{VolumeAct, VolumeStep};
use crate::model::volume::{Volume, VolumeType, reason};

fn steps_of(acts: Vec<impl Into<VolumeAct>>) -> impl Iterator<Item = VolumeStep> {
    acts.into_iter().map(VolumeStep::of)
}

/// What to do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Plan {
    /// Nothing: the volume is as it should be.
    Nothing,
    /// Observe the pool and the dataset, and plan again: the state of the export is not enough to choose the next step.
    ObserveStorage,
    /// Observe the snapshot or volume that this one is made from, and plan again.
    ObserveSource,
    /// Observe the dataset's snapshots, and plan again: clones may depend on them.
    ObserveSnapshots,
    /// Allocate this many namespace IDs that were never used, and plan again.
    AllocateNamespaceIds(usize),
    /// Run these steps, which belong to this [`operation`].
    Run(&'static str, Vec<VolumeStep>),
    /// Carry out these last acts for a deleted volume, and remove the finalizer of its object.
    Finish(Vec<VolumeAct>),
    /// Report that a spec change is impossible. The volume remains usable as it is.
    Refuse(Failure),
}

/// The operation that a volume's next step most likely belongs to. Failures before any step are reported under it.
pub fn likely_operation(volume: &Volume) -> &'static str {
    if volume.is_deleting() {
        operation::DELETE
    } else if volume.status.was_ready {
        operation::CONVERGE
    } else {
        operation::CREATE
    }
}

/// Plans what to do next for a volume.
pub fn plan(volume: &Volume, seen: &ObservedVolume, site: &Site) -> Result<Plan, Failure> {
    match volume.spec.volume_type {
        VolumeType::Block => {
            let export = NvmeExport::new(volume, &seen.export, site);
            plan_with(&export, volume, seen, site)
        }
        VolumeType::Filesystem => {
            let export = NfsExport::new(volume, &seen.shares, site);
            plan_with(&export, volume, seen, site)
        }
    }
}

fn plan_with(
    export: &impl Export<Act: Into<VolumeAct>>,
    volume: &Volume,
    seen: &ObservedVolume,
    site: &Site,
) -> Result<Plan, Failure> {
    if !delete::needs_agent(volume) {
        return Ok(Plan::Nothing);
    }
    // If this is interrupted, a fence would take the inaccessible namespaces for its own, and the loss would not be reported.
    if let Some(plan) = stale::cut_off(volume, seen) {
        return Ok(plan);
    }
    // Fence first, and without observing the storage, because a node must be cut off even if the pool has failed.
    if let Some(steps) = fence(volume, export) {
        return Ok(Plan::Run(operation::FENCE, steps));
    }
    let removal = export.remove_fenced();
    if !removal.is_empty() {
        return Ok(Plan::Run(operation::FENCE, steps_of(removal).collect()));
    }
    // `agent::copies` changes the status when it is done.
    if volume.is_held_for_move() || (volume.is_deleting() && !volume.status.copies.is_empty()) {
        return Ok(Plan::Nothing);
    }
    if volume.is_deleting() {
        if let Some(plan) = record::before_deletion(volume, seen, site) {
            return Ok(plan);
        }
        return delete::plan(volume, seen, site);
    }
    preconditions::check_supported(volume)?;
    // Wait until the import has written the status. Until then, the zvol would look like one that still has to be created.
    if volume.is_imported() && !volume.status.was_ready {
        return Ok(Plan::Nothing);
    }
    let is_settled =
        status::is_ready(volume) && status::is_current(volume) && volume.status.pool_guid.is_some();
    if is_settled
        && export.is_converged()
        && !seen.must_check_write_cache
        && !changes::has_drifted(volume)
    {
        return Ok(admit_local_consumer(volume));
    }
    let Some(storage) = &seen.storage else {
        return Ok(Plan::ObserveStorage);
    };
    if volume.is_restored() {
        return restored::plan(volume, storage, site);
    }
    let (pool, dataset) = preconditions::check_storage(volume, storage, site)?;
    // An edit by hand may have dropped the pool's GUID. A share cannot be exported without it, and no volume follows its pool.
    if let Some(step) = delete::record_pool(volume, pool).filter(|_| volume.status.was_ready) {
        return Ok(Plan::Run(operation::CONVERGE, vec![step]));
    }
    if let Err(failure) = preconditions::check_unlocked(dataset, site) {
        if !volume.is_encrypted() {
            return Err(failure);
        }
        let dataset = volume.dataset();
        let steps = vec![VolumeStep::of(DatasetAct::LoadKey { dataset })];
        return Ok(Plan::Run(likely_operation(volume), steps));
    }
    match dataset {
        None => plan_creation(volume, pool, seen, site),
        Some(dataset) => plan_for_dataset(export, volume, (pool, dataset), seen, site),
    }
}

/// Plans the creation of the volume's dataset.
fn plan_creation(
    volume: &Volume,
    pool: &PoolState,
    seen: &ObservedVolume,
    site: &Site,
) -> Result<Plan, Failure> {
    preconditions::check_base(volume, seen.base.as_ref(), site)?;
    preconditions::check_node_secrets(volume, site)?;
    preconditions::check_networks(volume, site)?;
    let kind = kind::of(volume);
    kind.check_flushes_work(None, site)?;
    let act = match (source::has_source(volume), &seen.source) {
        (false, _) => kind.create()?.into(),
        (true, None) => return Ok(Plan::ObserveSource),
        (true, Some(source)) => source::next_act(volume, pool, source, site)?,
    };
    let mut steps = Vec::from_iter(delete::record_pool(volume, pool));
    steps.push(VolumeStep::Act(act));
    Ok(Plan::Run(operation::CREATE, steps))
}

/// Prepares the dataset, exports it, writes the status, and last applies changes of the spec.
fn plan_for_dataset(
    export: &impl Export<Act: Into<VolumeAct>>,
    volume: &Volume,
    (pool, dataset): (&PoolState, &Dataset),
    seen: &ObservedVolume,
    site: &Site,
) -> Result<Plan, Failure> {
    let kind = kind::of(volume);
    if let Some(plan) = kind.replace_admissions(dataset, seen, site) {
        return Ok(plan);
    }
    let flushes_work = kind.check_flushes_work(Some(dataset), site);
    let changes = flushes_work
        .and_then(|()| changes::steps(volume, dataset))
        .map(|steps| write_cache::with_record(steps, volume, dataset, site));
    if !volume.status.was_ready {
        // The volume becomes Ready only with the properties and the size that the spec asks for.
        let steps = changes.clone()?;
        if !steps.is_empty() {
            return Ok(Plan::Run(operation::CREATE, steps));
        }
    }
    let identity = volume.identity(pool.guid, dataset.guid);
    let (preparation, filesystem) = match preconditions::check_format(volume, dataset)? {
        Content::Raw | Content::Directory => (Vec::new(), None),
        Content::Filesystem(uuid) => (source::replay_journal(volume, dataset), Some(uuid)),
        Content::Converted(uuid) => {
            let act = DatasetAct::RecordFormat {
                dataset: volume.dataset(),
                record: Format::record(volume.spec.fs_type, uuid),
            };
            (vec![act], Some(uuid))
        }
        Content::Unformatted => kind.format(&identity)?,
    };
    if source::may_have_internal_snapshot(volume) {
        let Some(source) = &seen.source else {
            return Ok(Plan::ObserveSource);
        };
        if let Some(release) = source::release_internal_snapshot(source) {
            return Ok(Plan::Run(operation::CREATE, vec![VolumeStep::of(release)]));
        }
    }
    let mut steps: Vec<VolumeStep> = steps_of(preparation).collect();
    steps.extend(steps_of(export.build(HostPhase::Admitted)));
    steps.extend(steps_of(export.link(HostPhase::Admitted)));
    let is_repair = !steps.is_empty();
    let admission = export.build(HostPhase::Pending);
    steps.extend(check_not_mounted_here(volume).filter(|_| !admission.is_empty()));
    let local = volume.local_consumer();
    let local = mapped_hosts(volume).find(|host| Some(host) == local.as_ref());
    let admits = !admission.is_empty() || local.is_some();
    steps.extend(check_not_used_by_hand(volume).filter(|_| admits));
    steps.extend(steps_of(admission));
    steps.extend(steps_of(export.link(HostPhase::Pending)));
    let admissions = export.admissions();
    // `zvolt attach` sees the export from here on, but may have come since the first check. The node waits for the status.
    if !admissions.is_empty() {
        steps.extend(check_not_mounted_here(volume));
        steps.extend(check_not_used_by_hand(volume));
    }
    let remote = admissions.iter().map(|a| a.host().to_owned());
    let published: BTreeSet<String> = remote.chain(local).collect();
    let exported = Exported {
        pool,
        dataset,
        filesystem,
        published: published.into_iter().collect(),
        admissions,
        changes: match &changes {
            Ok(steps) if steps.is_empty() => Changes::Applied,
            _ => Changes::Pending,
        },
    };
    let wanted = status::ready(volume, exported, site, &seen.now);
    let changes_only_hosts = wanted
        == status::admitted(
            volume,
            wanted.published_initiators.clone(),
            wanted.admissions.clone(),
        );
    if let Some(bytes) = dataset.size()
        && volume.status.was_ready
        && volume.status.actual_capacity != Some(bytes)
    {
        steps.extend(steps_of(export.resize(bytes)));
    }
    if wanted != volume.status {
        steps.push(VolumeStep::status(wanted));
    }
    let operation = match volume.status.was_ready {
        false => operation::CREATE,
        true if !is_repair && changes_only_hosts => operation::PUBLISH,
        true if !is_repair && status::is_ready(volume) => operation::MODIFY,
        true => operation::CONVERGE,
    };
    // A node takes the size of its disk from any path, also from one to the other end of a move.
    let must_keep_size = dataset.size() < Some(volume.spec.capacity)
        && !volume.status.admissions.is_empty()
        && volume.status.copies.iter().any(|copy| copy.has_paths);
    Ok(
        match (steps.is_empty(), changes, &seen.export.admission_failure) {
            (false, ..) => Plan::Run(operation, steps),
            (true, _, Some(failure)) => return Err(failure.clone()),
            (true, Err(failure), _) => Plan::Refuse(failure),
            (true, Ok(changes), _) if changes.is_empty() || must_keep_size => Plan::Nothing,
            (true, Ok(changes), _) => Plan::Run(operation::MODIFY, changes),
        },
    )
}

/// The failure of a spec that cannot be met as it is.
pub(crate) fn bad_property(message: String) -> Failure {
    Failure::permanent(reason::BAD_PROPERTY, message)
}
