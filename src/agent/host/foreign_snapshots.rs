//! The setting with which a person lets zvolt destroy other programs' snapshots of replicas and of deleted volumes (rule 15).

use super::failure::Failure;
use super::properties::property_name;
use super::zfs::Datasets;
use crate::model::names;

const PROPERTY: &str = "foreign-snapshots";
const DESTROY: &str = "destroy";

/// Whether the setting applies to this dataset. The nearest local value decides, and any other than `destroy` means no.
///
/// ZFS's own inheritance will not do, because it also passes on a value that came with a stream, and was meant for another pool.
pub(crate) fn may_destroy(host: &impl Datasets, dataset: &str) -> Result<bool, Failure> {
    // A volume's own properties travel with its copies, so the search begins at its parent.
    for name in names::ancestors(dataset).skip(1) {
        if let Some(found) = host.dataset(name)?
            && let Some(value) = found.property(PROPERTY)
        {
            return Ok(value == DESTROY);
        }
    }
    Ok(false)
}

/// The command that turns the setting on for the pool of this dataset.
pub(crate) fn command_to_allow(dataset: &str) -> String {
    let property = property_name(PROPERTY);
    format!("zfs set {property}={DESTROY} {}", names::pool_of(dataset))
}
