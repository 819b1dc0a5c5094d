//! The code shared by NVMe namespaces and local zvols. It verifies the block device, then mounts it or gives it to a pod as a raw device.

mod expected;
pub(crate) mod grow;
pub(crate) mod publish;
pub(crate) mod publish_plan;
pub(super) mod stage;
pub(crate) mod stage_plan;
mod verify;

use std::path::PathBuf;

use crate::model::names;

pub(crate) use expected::ExpectedDevice;

/// Advice for an error message: how an ext4 with errors gets repaired after its pods have stopped.
fn how_it_is_repaired(volume: &str) -> &'static str {
    match names::is_import_handle(volume) {
        true => "run e2fsck on its zvol on the storage host once no node has the volume any more",
        false => "it is repaired once no node has the volume any more",
    }
}

/// Lists the first few paths for a message.
fn list_paths(paths: &[PathBuf]) -> String {
    let shown: Vec<_> = paths
        .iter()
        .take(3)
        .map(|p| p.display().to_string())
        .collect();
    match paths.len() - shown.len() {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}
