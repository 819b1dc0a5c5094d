//! Keeps the device numbers of raw write-back volumes from being used again (rule 14).
//!
//! A pod has a raw volume by its device number. After a lost write cache, the kernel gives the old namespace's number to the new
//! one, unless somebody still has the old one open. A program that opens its device again to call fsync would then get no error.
//! kubelet holds the device by a loop device; other orchestrators do not.
//!
//! It is the block device that is held. Linux frees the character device of a namespace too early if its last holder closes it.

use std::collections::HashMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Instant;

use zvolt_kernel::SysError;
use zvolt_kernel::block::{self, DevId};

use crate::node::Roots;
use crate::ops::Locked as _;
use crate::ops::bounded::bounded;

/// The devices that are held, by the pod's path.
#[derive(Debug, Default)]
pub(crate) struct Pins(Mutex<HashMap<PathBuf, File>>);

impl Pins {
    /// Holds the device that is published on `path`.
    pub(crate) fn hold(&self, roots: &Roots, device: DevId, path: &Path) -> Result<(), SysError> {
        let opened = block::node(&roots.sys, &roots.dev, device)?.open()?;
        let earlier = self.0.locked().insert(path.to_owned(), opened);
        drop(earlier);
        Ok(())
    }

    /// Lets go of the device that was published on `path`. The last close writes its dirty pages. If that is not done by the
    /// deadline, it goes on, and the unstage waits for it.
    pub(crate) fn release(&self, path: &Path, deadline: Instant) -> Result<(), SysError> {
        let Some(held) = self.0.locked().remove(path) else {
            return Ok(());
        };
        bounded("device-close", deadline, move || drop(held)).map(drop)
    }
}
