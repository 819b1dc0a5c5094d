//! Pauses a namespace, so that hosts keep their requests until this or another target serves it.

use std::fs;
use std::path::Path;

use super::apply::write_and_read_back;
use super::disable::disable;
use super::hold_back::with_ana_group;
use super::observe::observe_namespace;
use super::{Error, ObservedNamespace, Outcome, Target};
use crate::module;

/// The ANA group of paused namespaces. For hosts it is inaccessible like that of fenced ones, but a namespace may leave it again.
pub(super) const PAUSED_ANA_GROUP: &str = "126";
/// The ANA group of new namespaces, which is accessible on every port.
pub(super) const DEFAULT_ANA_GROUP: &str = "1";

impl Target {
    /// Makes the target refuse new requests to a namespace until [`Self::converge_namespace`] resumes it. Requests that it has accepted
    /// continue. Does nothing when the namespace does not exist, or was made inaccessible.
    pub fn pause_namespace(&self, nqn: &str, nsid: u32) -> Result<Outcome, Error> {
        let dir = self.namespace_dir(nqn, nsid)?;
        match observe_namespace(&dir, nsid)? {
            Some(found) => converge_pause(&dir, &found, true),
            None => Ok(Outcome::Unchanged),
        }
    }

    /// Disables a namespace, waits until its requests have ended, and closes its device. Hosts drop this path to it. Does nothing when it
    /// does not exist.
    ///
    /// The kernel holds the target's global lock during the wait (`nvmet_ns_enable_store`), so pause the namespace first.
    pub fn disable_namespace(&self, nqn: &str, nsid: u32) -> Result<Outcome, Error> {
        disable(&self.namespace_dir(nqn, nsid)?)
    }
}

/// Pauses or resumes the namespace in `dir`. One that was made inaccessible stays so.
pub(super) fn converge_pause(
    dir: &Path,
    found: &ObservedNamespace,
    is_paused: bool,
) -> Result<Outcome, Error> {
    if found.is_inaccessible || found.is_paused == is_paused {
        return Ok(Outcome::Unchanged);
    }
    let group = if is_paused {
        PAUSED_ANA_GROUP
    } else {
        DEFAULT_ANA_GROUP
    };
    with_ana_group(dir, |path| write_and_read_back(path, group))?;
    Ok(Outcome::Changed)
}

/// Whether the target answers a request to a disabled namespace with a path error, so that the host tries another path
/// (`nvmet_req_find_ns`). Otherwise the application gets an I/O error.
///
/// That came with Linux 6.9, and with updates of older series. In those we look for a function of that change among the kernel's symbols,
/// which takes a moment and needs `nvmet` to be loaded. What cannot be read counts as no.
pub fn can_pause(proc: &Path) -> bool {
    let release = module::release(proc).unwrap_or_default();
    let numbers = release
        .split(['.', '-'])
        .map_while(|number| number.parse::<u32>().ok());
    numbers.ge([6, 9])
        || fs::read_to_string(proc.join("kallsyms"))
            .is_ok_and(|symbols| symbols.contains(" nvmet_subsys_nsid_exists"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_move_in_use_needs_linux_6_9_or_its_fix() {
        let proc = tempfile::tempdir().unwrap();
        fs::create_dir_all(proc.path().join("sys/kernel")).unwrap();
        for (release, symbols, expected) in [
            ("6.8.0-31-generic", "0 t nvmet_req_find_ns\t[nvmet]", false),
            ("6.6.40", "0 t nvmet_subsys_nsid_exists\t[nvmet]", true),
            ("6.9.0", "", true),
            ("6.12.57+deb13-amd64", "", true),
            ("7.0-rc1", "", true),
            ("junk", "", false),
        ] {
            fs::write(proc.path().join("sys/kernel/osrelease"), release).unwrap();
            fs::write(proc.path().join("kallsyms"), symbols).unwrap();
            assert_eq!(can_pause(proc.path()), expected, "{release}");
        }
    }
}
