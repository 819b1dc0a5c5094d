//! The differences between zvols and filesystem datasets that matter to plans. How nodes reach them is in [`crate::agent::export`].

mod filesystem;
mod zvol;

use uuid::Uuid;
use zvolt_kernel::zfs;

use self::filesystem::Filesystem;
use self::zvol::Zvol;
use super::Plan;
use super::observed::ObservedVolume;
use crate::agent::host::dataset::Dataset;
use crate::agent::host::failure::Failure;
use crate::agent::host::properties::PropertyList;
use crate::agent::host::site::Site;
use crate::agent::host::zfs::DatasetAct;
use crate::agent::reconcile::steps::VolumeAct;
use crate::model::names::Identity;
use crate::model::volume::{Volume, VolumeStatus, VolumeType};

/// A volume, as a zvol or as a filesystem dataset. Pure.
pub trait Kind {
    /// The act that creates the dataset with all its properties.
    fn create(&self) -> Result<DatasetAct, Failure>;
    /// The acts that prepare a dataset whose format record is pending, and the UUID of the filesystem that they make.
    fn format(&self, identity: &Identity) -> Result<(Vec<DatasetAct>, Option<Uuid>), Failure>;
    /// Checks that the volume can be a clone of `source`, which has this block size.
    fn check_block_size(&self, source: &str, block: &str) -> Result<(), Failure>;
    /// The native properties of a clone, and the block size if its reservation has to be computed.
    fn clone_properties(
        &self,
        origin: &zfs::Snapshot,
    ) -> Result<(PropertyList, Option<u64>), Failure>;
    /// The user properties that only this kind has in its record.
    fn recorded_properties(&self) -> PropertyList;
    /// The value of `sync` if the spec has none.
    fn default_sync(&self) -> &'static str;
    /// Whether the dataset may have a write-cache record, judging only from the Volume.
    fn may_have_cache_record(&self) -> bool;
    /// Refuses to make the volume write-back where ZFS would ignore its flushes.
    fn check_flushes_work(&self, dataset: Option<&Dataset>, site: &Site) -> Result<(), Failure>;
    /// The status, the reason and the message of the condition `Durable` while the volume is write-back.
    fn describe_write_back(&self, site: &Site) -> (&'static str, &'static str, String);
    /// Replaces the admissions that must not be exported again. For a zvol, it then updates the write-cache record (rule 14). Returns
    /// `None` if there is nothing to do.
    fn replace_admissions(
        &self,
        dataset: &Dataset,
        seen: &ObservedVolume,
        site: &Site,
    ) -> Option<Plan>;
    /// Writes the volume's device path and its additional portals into a status.
    fn set_paths(&self, status: &mut VolumeStatus, site: &Site);
    /// The act that frees the dataset of a retained volume for other users, if one is needed.
    fn release_retained(&self) -> Option<VolumeAct>;
}

/// The `Kind` implementation for this volume.
pub fn of(volume: &Volume) -> Box<dyn Kind + '_> {
    match volume.spec.volume_type {
        VolumeType::Block => Box::new(Zvol(volume)),
        VolumeType::Filesystem => Box::new(Filesystem(volume)),
    }
}
