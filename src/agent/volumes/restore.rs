//! Restores the exports of volumes when the agent starts or a pool arrives: builds them all, and then links them together.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;

use super::plan::{kind, restoration};
use super::startup_pools::StartupPools;
use crate::agent::export::nvme::namespaces::plan_startup_cleanup;
use crate::agent::host::Host;
use crate::agent::host::failure::Failure;
use crate::agent::host::nvme::NvmeAct;
use crate::agent::host::port_group::PortGroup;
use crate::agent::reconcile::error::{Error, ReconcileError};
use crate::agent::reconcile::pass::Pass;
use crate::agent::reconcile::running_operation::RunningOperation;
use crate::agent::reconcile::steps::VolumeAct;
use crate::agent::reconcile::{DEADLINE, Reconciler, operation};
use crate::model::forgotten::Forgettable as _;
use crate::model::volume::{Volume, reason};
use crate::model::write_cache::CacheMode;
use crate::ops::clock;
use crate::ops::{self, Step as _};
use crate::store::Store;

/// How long start-up waits for encryption keys. Unencrypted volumes are already being served by then.
const KEYS_LIMIT: Duration = Duration::from_secs(10);

/// The reasons of failures that end when a pool, a zvol or a key arrives. A suspended pool and a zvol without a device give `KERNEL`.
pub(crate) const LATE_REASONS: [&str; 7] = [
    reason::POOL_NOT_FOUND,
    reason::KERNEL,
    reason::BUSY,
    reason::KEY_NOT_LOADED,
    reason::KEY_SOURCE,
    reason::KEY_REFUSED,
    reason::NODE_SECRET,
];

/// The exports of a group of ports, as far as they could be restored.
#[derive(Debug)]
pub(crate) struct RestoredExports {
    pub(crate) prepared: Vec<PreparedVolume>,
    /// The volumes for which the ports stay held.
    pub(crate) awaited: Vec<String>,
}

impl<S: Store, H: Host> Reconciler<S, H> {
    /// Builds every export of a group of ports, then links them all. If `waits` is set and an attached volume cannot be exported yet, the
    /// ports stay held.
    pub(crate) async fn restore_exports(
        self: &Arc<Self>,
        volumes: Vec<Arc<Volume>>,
        group: &PortGroup,
        parallel: usize,
        waits: bool,
    ) -> Result<RestoredExports, Error> {
        let (reconciler, all) = (self.clone(), volumes.clone());
        let pools =
            tokio::task::spawn_blocking(move || StartupPools::of_volumes(&reconciler.host, &all))
                .await?;
        let pools = Arc::new(pools);
        let mut prepared = self.prepare_all(volumes, &pools, parallel).await?;
        // Load the missing encryption keys, and try those volumes again.
        let locked: Vec<_> = prepared
            .extract_if(.., |p| p.is_locked)
            .map(|p| p.volume)
            .collect();
        if !locked.is_empty() {
            self.load_keys(&locked).await?;
            prepared.extend(self.prepare_all(locked, &pools, parallel).await?);
        }
        let awaited = prepared.iter().filter(|p| waits && p.is_awaited);
        let mut awaited: Vec<_> = awaited.map(|p| p.volume.metadata.name.clone()).collect();
        let built = prepared.iter_mut().filter_map(|p| p.built.take()).collect();
        let (reconciler, stays_held) = (self.clone(), !awaited.is_empty());
        let ports = group.clone();
        let link = move || {
            pools.check_unchanged(&reconciler.host)?;
            reconciler.link_all(built, stays_held, &ports)
        };
        // `link` returns whether the ports are still held. If they are open, we no longer wait for any volume.
        if !tokio::task::spawn_blocking(link).await?? {
            awaited.clear();
        }
        Ok(RestoredExports { prepared, awaited })
    }

    /// Loads the keys of these volumes. If a key fails to load, the volume's reconcile retries it.
    async fn load_keys(self: &Arc<Self>, volumes: &[Arc<Volume>]) -> Result<(), Error> {
        let datasets = volumes.iter().map(|volume| volume.dataset()).collect();
        let (reconciler, deadline) = (self.clone(), clock::now() + KEYS_LIMIT);
        let load = move || reconciler.host.load_keys(datasets, deadline);
        if let Err(error) = tokio::task::spawn_blocking(load).await? {
            tracing::warn!(%error, "not all keys could be loaded: encrypted volumes wait for them, and others do not");
        }
        Ok(())
    }

    /// Builds the exports of these volumes, several at a time.
    async fn prepare_all(
        self: &Arc<Self>,
        volumes: Vec<Arc<Volume>>,
        pools: &Arc<StartupPools>,
        parallel: usize,
    ) -> Result<Vec<PreparedVolume>, Error> {
        let mut tasks = JoinSet::new();
        let mut prepared = Vec::new();
        for volume in volumes {
            if tasks.len() >= parallel
                && let Some(done) = tasks.join_next().await
            {
                prepared.push(done?);
            }
            let (reconciler, pools) = (self.clone(), pools.clone());
            tasks.spawn_blocking(move || reconciler.prepare(volume, &pools));
        }
        while let Some(done) = tasks.join_next().await {
            prepared.push(done?);
        }
        Ok(prepared)
    }
}

/// A volume whose export was built at start-up, as far as that was possible.
#[derive(Debug)]
pub(crate) struct PreparedVolume {
    /// Its newest state.
    pub(crate) volume: Arc<Volume>,
    /// Its resource versions, oldest first. The watch may deliver them, too.
    pub(crate) versions: Vec<String>,
    /// The export to link; `None` when there is nothing to link.
    pub(crate) built: Option<UnlinkedExport>,
    /// Whether nodes are attached to the volume, and its export has failed for a reason that is probably temporary.
    pub(crate) is_awaited: bool,
    /// Whether its key must be loaded first.
    pub(crate) is_locked: bool,
    /// Whether its zvol was read, so that a change of `sync` has been noticed.
    pub(crate) was_read: bool,
}

/// An export that was built and is not linked to a port yet.
#[derive(Debug)]
pub(crate) struct UnlinkedExport {
    links: Vec<NvmeAct>,
    operation: RunningOperation,
}

impl<S: Store, H: Host> Pass<'_, S, H> {
    /// Builds the export at start-up. Returns the links that remain to be made; `None` when there is nothing to link. A
    /// failure is reported by the reconcile that follows.
    fn build_export(
        &mut self,
        volume: &Volume,
        pools: &StartupPools,
    ) -> Result<Option<Vec<NvmeAct>>, ReconcileError> {
        let reconciler = self.reconciler;
        if volume.pending_arrival().is_some() || volume.is_forgotten() {
            return Ok(None);
        }
        let mut seen = reconciler.observe_export(volume, &mut self.operation.timeline)?;
        let mut opened = None;
        let prepared = loop {
            match restoration::plan_restoration(volume, &seen, &reconciler.site)? {
                Some(prepared) => break prepared,
                None if seen.storage.is_none() => {
                    // Open the zvol first. While it is closed, ZFS rereads its metadata for every call.
                    opened = pools.open_zvol(&reconciler.host, &volume.dataset());
                    let timeline = &mut self.operation.timeline;
                    seen = reconciler.observe_storage(volume, seen, pools, timeline)?;
                }
                None => return Ok(None),
            }
        };
        if prepared.build.is_empty() && prepared.links.is_empty() {
            return Ok(None);
        }
        let dataset = seen.storage.and_then(|storage| storage.dataset);
        if dataset.is_none_or(|dataset| dataset.cache != CacheMode::WriteThrough) {
            reconciler.note_sync_relaxed(volume);
        }
        self.operation
            .switch_to(operation::CONVERGE, &reconciler.journal);
        let (timeline, deadline) = (&mut self.operation.timeline, self.deadline);
        let record = prepared.record.into_iter().map(VolumeAct::from);
        let acts: Vec<_> = record
            .chain(prepared.build.into_iter().map(Into::into))
            .collect();
        let mut is_stale = false;
        let built = ops::run(timeline, deadline, &acts, |act| {
            is_stale |= reconciler.serves_failed_replay(volume, act, deadline)?;
            match act {
                // The node can still connect, and the next reconcile gives it a new namespace.
                VolumeAct::Nvme(NvmeAct::Namespace(_) | NvmeAct::WriteProtect { .. })
                    if is_stale =>
                {
                    Ok(())
                }
                _ => reconciler.act(act, deadline, &mut self.effects),
            }
        });
        // The target keeps the zvol open from here on.
        drop(opened);
        match built.map_err(ReconcileError::from) {
            Ok(()) => Ok(Some(prepared.links)),
            Err(error) => {
                self.operation
                    .finish_and_restart(Err(error.to_string()), &reconciler.journal);
                Err(error)
            }
        }
    }
}

impl<S: Store, H: Host> Reconciler<S, H> {
    /// Loads the namespaces that the target has at start-up, and removes those that no volume needs. `unreadable` are
    /// the names of volumes whose objects this version cannot read: their namespaces must stay.
    pub(crate) fn load_exports(
        &self,
        volumes: &[Arc<Volume>],
        unreadable: &[String],
    ) -> Result<(), Failure> {
        let found = self.host.subsystems()?;
        let volumes = volumes.iter().map(|volume| &**volume);
        let (zvols, filesystems): (Vec<_>, Vec<_>) = volumes.partition(|volume| volume.is_zvol());
        self.host.load_shares(&filesystems)?;
        let volumes = || zvols.iter().copied();
        self.namespaces.begin(volumes(), &found);
        if !unreadable.is_empty() {
            tracing::warn!(
                ?unreadable,
                "no unused namespace is removed at this start: it may belong to one of these volumes, which cannot be read"
            );
            return Ok(());
        }
        let deadline = clock::now() + DEADLINE;
        for act in plan_startup_cleanup(volumes(), &found) {
            if let Err(error) = self.host.act_on_target(&act, deadline) {
                tracing::warn!(?act, %error, "an unused namespace or subsystem stays until the next start");
            }
        }
        Ok(())
    }

    /// The first half of start-up: builds a volume's export without linking it.
    pub(crate) fn prepare(&self, volume: Arc<Volume>, pools: &StartupPools) -> PreparedVolume {
        let mut pass = Pass::start(self, &volume.metadata.name);
        pass.versions.push(volume.metadata.resource_version.clone());
        if kind::of(&volume).may_have_cache_record() {
            self.unchecked.request_check(&volume.metadata.name);
        }
        self.note_sole_user(&volume);
        let links = pass.build_export(&volume, pools);
        let is_temporary =
            matches!(&links, Err(ReconcileError::Failure(f)) if LATE_REASONS.contains(&f.reason));
        let lacks_key = |f: &Failure| f.reason == reason::KEY_NOT_LOADED && volume.is_encrypted();
        PreparedVolume {
            is_locked: matches!(&links, Err(ReconcileError::Failure(f)) if lacks_key(f)),
            was_read: matches!(links, Ok(Some(_))),
            is_awaited: is_temporary && !volume.namespaces().is_empty(),
            volume,
            versions: pass.versions,
            built: links.ok().flatten().map(|links| UnlinkedExport {
                links,
                operation: pass.operation,
            }),
        }
    }

    /// The second half of start-up: links all exports that were built, and only then opens the ports of this group. If other volumes are
    /// still awaited, the ports stay held. Returns whether they are still held.
    pub(crate) fn link_all(
        &self,
        exports: Vec<UnlinkedExport>,
        awaits_others: bool,
        group: &PortGroup,
    ) -> Result<bool, Failure> {
        let mut opening = RunningOperation::start("");
        let mut is_held = false;
        if awaits_others || !exports.is_empty() {
            opening.switch_to(operation::OPEN, &self.journal);
            is_held = opening
                .timeline
                .step("ports.hold", || self.host.hold_ports(group))?;
        }
        self.link_each(exports);
        let stays_held = awaits_others && is_held;
        // Open the ports even if there was nothing to link, because a killed agent may have left them held.
        if !stays_held {
            opening
                .timeline
                .step("ports.open", || self.host.open_ports(group))?;
        }
        opening.finish(Ok(()), &self.journal);
        Ok(stays_held)
    }

    fn link_each(&self, exports: Vec<UnlinkedExport>) {
        let deadline = clock::now() + DEADLINE;
        let linked: Vec<_> = exports
            .into_iter()
            .map(|mut export| {
                let timeline = &mut export.operation.timeline;
                let outcome = export.links.iter().try_for_each(|link| {
                    timeline.step(link.name(), || self.host.act_on_target(link, deadline))
                });
                (export.operation, outcome)
            })
            .collect();
        // Write the journal and the log only after the last link, so that they do not delay any link.
        for (operation, outcome) in linked {
            operation.finish(outcome.map_err(|e| e.to_string()), &self.journal);
        }
    }
}
