//! Start-up: builds every export before any port of the target answers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::{AgentLoop, wait_until};
use crate::agent::host::Host;
use crate::agent::host::port_group::PortGroup;
use crate::agent::reconcile::error::Error;
use crate::agent::reconcile::listing::list_when_reachable;
use crate::agent::volumes::restore::{PreparedVolume, RestoredExports};
use crate::model::snapshot::Snapshot;
use crate::model::volume::Volume;
use crate::store::{ObjectList, Objects, Store};

/// How long start-up waits for the first reconciles. A pool that hangs must not keep the agent from serving others.
const FIRST_RECONCILES_LIMIT: Duration = Duration::from_secs(20);

impl<S: Store, H: Host> AgentLoop<S, H> {
    /// Creates the ports, restores every export, reconciles every volume once, and sends the first report.
    pub(crate) async fn start(&mut self, prepare_pool: Option<&str>) -> Result<(), Error> {
        let listed = list_when_reachable(self.reconciler.store.volumes()).await?;
        let has_volumes = !listed.objects.is_empty() || !listed.unreadable.is_empty();
        for name in &listed.unreadable {
            self.unread_volumes.insert(name.clone(), BTreeSet::new());
        }
        self.list_forgotten_pools().await;
        let node = &self.reconciler.site.node;
        // The volumes of a pool that has just moved here may still name the previous host.
        let may_be_here = |v: &Volume| v.spec.owner_node == *node || self.movable.has(&v.spec.pool);
        // Nodes may already use a volume that is moving here. If its subsystem came back without it, their requests would fail.
        let incoming = listed.objects.iter().filter_map(Volume::as_incoming);
        let incoming = Vec::from_iter(incoming.filter(|v| v.spec.owner_node == *node));
        let mut volumes: Vec<Arc<Volume>> = listed
            .objects
            .into_iter()
            .filter(may_be_here)
            .chain(incoming)
            .map(Arc::new)
            .collect();
        let (reconciler, portals) = (self.reconciler.clone(), portals_in_use(&volumes));
        tokio::task::spawn_blocking(move || reconciler.host.converge_ports(&portals)).await??;
        // Put zvols without a udev link last. Finding one means scanning all devices, which is fast once the other zvols are open.
        volumes.sort_by_cached_key(|v| !self.reconciler.host.is_linked(&v.dataset()));
        let (reconciler, all) = (self.reconciler.clone(), volumes.clone());
        tokio::task::spawn_blocking(move || reconciler.load_exports(&all, &listed.unreadable))
            .await??;
        let site = &self.reconciler.site;
        // The exports of movable pools are restored when the pool is served, unless nodes still use an address of this host.
        volumes.retain(|v| !self.movable.has(&v.spec.pool) || site.has_former_portal(v));
        let shared = site.port_groups().filter(|group| group.pool.is_none());
        let mut by_group: BTreeMap<_, _> =
            shared.map(|group| (group.clone(), Vec::new())).collect();
        // This also adds port groups that volumes still use but that are no longer configured.
        for volume in volumes {
            let group = site.ports_in_use(&volume);
            by_group.entry(group).or_default().push(volume);
        }
        let mut prepared = Vec::new();
        for (group, served) in by_group {
            prepared.extend(self.restore(served, &group).await?);
        }
        prepared.retain(|prepared| !prepared.volume.is_incoming());
        for prepared in prepared {
            if prepared.was_read {
                self.rechecks.leave_out(&prepared.volume);
            }
            self.volumes.add_listed(&prepared.volume, prepared.versions);
        }
        let limit = Instant::now() + FIRST_RECONCILES_LIMIT;
        self.start_movable_pools(limit).await?;
        // Stop waiting at the first hold deadline, so that the main loop can open those ports on time.
        let limit = self.port_holds.deadline().map_or(limit, |d| d.min(limit));
        while let Ok(finished) = timeout_at(limit, self.volumes.next_finished()).await {
            match finished? {
                Some(effects) => self.apply_effects(&effects),
                None => break,
            }
        }
        self.open_ports_when_linked().await?;
        for snapshot in self.list_snapshots().await?.objects {
            if snapshot.spec.owner_node == self.reconciler.site.node {
                self.snapshots.add_as_listed(snapshot);
            }
        }
        self.list_imports().await;
        if let Some(base) = prepare_pool.filter(|_| !has_volumes) {
            self.reconciler.prepare_at_first_start(base).await;
        }
        self.finish_report(self.reconciler.clone().report().await);
        Ok(())
    }

    /// Queues the existing VolumeImports. A failure is not fatal, because their CRD may be missing during a cluster upgrade.
    async fn list_imports(&mut self) {
        match self.reconciler.store.imports().list().await {
            Ok(listed) => {
                for import in listed.objects {
                    self.imports.add_as_listed(import);
                }
            }
            Err(error) => {
                tracing::warn!(%error, "imports cannot be listed: only new ones are seen")
            }
        }
    }

    /// Lists the snapshots. The store may be unreachable for a long time, so we keep opening held ports at their deadlines meanwhile.
    async fn list_snapshots(&mut self) -> Result<ObjectList<Snapshot>, Error> {
        let reconciler = self.reconciler.clone();
        let mut listed = pin!(list_when_reachable(reconciler.store.snapshots()));
        loop {
            tokio::select! {
                snapshots = &mut listed => return Ok(snapshots?),
                () = wait_until(self.port_holds.deadline()) => self.open_overdue_ports().await?,
            }
        }
    }

    /// Restores the exports of a group of ports, and notes which volumes keep them held.
    async fn restore(
        &mut self,
        volumes: Vec<Arc<Volume>>,
        group: &PortGroup,
    ) -> Result<Vec<PreparedVolume>, Error> {
        let waits = !self.await_pools.is_zero();
        let restored = self
            .reconciler
            .restore_exports(volumes, group, self.parallel, waits);
        let RestoredExports { prepared, awaited } = restored.await?;
        if !awaited.is_empty() {
            tracing::warn!(
                volumes = ?awaited,
                seconds = self.await_pools.as_secs(),
                "the portals answer nobody until these volumes are exported: import their pools (zpool import), or see the \
                 volumes for what has failed"
            );
            self.port_holds
                .of(group)
                .hold_for_volumes(awaited, Instant::now() + self.await_pools);
        }
        Ok(prepared)
    }
}

/// The portals that nodes use for the block volumes that they have attached.
fn portals_in_use(volumes: &[Arc<Volume>]) -> Vec<SocketAddr> {
    // The status of a volume that is arriving still has the portals of its former host.
    let here = volumes
        .iter()
        .filter(|volume| volume.pending_arrival().is_none());
    let admissions = here.flat_map(|volume| volume.namespaces());
    let portals: BTreeSet<SocketAddr> = admissions.filter_map(|a| a.portal?.parse().ok()).collect();
    portals.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::tests::sim::SimHost;
    use crate::agent::tests::sim::store::MemoryStore;
    use crate::store::conformance::volume;

    #[tokio::test]
    async fn start_up_waits_for_a_store_that_does_not_answer_yet() {
        let store = MemoryStore::on(SimHost::with_pool());
        store.volumes.put(volume("v"));
        *store.volumes.lists_to_fail.lock().unwrap() = 2;
        let listed = list_when_reachable(&store.volumes).await.unwrap();
        assert_eq!(listed.objects.len(), 1);
        assert_eq!(*store.volumes.lists_to_fail.lock().unwrap(), 0);
    }
}
