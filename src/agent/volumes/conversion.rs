//! Looks for the filesystem on a raw volume that is to be [converted](crate::model::volume::conversion). It only reads the device.

use zvolt_kernel::block;
use zvolt_kernel::probe::{self, Content};

use super::plan::observed::ObservedVolume;
use super::plan::{Plan, preconditions};
use super::startup_pools::StartupPools;
use super::status;
use crate::agent::host::Host;
use crate::agent::host::dataset::Format;
use crate::agent::host::failure::Failure;
use crate::agent::host::properties::{PARTIAL_IMAGE, property_name};
use crate::agent::host::zfs::DatasetAct;
use crate::agent::reconcile::object::Planned;
use crate::agent::reconcile::operation;
use crate::agent::reconcile::pass::Pass;
use crate::agent::reconcile::steps::{VolumeStep, Work};
use crate::model::volume::conversion::Probe;
use crate::model::volume::{FsType, Volume};
use crate::ops::Step as _;
use crate::store::Store;

impl<S: Store, H: Host> Pass<'_, S, H> {
    /// Keeps track of whether a converted volume was ever mounted, and records that it is raw again. Returns what must precede `next`.
    pub(super) fn follow_conversion(
        &mut self,
        volume: &Volume,
        next: &Plan,
    ) -> Result<Planned<Volume>, Failure> {
        let Some(probe) = volume
            .status
            .probe
            .as_deref()
            .filter(|probe| probe.mount_stamp.is_some())
        else {
            return Ok(None);
        };
        if volume.current_probe().is_some()
            || !volume.status.published_initiators.is_empty()
            || matches!(next, Plan::Run(operation::FENCE, _))
            || volume.is_held_for_move()
            || volume.is_deleting()
        {
            return Ok(None);
        }
        let reconciler = self.reconciler;
        let name = volume.dataset();
        let timeline = &mut self.operation.timeline;
        let seen = reconciler.observe_storage(
            volume,
            ObservedVolume::default(),
            &StartupPools::default(),
            timeline,
        )?;
        let storage = seen.storage.unwrap_or_default();
        let (_, dataset) = preconditions::check_identity(volume, &storage, &reconciler.site)?;
        let Some(dataset) = dataset else {
            return Ok(None);
        };
        let run = |step| Work::Run(operation::PUBLISH, vec![step]);
        if volume.filesystem_on_zvol().is_none() {
            let is_recorded = dataset
                .filesystem()
                .is_some_and(|uuid| Some(uuid) == probe.uuid);
            let act = DatasetAct::RecordFormat {
                dataset: name,
                record: Format::RAW.to_owned(),
            };
            return Ok(is_recorded.then(|| run(VolumeStep::of(act))));
        }
        let mut now = Probe {
            may_be_mounted: !volume.status.mapped_initiators.is_empty(),
            ..probe.clone()
        };
        if probe.may_be_mounted {
            // The volume's plan loads the key.
            if dataset.locked_by.is_some() {
                return Ok(None);
            }
            let found = timeline.step("zvol.probe", || {
                reconciler.host.superblock(&name, self.deadline)
            })?;
            if found.map(|found| found.mount_stamp.to_string()) != probe.mount_stamp {
                now.mount_stamp = None;
                now.may_be_mounted = false;
            }
        }
        let mut wanted = volume.status.clone();
        wanted.probe = Some(Box::new(now));
        Ok((wanted != volume.status).then(|| run(VolumeStep::status(wanted))))
    }

    /// Answers `spec.wantsFilesystem`, if an answer is due. The volume must have no work left but changes of its spec.
    pub(super) fn answer_probe(&mut self, volume: &Volume) -> Result<Planned<Volume>, Failure> {
        // A change comes first, unless it was refused. The plan has checked that the dataset is this volume's, unless a move holds it.
        let is_due = volume.spec.wants_filesystem
            && volume.filesystem_name().is_none()
            && volume.current_probe().is_none()
            && volume.status.mapped_initiators.is_empty()
            && volume.status.published_initiators.is_empty()
            && status::is_ready(volume)
            && (status::is_current(volume) || status::was_refused(volume))
            && !volume.is_held_for_move()
            && !volume.is_deleting();
        if !is_due {
            return Ok(None);
        }
        let reconciler = self.reconciler;
        self.operation
            .switch_to(operation::PUBLISH, &reconciler.journal);
        // A raw volume becomes Ready before its device has appeared.
        let (dataset, deadline) = (volume.dataset(), self.deadline);
        let appear = DatasetAct::WaitForDevice { dataset };
        let wait = || reconciler.host.act_on_dataset(&appear, deadline);
        self.operation.timeline.step(appear.name(), wait)?;
        let read = || read_probe(&reconciler.host, volume);
        let found = self.operation.timeline.step("zvol.probe", read)?;
        self.renew_deadline();
        let mut wanted = volume.status.clone();
        wanted.probe = Some(Box::new(found));
        Ok(Some(Work::Run(
            operation::PUBLISH,
            vec![VolumeStep::status(wanted)],
        )))
    }
}

fn read_probe(host: &impl Host, volume: &Volume) -> Result<Probe, Failure> {
    let dataset = volume.dataset();
    let Some(zvol) = host.hold_zvol(&dataset) else {
        return Err(Failure::kernel(format!(
            "{dataset} cannot be searched for a filesystem, because it has no device or its pool is suspended: see zpool status"
        )));
    };
    let file = block::open(&zvol.device)?;
    // Drop the page cache first, because the target's writes bypass it.
    block::flush(&file, &zvol.device)?;
    let bytes = block::size_bytes(&file, &zvol.device)?;
    let mut answer = Probe {
        generation: volume.metadata.generation,
        ..Probe::default()
    };
    let is_partial = host
        .dataset(&dataset)?
        .is_some_and(|found| found.property(PARTIAL_IMAGE).is_some());
    match probe::superblock(&file, &zvol.device)? {
        Content::Zeros => answer.other_content = "only zeros at its start".into(),
        Content::Foreign(what) => answer.other_content = what,
        Content::Filesystem(_) if is_partial => {
            answer.other_content = format!(
                "what may be only a part of an image, because it has failed over to a time when a node had it (once you know that the \
                 image is complete, run zfs inherit {} {dataset})",
                property_name(PARTIAL_IMAGE)
            );
        }
        // No node would mount it, and after a conversion the agent would repair it without being asked.
        Content::Filesystem(found) if found.has_errors => {
            answer.other_content = "an ext4 that has errors, and needs e2fsck".into();
        }
        Content::Filesystem(found) if found.size_bytes > bytes => {
            answer.other_content = format!(
                "only the first {bytes} bytes of a filesystem of {} bytes",
                found.size_bytes
            );
        }
        // The first mount grows the filesystem over whatever lies behind it.
        Content::Filesystem(found) => {
            match probe::find_data_at_end(&file, &zvol.device, found.size_bytes..bytes)? {
                Some(at) => {
                    answer.other_content = format!(
                        "a filesystem that ends at byte {}, and other data at byte {at}, such as the metadata of md or DRBD (zero \
                     the rest of the device if nothing needs that)",
                        found.size_bytes
                    );
                }
                None => {
                    answer.fs_type = FsType::parse(found.kind.name());
                    answer.uuid = Some(found.uuid);
                    answer.mount_stamp = Some(found.mount_stamp.to_string());
                }
            }
        }
    }
    Ok(answer)
}
