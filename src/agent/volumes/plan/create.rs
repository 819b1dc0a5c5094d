//! The properties of a new dataset. A single `lzc_create` writes them all, including those that identify its volume.

use super::{changes, record};
use crate::agent::host::properties::{KEY_ROTATION, PropertyList, property_name};
use crate::model::volume::Volume;

/// The native ZFS properties, without sizes and reservation. `volmode` and `snapdev` are inherited from the parent dataset, because setting
/// each on the zvol would cost another transaction group.
pub(super) fn native_properties(volume: &Volume) -> PropertyList {
    changes::zfs_properties(volume)
        .into_iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(property, value)| (property.to_owned(), value))
        .collect()
}

/// The user properties: those that say which volume the dataset belongs to, and its format record.
pub(super) fn user_properties(volume: &Volume, record: String) -> PropertyList {
    let spec = &volume.spec;
    let fs_type = volume.filesystem_name().unwrap_or("none");
    let mut properties = vec![
        (property_name("handle"), volume.metadata.name.clone()),
        (property_name("fstype"), fs_type.to_owned()),
        (
            property_name("version"),
            env!("CARGO_PKG_VERSION").to_owned(),
        ),
        (property_name("format"), record),
    ];
    properties.extend(record::properties(volume));
    if !spec.tuning.key_rotation.is_empty() {
        let label = spec.tuning.key_rotation.clone();
        properties.push((property_name(KEY_ROTATION), label));
    }
    properties
}
