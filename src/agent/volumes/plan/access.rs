//! Plans the end of a host's access, and the access of the storage host itself (rule 4).

use std::collections::BTreeSet;

use super::{Plan, steps_of};
use crate::agent::export::Export;
use crate::agent::host::zfs::DatasetAct;
use crate::agent::reconcile::operation;
use crate::agent::reconcile::steps::{VolumeAct, VolumeStep};
use crate::agent::volumes::status;
use crate::model::volume::{FsType, State, Volume};

/// Ends the access of hosts that must not have the volume any more; `None` when there are none. The consumer on the storage
/// host itself is removed last, in a plan of its own: the agent cannot cut it off, only wait until it has let go of the zvol,
/// and the fence of other hosts must not wait for that.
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
    let is_only_local = leaving.len() == 1 && local.is_some();
    match (is_only_local, local) {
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
    steps.extend(repair_filesystem(volume).filter(|_| is_only_local));
    Some(steps)
}

/// Repairs an ext4 filesystem that has recorded errors, once no host has the volume: the cause, such as a full pool, may be
/// gone, and the next user should find it intact. It runs after the status is written, so that the fence does not wait for it.
/// An import is left as it is.
pub(super) fn repair_filesystem(volume: &Volume) -> Option<VolumeStep> {
    let is_ext4 = volume.filesystem_on_zvol() == Some(FsType::Ext4);
    let is_unused = volume.status.mapped_initiators.is_empty() && !volume.is_deleting();
    let uuid = volume.status.filesystem_uuid;
    let uuid = uuid.filter(|_| is_ext4 && is_unused && !volume.is_imported())?;
    let dataset = volume.dataset();
    Some(VolumeStep::of(DatasetAct::RepairFilesystem {
        dataset,
        uuid,
    }))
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
    Plan::Run(operation::PUBLISH, vec![VolumeStep::status(status)])
}

/// Checks, before the first host is admitted, that the zvol is not mounted on the storage host. Someone may have mounted it by
/// hand, to rescue files, say, and would be a second writer (rule 4). A raw volume is not checked: LVM and the like open a zvol
/// on which they recognise their data, without writing to it.
pub(super) fn check_not_mounted_here(volume: &Volume) -> Option<VolumeStep> {
    let is_first = volume.status.published_initiators.is_empty();
    let is_mountable = volume.filesystem_on_zvol().is_some();
    (is_first && is_mountable).then(|| check_unused_here(volume))
}

/// Checks that nobody on the storage host uses the zvol.
fn check_unused_here(volume: &Volume) -> VolumeStep {
    VolumeStep::of(DatasetAct::CheckUnused {
        dataset: volume.dataset(),
        mode: volume.spec.volume_mode,
    })
}

/// The hosts that should have the volume, by host NQN; the storage host itself may be one of them.
pub(super) fn mapped_hosts(volume: &Volume) -> impl Iterator<Item = String> {
    let mapped = volume.status.mapped_initiators.iter();
    mapped
        .filter(|_| !volume.is_deleting())
        .map(|m| m.initiator_id.clone())
}
