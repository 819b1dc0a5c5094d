//! Tells which volumes wait for an encryption key or for the keys of nodes. No event announces a key, so these volumes are retried.

use std::time::Duration;

use crate::agent::host::keys::SourceKind;
use crate::model::volume::{Volume, reason};

/// How often volumes with a missing key are retried.
pub(crate) const KEY_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Whether the volume's last reconcile failed for lack of a key, and a plain retry may succeed. Even a denial can be temporary: OpenBao
/// rejects every login while it cannot reach the API server.
pub(crate) fn lacks_key(volume: &Volume) -> bool {
    let is_needed = volume.status.was_ready && !volume.is_deleting();
    has_failed(volume, "Ready", reason::KEY_SOURCE)
        || has_failed(volume, "Applied", reason::KEY_SOURCE)
        || (is_needed && has_failed(volume, "Ready", reason::KEY_REFUSED))
        || (is_needed && has_failed(volume, "Ready", reason::NODE_SECRET))
        || (has_failed(volume, "Ready", reason::KEY_NOT_LOADED) && !volume.admissions().is_empty())
}

fn has_failed(volume: &Volume, condition: &str, reason: &str) -> bool {
    volume
        .condition(condition)
        .is_some_and(|found| found.reason == reason)
}

/// Whether the volume's key is missing because OpenBao is unreachable or sealed.
pub(super) fn waits_for_openbao(volume: &Volume) -> bool {
    let reference = volume.spec.encryption_key_ref.as_deref();
    reference.map(SourceKind::of) == Some(SourceKind::OpenBao)
        && has_failed(volume, "Ready", reason::KEY_SOURCE)
}
