//! Plans fences, and the access of pods on the storage host itself, the *local consumer* (rule 4). As in NVMe, a *host* here is a machine
//! that uses the volume.

use std::collections::BTreeSet;

use super::{Plan, steps_of};
use crate::agent::export::Export;
use crate::agent::host::zfs::DatasetAct;
use crate::agent::reconcile::operation;
use crate::agent::reconcile::steps::{VolumeAct, VolumeStep};
use crate::agent::volumes::status;
use crate::model::volume::{State, Volume, VolumeType};

/// Fences the hosts that must no longer access the volume; `None` if there are none. The local consumer is removed last, in a separate
/// plan. The agent cannot cut it off and has to wait until it closes the zvol, which must not delay fencing other hosts.
pub(super) fn fence(
    volume: &Volume,
    export: &impl Export<Act: Into<VolumeAct>>,
) -> Option<Vec<VolumeStep>> {
    let status = &volume.status;
    let mapped: BTreeSet<String> = mapped_hosts(volume).collect();
    let fence = export.fence();
    let mut leaving = fence.hosts;
    let published = status.published_initiators.iter();
    leaving.extend(published.filter(|host| !mapped.contains(*host)).cloned());
    let mut steps: Vec<VolumeStep> = steps_of(fence.acts).collect();
    let local = volume
        .local_consumer()
        .filter(|local| leaving.contains(local));
    let is_only_local_leaving = leaving.len() == 1 && local.is_some();
    match (is_only_local_leaving, local) {
        (true, _) => steps.push(check_unused_here(volume)),
        (false, Some(local)) => drop(leaving.remove(&local)),
        (false, None) => {}
    }
    if leaving.is_empty() {
        return None;
    }
    let mut published = status.published_initiators.clone();
    published.retain(|host| !leaving.contains(host));
    let mut admissions = volume.admissions();
    admissions.retain(|a| !leaving.contains(a.host()));
    let mut status = status::admitted(volume, published, admissions);
    if volume.is_deleting() {
        status.state = State::Deleting;
    }
    steps.push(VolumeStep::status(status));
    Some(steps)
}

/// Admits the consumer on the storage host itself. It needs no export, so the status is all that changes.
pub(super) fn admit_local_consumer(volume: &Volume) -> Plan {
    let Some(local) = volume.local_consumer() else {
        return Plan::Nothing;
    };
    let published = &volume.status.published_initiators;
    if published.contains(&local) || !mapped_hosts(volume).any(|host| host == local) {
        return Plan::Nothing;
    }
    let mut published = published.clone();
    published.push(local);
    published.sort();
    let status = status::admitted(volume, published, volume.admissions());
    let steps = check_not_used_by_hand(volume).into_iter();
    Plan::Run(
        operation::PUBLISH,
        steps.chain([VolumeStep::status(status)]).collect(),
    )
}

/// Before the first host is admitted, checks that the zvol is not mounted on the storage host. Someone may have mounted it by hand, for
/// example to rescue files, and would be a second writer (rule 4).
pub(super) fn check_not_mounted_here(volume: &Volume) -> Option<VolumeStep> {
    let is_first = volume.status.published_initiators.is_empty();
    let is_mountable = volume.filesystem_on_zvol().is_some();
    (is_first && is_mountable).then(|| check_unused_here(volume))
}

/// The same for a raw volume, also before a pod of the storage host gets it. Only `zvolt attach` and mounts count, because tools such as
/// LVM open any zvol on which they recognise their data, without writing to it.
pub(super) fn check_not_used_by_hand(volume: &Volume) -> Option<VolumeStep> {
    let is_first = volume.status.published_initiators.is_empty();
    let is_raw =
        volume.spec.volume_type == VolumeType::Block && volume.filesystem_on_zvol().is_none();
    let dataset = volume.dataset();
    (is_first && is_raw).then(|| VolumeStep::of(DatasetAct::CheckNotUsedByHand { dataset }))
}

/// Before an admission is replaced, checks that the storage host does not use the zvol behind the store's back: by hand, or for a pod that
/// a restored store does not know. Such a pod may have a raw volume, so every user counts where the admission had `ended`.
pub(super) fn check_before_replacement(volume: &Volume, has_ended: bool) -> Option<VolumeStep> {
    if volume
        .local_consumer()
        .is_some_and(|local| volume.is_published(&local))
    {
        return None;
    }
    let dataset = volume.dataset();
    Some(match has_ended || volume.filesystem_on_zvol().is_some() {
        true => check_unused_here(volume),
        false => VolumeStep::of(DatasetAct::CheckNotUsedByHand { dataset }),
    })
}

/// Checks that nobody on the storage host uses the zvol.
fn check_unused_here(volume: &Volume) -> VolumeStep {
    VolumeStep::of(DatasetAct::CheckUnused {
        dataset: volume.dataset(),
        mode: volume.spec.volume_mode,
    })
}

/// The NQNs of the hosts that should have access to the volume. The storage host itself may be one of them.
pub(super) fn mapped_hosts(volume: &Volume) -> impl Iterator<Item = String> {
    let mapped = volume.status.mapped_initiators.iter();
    mapped
        .filter(|_| !volume.is_deleting())
        .map(|m| m.initiator_id.clone())
}
