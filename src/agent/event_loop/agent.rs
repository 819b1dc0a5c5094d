//! The agent's entry point: checks the configuration, builds the event loop, and runs it until it is asked to stop.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use zvolt_proto::access::VolumeIo;

use super::collected_pools::CollectedPools;
use super::connections::Sampler;
use super::dataset_changes::UnreadVolumes;
use super::metrics::{CacheModes, Pools, SharedThreads};
use super::movable_pools::MovablePools;
use super::port_hold::PortHolds;
use super::queue::Queue;
use super::rechecks::Rechecks;
use super::report_schedule::ReportSchedule;
use super::{AgentLoop, controller_range};
use crate::agent::access::{self, KeyServer};
use crate::agent::changed_blocks::{self, ChangedBlocks};
use crate::agent::copies::{self, CopySettings};
use crate::agent::export::nvme::namespaces::Namespaces;
use crate::agent::host::Host;
use crate::agent::host::access::Access;
use crate::agent::host::config::AgentConfig;
use crate::agent::host::copies::CopyHost;
use crate::agent::host::failure::Failure;
use crate::agent::host::real::KernelHost;
use crate::agent::host::real::nfs::blocked::BlockedThreads;
use crate::agent::host::site::Site;
use crate::agent::reconcile::Reconciler;
use crate::agent::reconcile::error::Error;
use crate::agent::reconcile::trash::Trash;
use crate::channel::messages::texts_of;
use crate::model::host_access::AccessStatus;
use crate::model::readiness::Readiness;
use crate::model::storage_node::PoolStatus;
use crate::ops::Journal;
use crate::store::connections::Reporter;
use crate::store::{Objects, Store};

/// The agent of one storage host.
#[derive(Debug)]
pub struct Agent<S, H = KernelHost> {
    config: AgentConfig,
    store: Arc<S>,
    journal: Journal,
    host: H,
    pools: watch::Sender<Vec<PoolStatus>>,
    cache_modes: watch::Sender<CacheModes>,
    late_volumes: watch::Sender<usize>,
    trash: Arc<Trash>,
    readiness: watch::Sender<Readiness>,
    reporter: Option<Reporter>,
    shared_threads: Option<SharedThreads>,
    access: Option<Arc<Access>>,
    access_status: watch::Sender<Option<AccessStatus>>,
    key_server: Option<KeyServer>,
    copy_settings: Option<CopySettings>,
    /// `None` on a host that has no copies.
    prepare_copies: Option<PrepareCopies<S, H>>,
    changed_blocks: Option<ChangedBlocks>,
    serve_changed_blocks: Option<changed_blocks::Serve<S, H>>,
}

type PrepareCopies<S, H> = fn(Arc<Reconciler<S, H>>, Option<CopySettings>) -> copies::Preparation;

impl<S: Store> Agent<S> {
    /// Loads ZFS and subscribes to the kernel's events. Blocks for some milliseconds.
    pub fn new(config: AgentConfig, store: Arc<S>, journal: Journal) -> Result<Self, Error> {
        let host = KernelHost::new(&config)?;
        Ok(Self {
            shared_threads: Some(SharedThreads {
                backlogs: host.nvme.backlogs.clone(),
                nfs: BlockedThreads::new(host.nfs.clone()),
            }),
            serve_changed_blocks: Some(changed_blocks::serve),
            ..Self::on(host, config, store, journal)?
        })
    }
}

impl<S: Store, H: Host> Agent<S, H> {
    /// An agent that also hands out keys and copies volumes.
    pub(crate) fn on(
        host: H,
        config: AgentConfig,
        store: Arc<S>,
        journal: Journal,
    ) -> Result<Self, Error>
    where
        H: CopyHost,
    {
        Ok(Self {
            access: Some(host.access().clone()),
            prepare_copies: Some(copies::prepare),
            ..Self::with_host(host, config, store, journal)?
        })
    }

    pub(crate) fn with_host(
        host: H,
        config: AgentConfig,
        store: Arc<S>,
        journal: Journal,
    ) -> Result<Self, Error> {
        if config.portals.is_empty() {
            return Err(Error::Config(
                "the agent needs at least one portal (address:port) to listen on",
            ));
        }
        let groups = config.all_portals().into_values();
        let groups: Vec<BTreeSet<SocketAddr>> = groups.map(|g| g.into_iter().collect()).collect();
        let portals: BTreeSet<&SocketAddr> = groups.iter().flatten().collect();
        // Reject a portal that is in more than one group.
        if portals.len() < groups.iter().map(BTreeSet::len).sum() {
            return Err(Error::Config(
                "encrypted volumes and those with TLS need ports that no other portal has: choose others with \
                 --encrypted-port and --tls-port, which also takes the port after it",
            ));
        }
        let (port, tls_port) = (config.access.port, config.access.tls_port);
        let is_for_tls = |number: u16| (tls_port..=tls_port.saturating_add(1)).contains(&number);
        let is_taken = is_for_tls(port)
            || portals
                .iter()
                .any(|p| p.port() == port || is_for_tls(p.port()));
        if config.access.mode.is_some() && is_taken {
            return Err(Error::Config(
                "--access needs ports that no portal has: choose others with --access-port and --access-tls-port, which also \
                 takes the port after it",
            ));
        }
        let twins = config.access.mode.map_or(0, |_| portals.len());
        if usize::from(config.port_id_base) + portals.len() + twins > usize::from(u16::MAX) {
            return Err(Error::Config(
                "the numbers of the target's ports end at 65535: choose a lower base",
            ));
        }
        Ok(Self {
            config,
            store,
            journal,
            host,
            pools: watch::Sender::default(),
            cache_modes: watch::Sender::default(),
            late_volumes: watch::Sender::default(),
            trash: Arc::default(),
            readiness: watch::Sender::default(),
            reporter: None,
            shared_threads: None,
            access: None,
            access_status: watch::Sender::default(),
            key_server: None,
            copy_settings: None,
            prepare_copies: None,
            changed_blocks: None,
            serve_changed_blocks: None,
        })
    }

    /// Sets where the running agent reports the nodes from which it receives no traffic.
    pub fn with_reporter(self, reporter: Option<Reporter>) -> Self {
        Self { reporter, ..self }
    }

    /// Lets the running agent hand keys to nodes.
    pub fn with_key_server(self, key_server: Option<KeyServer>) -> Self {
        self.access_status
            .send_replace(key_server.as_ref().map(|server| AccessStatus {
                mode: self.config.access.mode.unwrap_or_default(),
                key: server.key.public().to_string(),
                addresses: texts_of(&server.addresses),
                gaps: Vec::new(),
            }));
        Self { key_server, ..self }
    }

    /// Lets the running agent tell the node in its own process about the limits of volumes.
    pub fn with_local_node(self, sender: mpsc::UnboundedSender<VolumeIo>) -> Self {
        if let Some(access) = &self.access {
            access.set_local_node(sender);
        }
        self
    }

    /// Lets the running agent copy volumes to and from other agents.
    pub fn with_copies(self, copy_settings: Option<CopySettings>) -> Self {
        Self {
            copy_settings,
            ..self
        }
    }

    /// Lets the running agent list the blocks of snapshots, and keep bookmarks of deleted ones.
    pub fn with_changed_blocks(self, changed_blocks: Option<ChangedBlocks>) -> Self {
        Self {
            changed_blocks,
            ..self
        }
    }

    /// This host's pools as they were last reported, for `/metrics`.
    pub fn pools(&self) -> Pools {
        Pools {
            pools: self.pools.subscribe(),
            cache_modes: self.cache_modes.subscribe(),
            late_volumes: self.late_volumes.subscribe(),
            trash: self.trash.clone(),
            shared_threads: self.shared_threads.clone(),
            access: self.access_status.subscribe(),
        }
    }

    /// Whether every volume that a node uses is exported, for `/readyz`. That can be later than the `ready` of [`Self::run`], which does
    /// not wait for a missing pool or key.
    pub fn readiness(&self) -> watch::Receiver<Readiness> {
        self.readiness.subscribe()
    }

    /// Restores every export, sends `ready`, and serves until `stop` becomes true or its sender is dropped. Waits for running reconciles
    /// before it returns.
    pub async fn run(
        self,
        ready: oneshot::Sender<()>,
        mut stop: watch::Receiver<bool>,
    ) -> Result<(), Error> {
        let (event_sender, host_events) = mpsc::unbounded_channel();
        self.host.send_events_to(event_sender.clone());
        // This does not wait for the store, because an earlier agent may have left zvols held back.
        if let Some(shared) = &self.shared_threads {
            shared.backlogs.watch(event_sender).map_err(Failure::from)?;
        }
        let controller_range = tokio::select! {
            chosen = controller_range::choose(self.store.storage_nodes(), &self.config.node_name) => chosen?,
            () = stop_requested(&mut stop) => return Ok(()),
        };
        let site = Site {
            keeps_bookmarks: self.changed_blocks.is_some(),
            ..Site::new(&self.config, &self.host, controller_range)
        };
        let namespaces = Namespaces::new(self.config.namespaces);
        let reconciler = Reconciler::new(
            self.store.clone(),
            self.host,
            site,
            self.journal,
            namespaces,
        );
        let reconciler = Arc::new(Reconciler {
            access: self.access,
            access_status: self.access_status,
            trash: self.trash,
            copy_endpoint: self.copy_settings.as_ref().map(CopySettings::endpoint),
            changed_blocks_endpoint: self
                .changed_blocks
                .as_ref()
                .and_then(ChangedBlocks::endpoint),
            ..reconciler
        });
        let parallel = self.config.parallel.max(1);
        identify_store(&reconciler).await;
        let _access_tasks = access::start(&reconciler, self.key_server, self.pools.subscribe())?;
        let start_copies = match self.prepare_copies {
            Some(prepare) => Some(prepare(reconciler.clone(), self.copy_settings).await?),
            None => None,
        };
        let names = self.config.pool_addresses.keys().cloned();
        let movable = MovablePools::new(names, self.config.take_over);
        let node = &self.config.node_name;
        let mut agent = AgentLoop {
            volumes: Queue::new(
                &reconciler,
                self.store.volumes().watch_of_host(node),
                parallel,
            ),
            snapshots: Queue::new(
                &reconciler,
                self.store.snapshots().watch_of_host(node),
                parallel,
            ),
            imports: Queue::new(&reconciler, self.store.imports().watch(None), parallel),
            storage_node_watch: self.store.storage_nodes().watch(None),
            pool_watch: self.store.pools().watch(None),
            movable,
            background: JoinSet::new(),
            report_schedule: ReportSchedule::new(Instant::now()),
            pools: self.pools,
            cache_modes: self.cache_modes,
            late_volumes: self.late_volumes,
            readiness: self.readiness,
            collected_pools: CollectedPools::default(),
            port_holds: PortHolds::default(),
            next_key_try: None,
            rechecks: Rechecks::default(),
            unread_volumes: UnreadVolumes::new(),
            sampler: None,
            await_pools: self.config.await_pools,
            parallel,
            host_events,
            reconciler,
        };
        tokio::select! {
            started = agent.start(self.config.prepare_pool.as_deref()) => started?,
            () = stop_requested(&mut stop) => return agent.finish().await,
        }
        let _copy_tasks = start_copies.map(|start| start());
        let _changed_blocks_port = self
            .serve_changed_blocks
            .zip(self.changed_blocks)
            .and_then(|(serve, settings)| serve(agent.reconciler.clone(), settings, stop.clone()));
        // Ignore the error: the caller may have dropped the receiver because it does not wait for readiness.
        let _ = ready.send(());
        agent.sampler = self
            .reporter
            .map(|reporter| Sampler::start(agent.reconciler.clone(), reporter));
        loop {
            agent.update_readiness();
            agent.advance_rechecks();
            agent
                .late_volumes
                .send_replace(agent.port_holds.awaited_count());
            tokio::select! {
                handled = agent.handle_next_event() => handled?,
                () = stop_requested(&mut stop) => break,
            }
        }
        let finished = agent.finish().await;
        if let Some(shared) = self.shared_threads {
            tokio::task::spawn_blocking(move || shared.backlogs.finish()).await?;
        }
        finished
    }
}

/// Asks the store for its identity. If that fails, for example under the RBAC rules of an older release, the agent claims no pools.
async fn identify_store<S: Store, H: Host>(reconciler: &Reconciler<S, H>) {
    match reconciler.store.identity().await {
        // This is the only place that sets the identity, so `set` cannot fail.
        Ok(identity) => drop(reconciler.store_identity.set(identity)),
        Err(error) => {
            tracing::warn!(%error, "the store does not say which one it is: pools are served, but not marked as belonging to it");
        }
    }
}

/// Waits until the agent is asked to stop.
async fn stop_requested(stop: &mut watch::Receiver<bool>) {
    // An error means that the sender was dropped, which also stops the agent.
    drop(stop.wait_for(|stop| *stop).await);
}
