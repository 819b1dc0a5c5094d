//! Brings back the devices of zvols after a failed export. Before 2.4.4, ZFS removes them first, and only then finds that the pool is busy.

use std::collections::BTreeSet;

use zvolt_kernel::zfs;

use crate::agent::host::failure::Failure;
use crate::agent::host::real::KernelHost;
use crate::agent::host::real::zfs_errors::zfs_failure;
use crate::model::names;
use crate::model::volume::reason;

const VOLMODE: &str = "volmode";

/// Makes ZFS create the missing devices of these zvols. They appear a little later.
pub(super) fn restore(host: &KernelHost, pool: &str, zvols: &[String]) -> Result<(), Failure> {
    let is_unlinked = |zvol: &&String| !host.zvols.has_linked_device(zvol);
    let mut unlinked = Vec::from_iter(zvols.iter().filter(is_unlinked));
    let has_lost_all = unlinked.len() == zvols.len();
    // An ordinary start must end here. What follows opens every zvol of the pool, and the pool may hang.
    unlinked.retain(|zvol| needs_device(host, zvol));
    if unlinked.is_empty() {
        return Ok(());
    }
    // That export may yet succeed. It would leave the new devices behind, and the next import would not replay their intent logs.
    if let Some(zvol) = host.zvols.find_being_removed(pool)? {
        return Err(Failure::transient(
            reason::BUSY,
            format!(
                "the export of pool {pool} waits for a process of this host to close zvol {zvol}"
            ),
        ));
    }
    let mut parents = BTreeSet::new();
    let mut restore_one = |zvol: &str| -> Result<(), Failure> {
        let parent = names::handle_of_zvol(zvol).and_then(|_| Some(zvol.rsplit_once('/')?.0));
        if parent.is_some_and(|parent| parents.contains(parent)) {
            return Ok(());
        }
        // Each write waits for the pool, so we prefer one for all zvols. But with `volmode=default`, ZFS also replaces the devices that
        // exist, even those in use.
        match parent.filter(|parent| has_lost_all && has_volmode_dev(host, parent)) {
            Some(parent) => {
                parents.insert(parent.to_owned());
                set_volmode_again(host, parent)
            }
            None if host.zvols.find(zvol)?.is_none() => set_volmode_again(host, zvol),
            None => Ok(()),
        }
    };
    for zvol in unlinked {
        if let Err(error) = restore_one(zvol) {
            tracing::warn!(%error, zvol, "a zvol that may have lost its device did not get a new one");
        }
    }
    Ok(())
}

fn has_volmode_dev(host: &KernelHost, dataset: &str) -> bool {
    let properties = host.zfs.properties(dataset);
    properties.is_ok_and(|all| all.get(VOLMODE).is_some_and(|mode| mode == "dev"))
}

/// A zvol that is hidden, locked or not created yet needs none. Nor does one that cannot be read, because it cannot be exported either.
fn needs_device(host: &KernelHost, zvol: &str) -> bool {
    match host.zfs.properties(zvol) {
        Ok(all) => {
            all.get(VOLMODE).is_none_or(|mode| mode != "none") && zfs::locked_by(&all).is_none()
        }
        Err(zfs::Error::NotFound { .. }) => false,
        Err(error) => {
            tracing::warn!(%error, zvol, "a zvol that may have lost its device could not be read");
            false
        }
    }
}

/// ZFS creates the missing devices below a dataset whenever its `volmode` is written, even with the value that it has.
fn set_volmode_again(host: &KernelHost, dataset: &str) -> Result<(), Failure> {
    let set = || {
        let local = host.zfs.properties_and_sources(dataset)?.own;
        let received = host.zfs.received_native_properties(dataset)?;
        match local.get(VOLMODE).or(received.get(VOLMODE)) {
            Some(mode) => host.zfs.set_property(dataset, VOLMODE, mode),
            None => host.zfs.inherit_property(dataset, VOLMODE),
        }
    };
    set().map_err(zfs_failure)
}
