//! Decides when held ports are opened (rule 17).
//!
//! A node that the target rejects loses its mounts, while one that gets no answer keeps trying. So ports stay held for as long as a pool, a
//! zvol or a key of an attached volume is late. But a hold also blocks the volumes that could be served, so it has a limit if there are
//! any. An outage of OpenBao is the exception, because it ends by itself, and affects all keys that are stored there.

use std::time::Duration;

use tokio::time::Instant;

use super::AgentLoop;
use super::key_wait::{KEY_RETRY_INTERVAL, waits_for_openbao};
use super::port_hold::PortHold;
use crate::agent::host::Host;
use crate::agent::host::failure::USED_HERE;
use crate::agent::host::port_group::PortGroup;
use crate::agent::reconcile::error::Error;
use crate::agent::volumes::restore::LATE_REASONS;
use crate::agent::volumes::status;
use crate::model::volume::{Volume, reason};
use crate::store::Store;

/// How much longer ports are held once other volumes wait for them. The late ones may be just about to arrive.
const GRACE_PERIOD: Duration = KEY_RETRY_INTERVAL.saturating_mul(3);

/// Whether a node has the volume over NVMe, and its last reconcile has failed because something is late. A local user does not count,
/// because the node's mount ends in any case.
fn is_late(volume: &Volume) -> bool {
    let ready = volume.condition("Ready");
    ready.is_some_and(|c| {
        LATE_REASONS.contains(&c.reason.as_str()) && !c.message.contains(USED_HERE)
    }) && !volume.namespaces().is_empty()
}

/// Whether a late volume has its pool, and has failed all the same. Its back-off has grown while it waited, and may outlast the hold.
pub(super) fn needs_prompt_retry(volume: &Volume) -> bool {
    let ready = volume.condition("Ready");
    is_late(volume) && ready.is_some_and(|c| c.reason != reason::POOL_NOT_FOUND)
}

impl<S: Store, H: Host> AgentLoop<S, H> {
    /// Opens held ports once nothing is left to link.
    pub(super) async fn open_ports_when_linked(&mut self) -> Result<(), Error> {
        for group in self.port_holds.groups() {
            if self.update_hold(&group) && self.volumes.is_idle() {
                self.open_ports(&group).await?;
            }
        }
        if self.port_holds.awaited_count() > 0 {
            self.retry_keys_soon();
        }
        Ok(())
    }

    /// Takes the volumes that are no longer late out of a hold. Returns whether the ports are held although none is left.
    fn update_hold(&mut self, group: &PortGroup) -> bool {
        let volumes = &self.volumes;
        // A volume of a pool that has just arrived is not in the queue yet, because its spec still names the previous host.
        let is_arriving = |name: &str| group.pool.is_some() && volumes.latest(name).is_none();
        let hold = self.port_holds.of(group);
        hold.note_failovers(|name| !is_arriving(name) && !volumes.may_match(name, |_| true));
        // Until its reconcile has ended, the status of a volume may be the one from before the boot.
        hold.is_over(|name| {
            is_arriving(name) || volumes.is_running(name) || volumes.may_match(name, is_late)
        })
    }

    /// Extends the holds that have reached their deadline, or opens their ports.
    pub(super) async fn open_overdue_ports(&mut self) -> Result<(), Error> {
        let now = Instant::now();
        for group in self.port_holds.groups() {
            let deadline = self.port_holds.of(&group).deadline();
            if deadline.is_none_or(|deadline| deadline > now) {
                continue;
            }
            if self.update_hold(&group) || !self.prolong_hold(&group, now) {
                self.open_ports(&group).await?;
            }
        }
        Ok(())
    }

    /// Returns whether the ports stay held for their late volumes.
    fn prolong_hold(&mut self, group: &PortGroup, now: Instant) -> bool {
        let volumes = self.port_holds.of(group).awaited_volumes().to_vec();
        let is_in_the_way =
            self.port_holds.of(group).has_failover() || self.serves_others(group, &volumes);
        let awaits = |matches: fn(&Volume) -> bool| {
            let mut names = volumes.iter();
            names.any(|name| self.volumes.may_match(name, matches))
        };
        // A volume that has not reached the queue by now may have been deleted, so it holds no port for ever.
        let is_any_queued = awaits(|_| true);
        let has_no_limit = awaits(waits_for_openbao) || (is_any_queued && !is_in_the_way);
        let hold = self.port_holds.of(group);
        if has_no_limit {
            tracing::warn!(
                ?volumes,
                "the portals stay silent until these volumes are exported: their status says which pool, zvol or key is missing"
            );
            let wait = Some(self.await_pools).filter(|wait| !wait.is_zero());
            hold.hold_for_volumes(volumes, now + wait.unwrap_or(GRACE_PERIOD));
            return true;
        }
        let is_prolonged = hold.prolong_once(now + GRACE_PERIOD.min(self.await_pools));
        if !is_prolonged {
            tracing::warn!(
                ?volumes,
                "the portals answer before these volumes are exported: nodes that have them attached give up"
            );
        }
        is_prolonged
    }

    /// Whether these ports also carry a volume that is Ready and has an admitted node, which the hold therefore blocks.
    fn serves_others(&self, group: &PortGroup, awaited: &[String]) -> bool {
        self.volumes.all().any(|volume| {
            status::is_ready(volume)
                && !volume.namespaces().is_empty()
                && self.reconciler.site.ports_in_use(volume) == *group
                && !awaited.contains(&volume.metadata.name)
        })
    }

    pub(super) async fn open_ports(&mut self, group: &PortGroup) -> Result<(), Error> {
        *self.port_holds.of(group) = PortHold::Open;
        let (reconciler, group) = (self.reconciler.clone(), group.clone());
        tokio::task::spawn_blocking(move || reconciler.host.open_ports(&group)).await??;
        Ok(())
    }
}
