//! Keeps the read-ahead of volumes at a useful size.
//!
//! A zvol of OpenZFS 2.3 says that its optimal I/O size is 32 MiB, so Linux reads 64 MiB ahead, and as much around each page fault in a
//! mapped file. The kernel restores that value whenever it scans a controller, as it does for each namespace that comes or goes.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use tokio::task::spawn_blocking;
use zvolt_kernel::block;

use super::DiskSettings;
use crate::model::names::Tag;
use crate::ops::Locked;

/// Two requests of the largest size. In `cargo lab bench io`, sequential reads are as fast with this as with 64 MiB.
const READ_AHEAD_KIB: u64 = 2048;

impl DiskSettings {
    /// Runs for ever.
    pub(super) async fn keep_read_ahead(self: Arc<Self>) {
        let lower = |volumes| self.lower_read_ahead(volumes);
        self.devices.disks_changed.keep_checking(lower).await;
    }

    async fn lower_read_ahead(&self, volumes: BTreeSet<Tag>) {
        let disks: Vec<block::Disk> = {
            let table = self.table.locked();
            let published = volumes
                .iter()
                .filter_map(|tag| table.volumes.get(tag))
                .filter(|entry| entry.facts.is_published);
            published.filter_map(|entry| entry.facts.disk).collect()
        };
        let layers = self.devices.layers.clone();
        if disks.is_empty() && layers.is_empty() {
            return;
        }
        let sys = self.roots.sys.clone();
        let lower_all = move || {
            // A scan is also what changes the disk below a layer.
            layers.follow_disks(&volumes);
            disks.into_iter().for_each(|disk| lower(&sys, disk));
        };
        // This fails only after a panic, which has been logged.
        drop(spawn_blocking(lower_all).await);
    }
}

pub(super) fn lower(sys: &Path, disk: block::Disk) {
    if let Err(error) = block::lower_read_ahead(sys, disk, READ_AHEAD_KIB) {
        tracing::debug!(%error, "the read-ahead of a volume stays as it is");
    }
}
