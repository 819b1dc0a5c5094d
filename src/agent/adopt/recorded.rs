//! Fills in a Volume's spec from the record on its dataset. A setting that is not recorded gets a value that cannot cause data loss.

use zvolt_kernel::zfs::Properties;

use crate::agent::host::properties::property_name;
use crate::agent::volumes::plan::record::{Record, SPEC};
use crate::agent::volumes::plan::sharing::ACCESS_MODE;
use crate::model::volume::{DeletionPolicy, VolumeSpec, VolumeType};

/// Completes a spec that so far contains only what ZFS itself reports. Returns a note for each assumption that had to be made.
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

/// Gives a replica the deletion policy `Retain`, and returns a note if that is a change. The recorded policy may be out of date. Also, the
/// original may still exist and use the same key, which deleting the replica would destroy.
pub(super) fn retain_replica(spec: &mut VolumeSpec) -> Option<String> {
    let recorded = std::mem::replace(&mut spec.deletion_policy, DeletionPolicy::Retain);
    (recorded != DeletionPolicy::Retain).then(|| {
        "it is a replica, so it gets the deletionPolicy Retain: deleting the volume leaves its dataset and its key".to_owned()
    })
}
