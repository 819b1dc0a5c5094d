//! The agent's event loop, which turns events from the store and from the host into reconciles.

pub(super) mod agent;
mod collected_pools;
mod connections;
mod controller_range;
mod dataset_changes;
mod forgotten_pools;
mod key_wait;
pub(super) mod metrics;
mod movable_pools;
mod port_hold;
mod ports;
mod queue;
mod readiness;
mod rechecks;
mod report_schedule;
mod start;
mod tracker;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use self::collected_pools::{CollectedPools, Search};
use self::connections::{Admitted, Sampler};
use self::dataset_changes::UnreadVolumes;
use self::key_wait::KEY_RETRY_INTERVAL;
use self::metrics::{CacheModes, count_cache_modes};
use self::movable_pools::{MovablePools, PoolOutcome};
use self::port_hold::{PortHold, PortHolds};
use self::queue::Queue;
use self::rechecks::Rechecks;
use self::report_schedule::ReportSchedule;
use crate::agent::host::Host;
use crate::agent::host::machine::HostEvent;
use crate::agent::host::port_group::{PortGroup, PortKind};
use crate::agent::reconcile::error::{Error, ReconcileError};
use crate::agent::reconcile::{Effects, Reconciler};
use crate::model::names;
use crate::model::pool::Pool;
use crate::model::readiness::Readiness;
use crate::model::snapshot::Snapshot;
use crate::model::storage_node::{PoolStatus, StorageNode};
use crate::model::volume::Volume;
use crate::model::volume_import::{ImportState, VolumeImport};
use crate::ops::Locked as _;
use crate::store::{Store, Watch};

/// How long a shutdown waits for running reconciles.
const SHUTDOWN_LIMIT: Duration = Duration::from_secs(30);

/// The running agent: connects the queues, the host's events and the schedules.
struct AgentLoop<S, H> {
    reconciler: Arc<Reconciler<S, H>>,
    volumes: Queue<Volume, S, H>,
    snapshots: Queue<Snapshot, S, H>,
    imports: Queue<VolumeImport, S, H>,
    /// Watches the StorageNodes. Those of other hosts matter only for movable pools.
    storage_node_watch: Watch<StorageNode>,
    /// Watches the Pool objects, which say which host should serve each pool.
    pool_watch: Watch<Pool>,
    movable: MovablePools,
    /// How many volumes of a pool are reconciled at a time.
    parallel: usize,
    host_events: UnboundedReceiver<HostEvent>,
    /// Pool reports, pool moves and garbage collections. They run in the background, so that no reconcile waits for them.
    background: JoinSet<BackgroundResult>,
    report_schedule: ReportSchedule,
    /// The pools as they were last reported, for `/metrics`.
    pools: watch::Sender<Vec<PoolStatus>>,
    cache_modes: watch::Sender<CacheModes>,
    /// How many volumes keep ports held, for `/metrics`.
    late_volumes: watch::Sender<usize>,
    readiness: watch::Sender<Readiness>,
    collected_pools: CollectedPools,
    port_holds: PortHolds,
    /// When to retry the volumes whose key is missing.
    next_key_try: Option<Instant>,
    rechecks: Rechecks,
    unread_volumes: UnreadVolumes,
    /// Samples the nodes' connections; `None` unless connection reporting is enabled.
    sampler: Option<Sampler>,
    /// How long start-up holds the ports for volumes that it cannot export yet, if other volumes wait for these ports.
    await_pools: Duration,
}

/// What a background task returns.
enum BackgroundResult {
    /// The pools that were found and reported.
    Reported(Result<Vec<PoolStatus>, ReconcileError>),
    /// The check of a movable pool has finished.
    Pool(PoolOutcome),
    /// A garbage collection of deleted volumes' zvols has finished. It moved snapshots out of these datasets.
    Collected(Vec<String>),
}

impl<S: Store, H: Host> AgentLoop<S, H> {
    async fn handle_next_event(&mut self) -> Result<(), Error> {
        tokio::select! {
            event = self.volumes.next_event() => {
                if let Some(name) = event.removed() {
                    // If the volume was imported, update its VolumeImport to show that the volume is gone.
                    // The status cannot tell: the reconcile that writes it may still be running.
                    let is_its_dataset = |path: &str| names::import_handle(path).as_deref() == Some(name);
                    self.imports.reconcile_where(|import| is_its_dataset(&import.spec.backend_path));
                    self.unread_volumes.remove(name);
                }
                if event.stored().is_some_and(Volume::has_dead_mount) {
                    self.report_within(report_schedule::SOON);
                }
                if let Some(volume) = event.stored() {
                    self.note_waiting_changes(volume);
                }
                let effects = self.volumes.handle(event)?;
                self.apply_effects(&effects);
                self.open_ports_when_linked().await?;
            }
            event = self.snapshots.next_event() => {
                let effects = self.snapshots.handle(event)?;
                self.apply_effects(&effects);
            }
            event = self.imports.next_event() => drop(self.imports.handle(event)?),
            Some(change) = self.pool_watch.next() => {
                self.note_forgotten_pool(&change);
                self.movable.known.on_pool(change, Instant::now());
                self.look_at_pools();
            }
            Some(change) = self.storage_node_watch.next() => {
                self.movable.known.on_host(&change);
                self.look_at_pools();
                let is_behind = self.reconciler.request_check_if_behind(&change);
                if self.reconciler.forget_report_if_lost(&change) || is_behind {
                    self.report_within(report_schedule::SOON);
                }
            }
            Some(done) = self.background.join_next() => self.handle_background_result(done?),
            Some(event) = self.host_events.recv() => self.handle_host_event(&event).await?,
            () = wait_until(self.port_holds.deadline()) => self.open_overdue_ports().await?,
            () = wait_until(self.next_key_try) => {
                self.next_key_try = None;
                let are_ports_held = self.port_holds.awaited_count() > 0;
                self.volumes.reconcile_where(|v| key_wait::lacks_key(v) || (are_ports_held && ports::needs_prompt_retry(v)));
            }
            () = wait_until(self.sampler.as_ref().map(|sampler| sampler.next_sample)) => self.sample_connections(),
            () = wait_until(self.movable.next_look) => self.look_at_pools(),
            () = wait_until(self.report_schedule.due()) => {
                self.report_schedule.begin();
                let reconciler = self.reconciler.clone();
                self.background.spawn(async move { BackgroundResult::Reported(reconciler.report().await) });
            }
        }
        Ok(())
    }

    /// Reconciles every object that a host event may affect.
    async fn handle_host_event(&mut self, event: &HostEvent) -> Result<(), Error> {
        match event {
            HostEvent::ZvolAppeared(dataset) => {
                tracing::info!(dataset, "the device of this zvol has appeared");
                let name = names::handle_of_any_zvol(dataset).unwrap_or_default();
                self.volumes
                    .reconcile_where(|volume| volume.metadata.name == name);
            }
            HostEvent::AddressAppeared => {
                tracing::info!("a portal's address has appeared: all exports are linked to it");
                for kind in PortKind::ALL {
                    let hold = self.port_holds.of(&PortGroup::shared(kind));
                    hold.hold_for_new_port(Instant::now());
                }
                self.volumes.reconcile_where(|_| true);
                self.open_ports_when_linked().await?;
            }
            HostEvent::Pools | HostEvent::PoolHealth => {
                self.reconciler.claims.forget();
                // Reading the keys again needs the disks, which may be failing just now.
                if matches!(event, HostEvent::Pools) {
                    self.reconciler.forget_access();
                    self.reconciler.trash.forget_searches();
                    self.reconciler.progress.request_check();
                }
                self.look_at_pools();
                self.report_within(report_schedule::SOON);
                // A pool may have been imported or have recovered, so retry everything that is not ready.
                self.volumes
                    .reconcile_where(|volume| volume.why_not_ready().is_some());
                self.snapshots
                    .reconcile_where(|snapshot| snapshot.why_not_ready().is_some());
                self.imports
                    .reconcile_where(|import| import.status.state != ImportState::Ready);
            }
            HostEvent::SetAside(dataset) => {
                self.reconciler.trash.add_candidate(dataset);
                self.report_within(report_schedule::PERIOD);
            }
            HostEvent::SyncRelaxed(dataset) => self.handle_sync_relaxed(dataset),
            HostEvent::RolledBack(dataset) => self.handle_rollback(dataset),
            // These come in bursts, so the work waits for the report.
            HostEvent::Missed => {
                self.rechecks.note_gap();
                self.reconciler.progress.request_check();
                self.report_within(report_schedule::SOON);
            }
            HostEvent::Checkpoint => {
                self.reconciler.progress.request_rise(None);
                self.report_within(report_schedule::SOON);
            }
            // A report reads all pools, and would delay the connect of a node that has just got its keys.
            HostEvent::AccessGaps if self.are_gaps_reported() => {}
            HostEvent::Access | HostEvent::AccessGaps | HostEvent::Progress => {
                self.report_within(report_schedule::SOON)
            }
            HostEvent::Counted { pool, count } => {
                self.reconciler.progress.note_heard(pool, *count);
                self.report_within(report_schedule::PERIOD);
            }
            HostEvent::Datasets | HostEvent::ZvolsUsed => {
                self.report_within(report_schedule::PERIOD)
            }
            HostEvent::Shares => self.volumes.reconcile_where(|volume| !volume.is_zvol()),
        }
        Ok(())
    }

    fn are_gaps_reported(&self) -> bool {
        let reconciler = &self.reconciler;
        let gaps = reconciler
            .access
            .as_ref()
            .map(|access| access.gaps(&self.pools.borrow()));
        let last = reconciler.last_report.locked();
        let reported = last.as_ref().and_then(|host| host.status.access.as_ref());
        // A running report may be about to write other gaps.
        self.report_schedule.due().is_some() && reported.map(|access| &access.gaps) == gaps.as_ref()
    }

    fn sample_connections(&mut self) {
        let (site, pools) = (&self.reconciler.site, self.pools.borrow());
        let mut admitted = Admitted::default();
        let own = self.volumes.all();
        for volume in own.filter(|volume| volume.spec.owner_node == site.node) {
            let works = |pool: &PoolStatus| pool.name == volume.spec.pool && pool.is_usable();
            let is_open = *self.port_holds.of(&site.port_group(volume)) == PortHold::Open;
            admitted.add(volume, is_open && pools.iter().any(works));
        }
        if let Some(access) = &self.reconciler.access {
            admitted.ports.extend(access.tls_ports().values());
            admitted.add_drivers(access.addresses_of_drivers());
            admitted.add_last_addresses(|node| access.last_addresses_of(node));
        }
        if let Some(sampler) = &mut self.sampler {
            sampler.sample(admitted);
        }
    }

    /// Handles the side effects of one object's reconcile.
    fn apply_effects(&mut self, effects: &Effects) {
        if effects.has_changed_space {
            self.report_within(report_schedule::SOON);
        }
        if effects.lacks_key {
            self.retry_keys_soon();
        }
        self.find_moved_snapshots(&effects.moved_from);
    }

    fn retry_keys_soon(&mut self) {
        let next = Instant::now() + KEY_RETRY_INTERVAL;
        self.next_key_try.get_or_insert(next);
    }

    fn report_within(&mut self, wait: Duration) {
        self.report_schedule.request(Instant::now(), wait);
    }

    /// Reconciles the snapshots that were in these datasets, so that their status shows their new paths.
    fn find_moved_snapshots(&mut self, datasets: &[String]) {
        if datasets.is_empty() {
            return;
        }
        self.snapshots
            .reconcile_where(|snapshot| was_last_seen_in(snapshot, datasets));
    }

    fn handle_background_result(&mut self, result: BackgroundResult) {
        match result {
            BackgroundResult::Reported(pools) => self.finish_report(pools),
            BackgroundResult::Pool(outcome) => self.finish_pool(outcome),
            BackgroundResult::Collected(moved_from) => {
                self.find_moved_snapshots(&moved_from);
                // Collections run after a report, and idle pools are rarely reported. If a zvol could not be destroyed, request an earlier
                // report, because the obstacle may be gone soon.
                if self.reconciler.needs_full_collection() || !self.reconciler.trash.is_empty() {
                    self.report_within(report_schedule::PERIOD);
                }
            }
        }
    }

    /// Schedules the next report, and starts garbage collection in pools that need one.
    fn finish_report(&mut self, pools: Result<Vec<PoolStatus>, ReconcileError>) {
        self.report_schedule
            .finish(Instant::now(), pools.as_deref().ok());
        self.cache_modes
            .send_replace(count_cache_modes(self.volumes.all()));
        let may_rise = self.reconciler.progress.take_report_request();
        // Healing may wait for free space.
        if may_rise || self.volumes.all().any(Volume::has_dead_mount) {
            self.report_within(report_schedule::PERIOD);
        }
        let usable: Vec<String> = match pools {
            Ok(pools) => {
                self.pools.send_replace(pools.clone());
                let usable = pools.into_iter().filter(PoolStatus::is_usable);
                usable.map(|pool| pool.name).collect()
            }
            Err(error) => {
                tracing::warn!(%error, "the pools of this host could not be reported to the controller: it is tried again");
                return;
            }
        };
        self.begin_rechecks(&usable);
        if self.reconciler.trash.begin_round(&usable) {
            let reconciler = self.reconciler.clone();
            let pools = usable.clone();
            self.background
                .spawn_blocking(move || BackgroundResult::Collected(reconciler.tend_trash(&pools)));
        } else if !self.reconciler.trash.is_empty() {
            self.report_within(report_schedule::PERIOD);
        }
        let search = match self.reconciler.take_full_gc_request() {
            true => Search::All,
            false => Search::New,
        };
        // Each has its own task, because one may hang.
        for pool in self.collected_pools.update(usable, search) {
            let reconciler = self.reconciler.clone();
            self.background.spawn_blocking(move || {
                BackgroundResult::Collected(reconciler.collect_garbage(&pool))
            });
        }
    }

    /// Shuts down: starts no new work, and waits for the running work.
    async fn finish(mut self) -> Result<(), Error> {
        self.volumes.close();
        self.snapshots.close();
        self.imports.close();
        let rest = async {
            while self.volumes.next_finished().await?.is_some() {}
            while self.snapshots.next_finished().await?.is_some() {}
            while self.imports.next_finished().await?.is_some() {}
            for group in self.port_holds.groups() {
                // Ports that wait for a volume stay held, and the next agent continues that wait.
                let hold = self.port_holds.of(&group);
                if *hold != PortHold::Open && hold.awaited_volumes().is_empty() {
                    self.open_ports(&group).await?;
                }
            }
            let reconciler = self.reconciler.clone();
            let deadline = (Instant::now() + SHUTDOWN_LIMIT / 3).into_std();
            tokio::task::spawn_blocking(move || reconciler.host.flush_ended(deadline)).await?;
            while let Some(done) = self.background.join_next().await {
                done?;
            }
            Ok(())
        };
        timeout(SHUTDOWN_LIMIT, rest).await.unwrap_or_else(|_| {
            tracing::warn!(
                "some reconciles still wait for the kernel: the next start observes what they have done"
            );
            Ok(())
        })
    }
}

/// Whether the snapshot's status says that it is in one of these datasets.
pub(super) fn was_last_seen_in(snapshot: &Snapshot, datasets: &[String]) -> bool {
    snapshot.status.members.iter().any(|taken| {
        let (dataset, _) = names::split_snapshot(&taken.snapshot_path);
        datasets.iter().any(|moved_from| moved_from == dataset)
    })
}

/// Waits until `at`, or forever if it is `None`.
pub(super) async fn wait_until(at: Option<Instant>) {
    match at {
        Some(at) => sleep_until(at).await,
        None => std::future::pending().await,
    }
}
