//! For how long the ports of encrypted volumes stay silent while keys are missing.
//!
//! A node that is refused gives up for good, and one that gets no answer waits. But a port is silent for all its volumes or for none.
//! So it stays silent while that harms nobody, and while OpenBao is away, which passes and concerns all its keys. For a key that is
//! missing or refused, volumes that have theirs wait only for a limited time.

use std::time::Duration;

use tokio::time::Instant;

use super::AgentLoop;
use crate::agent::host::Host;
use crate::agent::host::keys::SourceKind;
use crate::agent::host::port_group::PortGroup;
use crate::agent::volumes::status;
use crate::model::volume::{Volume, reason};
use crate::store::Store;

/// When volumes that lack their key are tried again.
pub(crate) const KEY_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How much longer a port stays silent once some of its volumes have their keys: the others may be just about to get theirs.
const LAST_WAIT: Duration = KEY_RETRY_INTERVAL.saturating_mul(3);

/// Whether the volume's last reconcile lacked a key that may come without a change of the volume. A refusal may pass: OpenBao refuses
/// every login while it cannot reach the API server.
pub(crate) fn lacks_key(volume: &Volume) -> bool {
    let is_needed = volume.status.was_ready && !volume.is_deleting();
    has_failed(volume, "Ready", reason::KEY_SOURCE)
        || has_failed(volume, "Applied", reason::KEY_SOURCE)
        || (is_needed && has_failed(volume, "Ready", reason::KEY_REFUSED))
}

fn has_failed(volume: &Volume, condition: &str, reason: &str) -> bool {
    volume
        .condition(condition)
        .is_some_and(|found| found.reason == reason)
}

/// Whether a node waits at the ports for this volume, which lacks its key.
fn is_waited_for(volume: &Volume) -> bool {
    lacks_key(volume) && !status::is_ready(volume) && !volume.admissions().is_empty()
}

fn waits_for_openbao(volume: &Volume) -> bool {
    let reference = volume.spec.encryption_key_ref.as_deref();
    is_waited_for(volume)
        && reference.map(SourceKind::of) == Some(SourceKind::OpenBao)
        && has_failed(volume, "Ready", reason::KEY_SOURCE)
}

impl<S: Store, H: Host> AgentLoop<S, H> {
    /// Whether a volume that keeps these ports held lacks its key.
    pub(crate) fn is_held_for_keys(&mut self, group: &PortGroup) -> bool {
        self.awaits(group, is_waited_for)
    }

    /// Prolongs a hold whose deadline has come, if missing keys call for that. Returns whether they do.
    pub(crate) fn prolong_hold_for_keys(&mut self, group: &PortGroup) -> bool {
        if !self.is_held_for_keys(group) {
            return false;
        }
        let has_no_limit = self.awaits(group, waits_for_openbao) || !self.serves_others(group);
        let (hold, now) = (self.port_holds.of(group), Instant::now());
        if !has_no_limit {
            return hold.prolong_once(now + LAST_WAIT.min(self.await_pools));
        }
        let volumes = hold.awaited_volumes().to_vec();
        tracing::warn!(
            ?volumes,
            "the portals of encrypted volumes stay silent until these have their keys"
        );
        hold.hold_for_volumes(volumes, now + self.await_pools);
        true
    }

    fn awaits(&mut self, group: &PortGroup, matches: fn(&Volume) -> bool) -> bool {
        let mut awaited = self.port_holds.of(group).awaited_volumes().iter();
        awaited.any(|name| self.volumes.may_match(name, matches))
    }

    /// Whether a node waits at these ports for a volume that it could have.
    fn serves_others(&self, group: &PortGroup) -> bool {
        let site = &self.reconciler.site;
        let is_here = |volume: &Volume| site.ports_in_use(volume) == *group;
        let mut volumes = self.volumes.all();
        volumes.any(|v| status::is_ready(v) && !v.admissions().is_empty() && is_here(v))
    }
}
