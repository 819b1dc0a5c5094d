//! Opens the ports that start-up has held, once every export is linked or their deadline has come.

use tokio::time::Instant;

use super::AgentLoop;
use super::port_hold::PortHold;
use crate::agent::host::Host;
use crate::agent::host::port_group::PortGroup;
use crate::agent::reconcile::error::Error;
use crate::model::volume::{Volume, reason};
use crate::store::Store;

/// Whether the volume's last reconcile failed because of a missing pool, key or node secret, or because of a kernel error.
fn is_awaited(volume: &Volume) -> bool {
    let ready = volume.condition("Ready");
    let awaited = [
        reason::POOL_NOT_FOUND,
        reason::KERNEL,
        reason::KEY_SOURCE,
        reason::KEY_REFUSED,
        reason::NODE_SECRET,
    ];
    ready.is_some_and(|c| awaited.contains(&c.reason.as_str()))
}

impl<S: Store, H: Host> AgentLoop<S, H> {
    /// Opens held ports once nothing is left to link.
    pub(super) async fn open_ports_when_linked(&mut self) -> Result<(), Error> {
        if !self.volumes.is_idle() {
            return Ok(());
        }
        for group in self.port_holds.groups() {
            let volumes = &self.volumes;
            // A volume of a pool that has just arrived is not in the queue yet, because its spec still names the previous host.
            let is_arriving = |name: &str| group.pool.is_some() && volumes.latest(name).is_none();
            let is_awaited = |name: &str| is_arriving(name) || volumes.may_match(name, is_awaited);
            if self.port_holds.of(&group).is_over(is_awaited) {
                self.open_ports(&group).await?;
            }
        }
        Ok(())
    }

    /// Opens the held ports that have reached their deadline, even if volumes are missing. A hold that waits for keys may be extended
    /// instead.
    pub(super) async fn open_overdue_ports(&mut self) -> Result<(), Error> {
        let now = Instant::now();
        for group in self.port_holds.groups() {
            let hold = self.port_holds.of(&group);
            if hold.deadline().is_none_or(|deadline| deadline > now) {
                continue;
            }
            let volumes = hold.awaited_volumes().to_vec();
            if self.prolong_hold_for_keys(&group) {
                continue;
            }
            if !volumes.is_empty() {
                tracing::warn!(
                    ?volumes,
                    "the portals answer before these volumes are exported: nodes that have them attached give up"
                );
            }
            self.open_ports(&group).await?;
        }
        Ok(())
    }

    pub(super) async fn open_ports(&mut self, group: &PortGroup) -> Result<(), Error> {
        *self.port_holds.of(group) = PortHold::Open;
        let (reconciler, group) = (self.reconciler.clone(), group.clone());
        tokio::task::spawn_blocking(move || reconciler.host.open_ports(&group)).await??;
        Ok(())
    }
}
