//! Disables namespaces, and marks those that the kernel may never free.
//!
//! Up to Linux 6.12, each request that meets a disabled namespace leaks a reference to it (`nvmet_subsys_nsid_exists`). If the namespace is
//! enabled again, the removal of its directory no longer disables it, and its device stays open until the next boot. The mark is the
//! sticky bit of that directory, so it outlasts this process.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::apply::write_and_read_back;
use super::{Error, Outcome};
use crate::attr;

const STICKY: u32 = 0o1000;

/// Notes that a host may send a request to the namespace in `dir` while it is disabled.
pub(super) fn mark(dir: &Path) -> Result<(), Error> {
    Ok(attr::set_mode(dir, STICKY | 0o755)?)
}

/// Whether the namespace must be disabled before its directory is removed.
pub(super) fn is_marked(dir: &Path) -> bool {
    fs::metadata(dir).is_ok_and(|found| found.mode() & STICKY != 0)
}

/// Disables the namespace in `dir`, if it exists, and waits until its requests have ended.
pub(super) fn disable(dir: &Path) -> Result<Outcome, Error> {
    let enable = dir.join("enable");
    let Some(found) = attr::read_if_present(&enable)? else {
        return Ok(Outcome::Unchanged);
    };
    mark(dir)?;
    // We write even if it reads 0: it does so as soon as an earlier call has begun to wait.
    write_and_read_back(&enable, "0")?;
    Ok(if found == "0" {
        Outcome::Unchanged
    } else {
        Outcome::Changed
    })
}
