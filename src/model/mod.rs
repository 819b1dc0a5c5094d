//! The data model: pure types and rules for volumes, snapshots and storage nodes. This module depends on no other module of the crate.
//! From the kernel crate, it uses only the plain types for mkfs options and authentication keys.
//!
//! The custom resource definitions are generated from the types that derive `JsonSchema`. Their `schemars` attributes are
//! what the API server validates, and the first paragraph of a doc comment is what `kubectl explain` shows.

pub mod access;
pub mod authentication;
pub mod capability;
pub mod capacity;
pub mod changed_blocks;
pub mod deletions;
mod earlier_formats;
pub mod encryption;
pub(crate) mod error;
pub mod event;
pub mod failover_check;
pub mod forgotten;
pub mod guards;
pub mod healing;
pub mod host_access;
pub mod io_limits;
pub mod login;
pub mod marks;
pub mod mkfs;
pub mod mount_options;
pub mod names;
pub mod network;
pub mod object;
pub mod parameters;
pub mod persistent_volume;
pub mod placement;
pub mod pool;
pub mod portals;
pub mod promotion;
pub mod publish;
pub mod readiness;
pub mod reason;
pub mod share;
pub mod snapshot;
pub mod storage_node;
pub mod subsystem;
pub mod trim;
pub mod unheard_fences;
mod values;
pub mod volume;
pub mod volume_import;
pub mod workload;
pub mod write_cache;

/// A random UUID. In the simulation it comes from the seed, because names that contain it decide the order of steps.
pub(crate) fn random_uuid() -> uuid::Uuid {
    #[cfg(test)]
    if tokio::sim::is_running() {
        let bytes = [(); 16].map(|()| tokio::sim::random(0..256) as u8);
        return uuid::Builder::from_random_bytes(bytes).into_uuid();
    }
    uuid::Uuid::new_v4()
}

/// The name of the driver and of its CSIDriver object, and the group of its custom resources.
pub const DRIVER_NAME: &str = "zfs.csi.randomvariable.co.uk";

/// Quotes untrusted text for a message: escapes it, and truncates it after 64 characters.
pub fn quote(text: &str) -> String {
    match text.char_indices().nth(64) {
        Some((end, _)) => format!("{:?}… ({} bytes)", &text[..end], text.len()),
        None => format!("{text:?}"),
    }
}

/// Truncates a text to at most `max` bytes, and marks the cut with `…`.
pub fn truncate(text: &str, max: usize) -> String {
    const MORE: char = '…';
    if text.len() <= max {
        return text.to_owned();
    }
    let end = (0..=max.saturating_sub(MORE.len_utf8()))
        .rev()
        .find(|end| text.is_char_boundary(*end));
    format!("{}{MORE}", &text[..end.unwrap_or(0)])
}
