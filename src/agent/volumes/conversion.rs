//! Looks for the filesystem on a raw volume that is to be [converted](crate::model::volume::conversion). It only reads the device.

use zvolt_kernel::block;
use zvolt_kernel::probe::{self, Content};

use super::status;
use crate::agent::host::Host;
use crate::agent::host::failure::Failure;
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
    match probe::superblock(&file, &zvol.device)? {
        Content::Zeros => answer.other_content = "only zeros at its start".into(),
        Content::Foreign(what) => answer.other_content = what,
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
        Content::Filesystem(found) => {
            answer.fs_type = FsType::parse(found.kind.name());
            answer.uuid = Some(found.uuid);
        }
    }
    Ok(answer)
}
