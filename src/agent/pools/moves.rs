//! Carries out the two halves of a pool move: the old host releases the pool, and the new host imports and serves it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use zvolt_kernel::zfs::SUSPENDED;

use crate::agent::export::nfs::NfsExport;
use crate::agent::export::{Export as _, HostPhase};
use crate::agent::host::Host;
use crate::agent::host::failure::Failure;
use crate::agent::host::port_group::PortGroup;
use crate::agent::reconcile::listing::list_when_reachable;
use crate::agent::reconcile::running_operation::RunningOperation;
use crate::agent::reconcile::steps::VolumeAct;
use crate::agent::reconcile::{DEADLINE, Reconciler, operation};
use crate::agent::volumes::plan::ended;
use crate::agent::volumes::restore::{PreparedVolume, RestoredExports};
use crate::agent::volumes::status;
use crate::model::volume::{Admission, Volume, reason};
use crate::ops::clock;
use crate::store::{Objects as _, Store};

/// How long releasing a pool may take. After that, this host serves the pool again.
const LEAVE_LIMIT: Duration = Duration::from_secs(60);
/// How long an import may take. About 30 s of this go to ZFS's check that no other host uses the pool.
pub(super) const IMPORT_LIMIT: Duration = Duration::from_secs(180);

/// How a pool comes to be served here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Arrival {
    /// The pool with this GUID has to be imported first, by this deadline.
    Import(u64, Instant),
    /// It is imported already.
    Found,
    /// Releasing the pool has failed. Every volume that nodes were using must be exported again, however long that takes.
    Return,
}

/// A pool that this host serves now.
#[derive(Debug)]
pub(crate) struct ServedPool {
    pub(crate) prepared: Vec<PreparedVolume>,
    /// The ports that are still held, each with the volumes that it waits for.
    pub(crate) held: Vec<(PortGroup, Vec<String>)>,
}

impl<S: Store, H: Host> Reconciler<S, H> {
    /// Releases a pool: cuts off the nodes, flushes their writes to disk, and runs `zpool export`. Nodes are never rejected. They get no
    /// answer, and so keep retrying until the next host answers. Blocks.
    pub(super) fn release_pool(&self, pool: &str, guid: u64) -> Result<(), Failure> {
        let deadline = clock::now() + LEAVE_LIMIT;
        let mut leaving = RunningOperation::start(pool);
        leaving.switch_to(operation::LEAVE, &self.journal);
        let timeline = &mut leaving.timeline;
        let mut run = || {
            timeline.step("pool.close", || {
                match self.pool_gates.close(pool, deadline) {
                    true => Ok(()),
                    false => Err(Failure::transient(
                        reason::BUSY,
                        format!("work on volumes of pool {pool} does not end: it stays here"),
                    )),
                }
            })?;
            timeline.step("pool.unused", || {
                self.check_nodes(pool, guid)?;
                self.host.check_pool_unused(pool)
            })?;
            timeline.step("pool.sync", || self.sync_pool(pool))?;
            timeline.step("address.remove", || self.host.drop_address(pool))?;
            timeline.step("exports.remove", || {
                self.host.remove_exports(pool, guid, deadline)
            })?;
            timeline.step("zvols.flush", || self.flush_write_caches(pool, deadline))?;
            timeline.step("zpool.export", || self.host.export_pool(pool, deadline))
        };
        let outcome: Result<(), Failure> = run();
        leaving.finish(outcome.clone().map_err(|e| e.to_string()), &self.journal);
        outcome
    }

    /// Makes the pool write out its dirty data, by rewriting its claim. This detects a hung pool while the nodes are still connected, and
    /// leaves little to write once they are cut off.
    fn sync_pool(&self, pool: &str) -> Result<(), Failure> {
        match self.host.read_claim(pool)? {
            Some(claim) => self.host.write_claim(pool, &claim),
            None => Ok(()),
        }
    }

    /// Whether a volume is in this pool, and not in one of the same name on another host.
    fn is_in_pool(&self, volume: &Volume, pool: &str, guid: u64) -> bool {
        volume.spec.pool == pool
            && (volume.spec.owner_node == self.site.node
                || volume.status.pool_guid == Some(guid.to_string()))
    }

    /// Fails if a node uses one of the pool's volumes in a way that cannot follow the pool to another host.
    fn check_nodes(&self, pool: &str, guid: u64) -> Result<(), Failure> {
        let volumes = self.store.volumes();
        let listed = volumes.list_of_pool(&self.site.node, pool, guid);
        let listed = self.runtime.block_on(listed).map_err(Failure::kernel)?;
        // Its export has stayed on this host, but nobody could build it again.
        if let Some(name) = listed.unreadable.first() {
            return Err(Failure::transient(
                reason::BUSY,
                format!(
                    "pool {pool} stays here: volume {name} cannot be read, so its pods could not follow: run the version of zvolt that \
                     wrote it, or correct the object"
                ),
            ));
        }
        for volume in listed
            .objects
            .iter()
            .filter(|v| self.is_in_pool(v, pool, guid))
        {
            let name = &volume.metadata.name;
            let busy = |why: &str| {
                Err(Failure::transient(
                    reason::BUSY,
                    format!("pool {pool} stays here: volume {name} {why}: delete that pod first"),
                ))
            };
            if volume
                .local_consumer()
                .is_some_and(|local| volume.is_published(&local))
            {
                return busy("is used by a pod on this storage host itself, without the network");
            }
            if self.site.has_former_portal(volume) {
                return busy(
                    "is used by a pod that has it by the address of this host, not that of the pool",
                );
            }
            // An older agent on the next host would find its volumes only by that GUID.
            if volume.status.pool_guid.is_none() && !volume.status.published_initiators.is_empty() {
                return Err(Failure::transient(
                    reason::BUSY,
                    format!(
                        "pool {pool} stays here until volume {name} has its status.poolGUID again, or its pods are gone"
                    ),
                ));
            }
        }
        Ok(())
    }

    /// Serves a pool. All exports are built and linked before anything answers at the pool's address.
    pub(super) async fn take(
        self: &Arc<Self>,
        pool: &str,
        arrival: Arrival,
        parallel: usize,
    ) -> Result<ServedPool, Failure> {
        let mut arriving = RunningOperation::start(pool);
        arriving.switch_to(operation::ARRIVE, &self.journal);
        let outcome = self
            .take_in_steps(pool, arrival, parallel, &mut arriving)
            .await;
        let result = outcome.as_ref().map(drop).map_err(ToString::to_string);
        arriving.finish(result, &self.journal);
        outcome
    }

    async fn take_in_steps(
        self: &Arc<Self>,
        pool: &str,
        arrival: Arrival,
        parallel: usize,
        arriving: &mut RunningOperation,
    ) -> Result<ServedPool, Failure> {
        let timeline = &mut arriving.timeline;
        if let Arrival::Import(guid, deadline) = arrival {
            let name = pool.to_owned();
            let import = self.blocking(move |this| this.host.import_pool(&name, guid, deadline));
            timeline.wait("zpool.import", import).await?;
        }
        // List the volumes only after the import. An older list could admit a node that was fenced in the meantime.
        let listing = list_when_reachable(self.store.volumes());
        let listed = timeline.wait("volumes.list", listing).await;
        let mut volumes = listed.map_err(Failure::kernel)?.objects;
        let name = pool.to_owned();
        let found = self.blocking(move |this| this.host.pool(&name)).await?;
        let guid = found.map_or(0, |found| found.guid);
        let name = pool.to_owned();
        let complete = self.blocking(move |this| {
            for volume in &mut volumes {
                if this.has_come_without_guid(volume, &name, guid)? {
                    volume.status.pool_guid = Some(guid.to_string());
                }
            }
            Ok(volumes)
        });
        let mut volumes = complete.await?;
        volumes.retain(|volume| self.is_in_pool(volume, pool, guid));
        let mut volumes: Vec<Arc<Volume>> = volumes.into_iter().map(Arc::new).collect();
        // Also for a pool that was only found: the agent may have restarted right after the failed export.
        if !matches!(arrival, Arrival::Import(..)) {
            let zvols = volumes.iter().filter(|volume| volume.is_zvol());
            let zvols = Vec::from_iter(zvols.map(|volume| volume.dataset()));
            let name = pool.to_owned();
            let restore = self.blocking(move |this| this.host.restore_devices(&name, &zvols));
            timeline.wait("zvols.restore", restore).await?;
        }
        let name = pool.to_owned();
        let groups = self
            .site
            .port_groups()
            .filter(|g| g.pool.as_deref() == Some(pool));
        let groups: Vec<PortGroup> = groups.cloned().collect();
        let (held, shared) = (groups.clone(), volumes.clone());
        let hold = self.blocking(move |this| {
            this.reload_access(&name, guid);
            this.host
                .expect_shares(&shared.iter().map(|v| &**v).collect::<Vec<_>>());
            held.iter()
                .try_for_each(|group| this.host.hold_ports(group).map(drop))?;
            this.host.take_address(&name)
        });
        timeline.wait("address.add", hold).await?;
        let mut arrived = ServedPool {
            prepared: Vec::new(),
            held: Vec::new(),
        };
        let (name, shares, all) = (pool.to_owned(), volumes.clone(), volumes.clone());
        let export = self.blocking(move |this| this.export_shares(&name, guid, &shares));
        timeline.wait("nfs.export", export).await?;
        for group in groups {
            let is_here = |volume: &mut Arc<Volume>| self.site.port_group(volume) == group;
            let served = volumes.extract_if(.., is_here).collect();
            let restoring = async {
                let restored = self.restore_exports(served, &group, parallel, true).await;
                restored.map_err(Failure::kernel)
            };
            let RestoredExports { prepared, awaited } =
                timeline.wait("exports.restore", restoring).await?;
            arrived.prepared.extend(prepared);
            if !awaited.is_empty() {
                arrived.held.push((group, awaited));
            }
        }
        let name = pool.to_owned();
        let check = self.blocking(move |this| this.check_exports(&name, &all, arrival));
        timeline.wait("exports.check", check).await?;
        let name = pool.to_owned();
        let announce = self.blocking(move |this| this.host.announce_address(&name));
        timeline.wait("address.announce", announce).await?;
        self.pool_gates.open(pool);
        Ok(arrived)
    }

    /// Fails if nodes would be rejected at the pool's address, because a rejected node stops reconnecting.
    fn check_exports(
        &self,
        pool: &str,
        volumes: &[Arc<Volume>],
        arrival: Arrival,
    ) -> Result<(), Failure> {
        let not_yet = |why: String| {
            Err(Failure::kernel(format!(
                "the address of pool {pool} does not answer yet, and its nodes wait: {why}; see zpool status {pool}"
            )))
        };
        // Check the pool itself, because the ports are not held for the volumes of a suspended pool.
        let found = self.host.pool(pool)?;
        if found.is_none_or(|found| found.health == SUSPENDED) {
            return not_yet("the pool is suspended, or not imported any more".into());
        }
        if arrival != Arrival::Return {
            return Ok(());
        }
        let was_exported = |v: &&Arc<Volume>| {
            status::is_ready(v) && !v.is_deleting() && self.stale_mounts.cause(v).is_none()
        };
        for volume in volumes.iter().filter(was_exported) {
            let mut admissions = volume.namespaces();
            admissions.retain(|admission| volume.is_mapped(&admission.initiator_id));
            for admission in admissions {
                let (nqn, nsid) = (&admission.target_nqn, admission.nsid);
                let found = self.host.observe_subsystem(nqn, nsid)?;
                let is_there = found
                    .is_some_and(|s| !s.ports.is_empty() && s.namespaces.iter().any(|n| n.enabled));
                let admission = Admission::Namespace(admission);
                if !is_there && !self.revived_admissions(volume)?.contains(&admission) {
                    return not_yet(format!("volume {} is not exported", volume.metadata.name));
                }
            }
        }
        Ok(())
    }

    /// The admissions that have ended, but are back in the status because the store was restored from a backup. They are not exported, and
    /// a reconcile replaces them.
    fn revived_admissions(&self, volume: &Volume) -> Result<Vec<Admission>, Failure> {
        let dataset = self.host.dataset(&volume.dataset())?;
        Ok(dataset.map_or_else(Vec::new, |dataset| ended::revived(volume, &dataset)))
    }

    /// Exports the filesystem volumes in `volumes` to their admitted nodes.
    fn export_shares(&self, pool: &str, guid: u64, volumes: &[Arc<Volume>]) -> Result<(), Failure> {
        let has_nodes = |v: &&Arc<Volume>| !v.is_deleting() && v.shares().next().is_some();
        let check_pool = || {
            if let Some(store) = self.store_identity.get() {
                self.claims.check(&self.host, store, (pool, guid))?;
            }
            self.check_progress(pool, guid)
        };
        if volumes.iter().any(|volume| has_nodes(&volume))
            && let Err(error) = check_pool()
        {
            tracing::warn!(%error, pool, "its shares are not served yet: their nodes wait");
            return Ok(());
        }
        for volume in volumes.iter().filter(has_nodes) {
            let warn = |error: Failure| {
                tracing::warn!(%error, volume = volume.metadata.name, "it is not served yet: its nodes wait");
            };
            let Ok(revived) = self.revived_admissions(volume).map_err(warn) else {
                continue;
            };
            let seen = self.host.shares(volume);
            let export = NfsExport::new(volume, &seen, &self.site);
            let mut acts = export.build(HostPhase::Admitted);
            acts.retain(|act| !ended::exports_any(act, &revived));
            // Stale mounts wait for the volume's reconcile, which ends them.
            acts.retain(|act| {
                let deadline = clock::now() + DEADLINE;
                self.stale_mounts.cause(volume).is_none()
                    && self
                        .serves_failed_replay(volume, &VolumeAct::Nfs(act.clone()), deadline)
                        .map_err(warn)
                        == Ok(false)
            });
            for act in acts.into_iter().chain(export.link(HostPhase::Admitted)) {
                self.host.act_on_shares(&act).unwrap_or_else(warn);
            }
        }
        Ok(())
    }
}
