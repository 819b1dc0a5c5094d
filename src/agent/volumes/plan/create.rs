//! The properties of a new dataset or clone. They are all passed in the call that creates it, but ZFS writes them in a second step, so a
//! power cut can leave the dataset without them: see `is_unfinished`.

use super::{changes, record};
use crate::agent::host::properties::{KEY_ROTATION, PropertyList, property_name};
use crate::model::volume::Volume;

/// The native properties that zvols and filesystems share. The caller adds the size and the reservation. We leave out `volmode` and
/// `snapdev`: zvols inherit them, which saves a transaction group each.
pub(super) fn native_properties(volume: &Volume) -> PropertyList {
    changes::zfs_properties(volume)
        .into_iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(property, value)| (property.to_owned(), value))
        .collect()
}

/// The user properties: the volume's identity, its recorded spec, zvolt's version, the key rotation label, and `format`, which says whether
/// the volume is raw, formatted, or not formatted yet.
pub(super) fn user_properties(volume: &Volume, format_state: String) -> PropertyList {
    let spec = &volume.spec;
    let fs_type = volume.filesystem_name().unwrap_or("none");
    let mut properties = vec![
        (property_name("handle"), volume.metadata.name.clone()),
        (property_name("fstype"), fs_type.to_owned()),
        (
            property_name("version"),
            env!("CARGO_PKG_VERSION").to_owned(),
        ),
        (property_name("format"), format_state),
    ];
    properties.extend(record::properties(volume));
    if !spec.tuning.key_rotation.is_empty() {
        let label = spec.tuning.key_rotation.clone();
        properties.push((property_name(KEY_ROTATION), label));
    }
    properties
}
