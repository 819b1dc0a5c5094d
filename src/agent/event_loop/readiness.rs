//! Decides when the agent has restored its exports, for kubelet's readiness probe. A rolling upgrade waits for that before it replaces the
//! next agent.
//!
//! An agent that was ready once stays ready. A DaemonSet replaces all pods that are not ready at once, so otherwise an outage of OpenBao,
//! say, would let an upgrade reach every storage host at the same time.

use super::AgentLoop;
use crate::agent::host::Host;
use crate::model::forgotten::Forgettable as _;
use crate::model::readiness::Readiness;
use crate::model::volume::Volume;
use crate::store::Store;

impl<S: Store, H: Host> AgentLoop<S, H> {
    /// Tells the probe what the agent still waits for. Once the agent is ready, this does nothing.
    pub(super) fn update_readiness(&self) {
        if *self.readiness.borrow() == Readiness::Ready {
            return;
        }
        let readiness = self.obstacle().map_or(Readiness::Ready, Readiness::Waiting);
        if *self.readiness.borrow() == readiness {
            return;
        }
        // The Event of a failed probe has only the status code, so the reason has to be in the log.
        match &readiness {
            Readiness::Ready => tracing::info!("ready: all volumes in use are exported"),
            Readiness::Waiting(reason) => tracing::info!(reason, "not ready"),
        }
        self.readiness.send_replace(readiness);
    }

    fn obstacle(&self) -> Option<String> {
        // Until its reconcile has ended, the status of a volume may still be the one that the previous agent wrote.
        if self.volumes.has_unsettled(is_needed) {
            return Some("some volumes are not checked yet".into());
        }
        if let Some(reason) = self.volumes.all().find_map(why_unavailable) {
            return Some(reason);
        }
        if let Some(pool) = self.movable.unsettled() {
            return Some(format!(
                "pool {pool} is being checked or moved, or cannot be served"
            ));
        }
        let are_held = self.port_holds.deadline().is_some();
        are_held.then(|| "the portals do not answer yet, because volumes are missing".into())
    }
}

/// Whether a node uses the volume. The others do not count, so that they block no upgrade.
fn is_needed(volume: &Volume) -> bool {
    !volume.status.published_initiators.is_empty()
        && !volume.is_deleting()
        && !volume.is_forgotten()
}

/// Why a volume that a node uses is not exported.
fn why_unavailable(volume: &Volume) -> Option<String> {
    let reason = volume.why_not_ready().filter(|_| is_needed(volume))?;
    let name = &volume.metadata.name;
    Some(format!(
        "volume {name} is in use, but not exported: {reason}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::host::failure::Failure;
    use crate::agent::volumes::status;
    use crate::store::conformance::volume;

    #[test]
    fn a_volume_that_has_failed_blocks_an_upgrade_only_while_a_node_uses_it() {
        let mut volume = volume("v");
        volume.status = status::failed(&volume, &Failure::kernel("no device"), "now");
        assert_eq!(why_unavailable(&volume), None);
        volume.status.published_initiators.push("node0".into());
        assert!(why_unavailable(&volume).unwrap().contains("no device"));
    }
}
