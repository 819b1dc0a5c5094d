//! Takes into a spec what the record of its dataset says. What the dataset does not say gets the value that can lose nothing.

use zvolt_kernel::zfs::Properties;

use crate::agent::host::properties::property_name;
use crate::agent::volumes::plan::record::{Record, SPEC};
use crate::agent::volumes::plan::sharing::ACCESS_MODE;
use crate::model::volume::{DeletionPolicy, VolumeSpec, VolumeType};

/// Completes a spec that has what ZFS itself tells. Returns a note for everything that had to be assumed.
pub(super) fn complete(spec: &mut VolumeSpec, properties: &Properties) -> Vec<String> {
    let mut notes = Vec::new();
    match Record::read(properties) {
        Some(Ok(record)) => notes.extend(record.restore(spec)),
        unknown => {
            spec.deletion_policy = DeletionPolicy::Retain;
            let why = match unknown {
                None => "it has no record of its Volume".to_owned(),
                Some(_) => format!("its {} cannot be read", property_name(SPEC)),
            };
            notes.push(format!(
                "{why}, so it gets the deletionPolicy Retain: deleting the volume leaves its dataset. Its source and its \
                 mkfsOptions are not known"
            ));
        }
    }
    let access = property_name(ACCESS_MODE);
    if spec.volume_type == VolumeType::Filesystem && !properties.contains_key(&access) {
        spec.nfs_export_access_mode = "ro".into();
        notes.push(format!(
            "it does not say whether nodes may write, so they may only read: to allow it, zfs set {access}=rw on this dataset \
             before it is adopted"
        ));
    }
    notes
}

/// The record of a replica is as old as the replica. And its original may still exist, with the same key, which a deletion would destroy.
pub(super) fn retain_replica(spec: &mut VolumeSpec) -> Option<String> {
    let recorded = std::mem::replace(&mut spec.deletion_policy, DeletionPolicy::Retain);
    (recorded != DeletionPolicy::Retain).then(|| {
        "it is a replica, so it gets the deletionPolicy Retain: deleting the volume leaves its dataset and its key".to_owned()
    })
}
