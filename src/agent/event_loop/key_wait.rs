//! Decides how long to hold ports while encryption keys or the keys of nodes are missing. A held port does not answer.
//!
//! If the target rejects a node, the node stops reconnecting; if it gets no answer, it keeps trying. But holding a port also blocks the
//! volumes on it that do have their keys. So a port is held without a time limit in only two cases: no node needs any of its ready volumes,
//! or OpenBao is unavailable, which is temporary and affects all keys in OpenBao. If a key is missing or access to it is denied, the other
//! volumes wait only for a limited time.

use std::time::Duration;

use tokio::time::Instant;

use super::AgentLoop;
use crate::agent::host::Host;
use crate::agent::host::keys::SourceKind;
use crate::agent::host::port_group::PortGroup;
use crate::agent::volumes::status;
use crate::model::volume::{Volume, reason};
use crate::store::Store;

/// How often volumes with a missing key are retried.
pub(crate) const KEY_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How much longer a port is held once some of its volumes have their keys. The other keys may be just about to arrive.
const GRACE_PERIOD: Duration = KEY_RETRY_INTERVAL.saturating_mul(3);

/// Whether the volume's last reconcile failed for lack of a key, and a plain retry may succeed. Even a denial can be temporary: OpenBao
/// rejects every login while it cannot reach the API server.
pub(crate) fn lacks_key(volume: &Volume) -> bool {
    let is_needed = volume.status.was_ready && !volume.is_deleting();
    has_failed(volume, "Ready", reason::KEY_SOURCE)
        || has_failed(volume, "Applied", reason::KEY_SOURCE)
        || (is_needed && has_failed(volume, "Ready", reason::KEY_REFUSED))
        || (is_needed && has_failed(volume, "Ready", reason::NODE_SECRET))
}

fn has_failed(volume: &Volume, condition: &str, reason: &str) -> bool {
    volume
        .condition(condition)
        .is_some_and(|found| found.reason == reason)
}

/// Whether a node is admitted to this volume, but cannot use it because the key is missing.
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
    /// Whether these ports are held for a volume whose key is missing.
    pub(crate) fn is_held_for_keys(&mut self, group: &PortGroup) -> bool {
        self.awaits(group, is_waited_for)
    }

    /// Extends a hold that has reached its deadline, if it should keep waiting for keys. Returns whether the hold was extended.
    pub(crate) fn prolong_hold_for_keys(&mut self, group: &PortGroup) -> bool {
        if !self.is_held_for_keys(group) {
            return false;
        }
        let has_no_limit = self.awaits(group, waits_for_openbao) || !self.serves_others(group);
        let (hold, now) = (self.port_holds.of(group), Instant::now());
        if !has_no_limit {
            return hold.prolong_once(now + GRACE_PERIOD.min(self.await_pools));
        }
        let volumes = hold.awaited_volumes().to_vec();
        tracing::warn!(
            ?volumes,
            "the portals stay silent until these volumes have their keys"
        );
        hold.hold_for_volumes(volumes, now + self.await_pools);
        true
    }

    fn awaits(&mut self, group: &PortGroup, matches: fn(&Volume) -> bool) -> bool {
        let mut awaited = self.port_holds.of(group).awaited_volumes().iter();
        awaited.any(|name| self.volumes.may_match(name, matches))
    }

    /// Whether these ports also carry a volume that is Ready and has an admitted node, which the hold therefore blocks.
    fn serves_others(&self, group: &PortGroup) -> bool {
        let site = &self.reconciler.site;
        let is_here = |volume: &Volume| site.ports_in_use(volume) == *group;
        let mut volumes = self.volumes.all();
        volumes.any(|v| status::is_ready(v) && !v.namespaces().is_empty() && is_here(v))
    }
}
