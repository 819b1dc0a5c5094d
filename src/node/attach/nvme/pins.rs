//! Keeps the devices of some raw volumes open, so that the kernel cannot reuse their device numbers (rules 14 and 16). This is only for
//! those that could not get a layer (`devices/layer/`), which does the same, and also outlives this process.
//!
//! A pod refers to a raw volume by its device number. After the loss of a write cache or a failover, the volume's namespace is gone. The
//! kernel gives its number to the next namespace, unless the old device is still open. A program that reopens the device would then get no
//! error, and might write to another volume. Kubelet keeps the device open through a loop device, but other orchestrators do not.
//!
//! We hold the block device, because Linux frees a namespace's character device too early when its last holder closes it.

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

/// The open devices, by the pod's target path.
#[derive(Debug, Default)]
pub(crate) struct Pins(Mutex<HashMap<PathBuf, File>>);

impl Pins {
    /// Opens the device that is published on `path`, and keeps it open.
    pub(crate) fn hold(&self, roots: &Roots, device: DevId, path: &Path) -> Result<(), SysError> {
        let opened = block::node(&roots.sys, &roots.dev, device)?.open()?;
        let earlier = self.0.locked().insert(path.to_owned(), opened);
        drop(earlier);
        Ok(())
    }

    /// Closes the device that was published on `path`. The last close writes back its dirty pages. If that takes past the deadline, it
    /// continues in the background, and the unstage waits for it.
    pub(crate) fn release(&self, path: &Path, deadline: Instant) -> Result<(), SysError> {
        let Some(held) = self.0.locked().remove(path) else {
            return Ok(());
        };
        bounded("device-close", deadline, move || drop(held)).map(drop)
    }
}
