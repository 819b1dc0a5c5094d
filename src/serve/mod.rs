//! The server commands: `standalone`, `controller`, `agent` and `node`. Each checks the machine, starts what it needs, serves until a
//! signal arrives, and stops its parts in order.

mod agent;
mod healthz;
pub mod key_server;
pub mod metrics;
mod notify;
pub mod options;
mod recreated_socket;
pub mod registration;
pub mod roles;
pub mod scratch;
mod server;
mod shutdown_order;
mod side_services;
mod signals;
pub mod socket;
#[cfg(test)]
mod tests;
pub mod trace;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rustix::process::setpriority_process;
use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::runtime;
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_blocking};
use zvolt_kernel::memory;
use zvolt_kernel::preflight::{self, Finding, Roots};

use self::agent::AgentTask;
use self::key_server::key_in;
use self::metrics::{CONTROLLER_CALLS, NODE_CALLS, metrics};
use self::notify::{READY, STOPPING, WAITING, notify};
use self::options::values::host_name;
use self::recreated_socket::RecreatedSocket;
use self::roles::{Role, preflight_findings};
use self::server::{ControllerBackend, NodeBackend, Services};
use self::side_services::{SideServices, listen};
use self::signals::Signals;
use self::socket::{Endpoint, ListeningSocket};
use crate::channel::{Listener, ServerKey};
use crate::controller::context::Topology;
use crate::controller::intents::{self, PodDeleter};
use crate::controller::{
    AgentMetrics, DirectOptions, Failover, follow_owners, mark_data, serve_channel,
};
use crate::model::healing::Owners;
use crate::model::portals;
use crate::node::io::{FlushGuard, VolumeMetrics};
use crate::node::link::admissions::NodeChannel;
use crate::node::link::keys;
use crate::node::trim::TrimMetrics;
use crate::node::{Controllers, FaultMetrics, KubeletDir, Node};
use crate::ops::Journal;
use crate::store::Cluster as _;
use crate::store::dir::{DirStore, MemberFolder};
use crate::store::kube::{KubeStore, Reporter, token_expiry};
use crate::store::{Store, connections};
use crate::telemetry::metrics::Metrics;
use crate::telemetry::spans::ServiceInstance;

/// How many operations the journal keeps for `zvolt trace`.
const JOURNAL_CAPACITY: usize = 1024;
/// The maximum number of blocking threads. Each call that waits for the kernel occupies one, and after a reboot all volumes of a node are
/// staged at once. With tokio's default of 512, further calls would not start. Neither would the agent's work, which the running calls are
/// waiting for.
const MAX_BLOCKING_THREADS: usize = 4096;
/// The soft limit on open files that each role asks for.
const OPEN_FILES: u64 = 65_536;
/// How long an idle blocking thread is kept. It is long because starting a thread on the publish path would delay the
/// call.
const THREAD_KEEP_ALIVE: Duration = Duration::from_secs(3600);

/// How a server command has ended, unless it has failed.
#[derive(Debug)]
pub enum Ended {
    /// A signal has stopped it.
    Stopped,
    /// It has not started, because of these faults of the machine.
    Unfit(Vec<Finding>),
}

/// Serves controller, agent and node on one host.
pub fn standalone(options: options::Standalone) -> Result<Ended> {
    let endpoint = options.node.endpoint.resolve()?;
    let roles = [Role::Node, Role::Agent];
    preflight::load_node_modules(&Roots::default());
    preflight::load_agent_modules(&Roots::default());
    let findings = preflight_findings(&Roots::default(), &options.node.kubelet_dir, &roles);
    if !findings.is_empty() {
        return Ok(Ended::Unfit(findings));
    }
    prepare_kubelet_dir(&options.node.kubelet_dir)?;
    set_priority(&options.node.priority);
    run_until_signal(async move |signals| {
        let (journal, node, _flush_guard) = start_node(&options.node).await?;
        let kubelet_dir = node.node.kubelet_dir().clone();
        let node_id = options.node.node_id.clone();
        let store = options.store.clone();
        let store = spawn_blocking(move || DirStore::open(&store).context("open the store"));
        let store = Arc::new(store.await??);
        let config = options.storage.config(&node_id, &options.node.network);
        let key_server = key_server::of_standalone(&config, &options.store)?;
        let lasting_key = || key_in(&MemberFolder::open(&options.store)?);
        let copies = options
            .copies
            .settings(&config, &options.peers, lasting_key)?;
        let peers: Vec<String> = copies
            .iter()
            .flat_map(|copies| &copies.peers)
            .map(|peer| peer.name.clone())
            .collect();
        let (route, changed_blocks) = options.changed_blocks.of_standalone().unzip();
        let own_node = keys::follow_own_agent(node.node.clone());
        let mut agent = AgentTask::start(config, store.clone(), journal.clone(), move |agent| {
            agent
                .with_key_server(key_server)
                .with_copies(copies)
                .with_changed_blocks(changed_blocks)
                .with_local_node(own_node)
        })
        .await?;
        if !agent.wait_until_ready(signals).await? {
            return agent.stop().await;
        }
        tokio::spawn(scratch::keep_sweeping());
        tokio::spawn(follow_owners(store.clone()));
        tokio::spawn(intents::carry_out(
            store.clone(),
            intents::Mode::Standalone(peers.clone()),
        ));
        let controller = ControllerBackend {
            store,
            owner: Some(node_id),
            peers,
            consumers: options.consumers.consumers,
            topology: Topology::of(options.node.network.network_domain.as_deref()),
            has_direct_attach: false,
            changed_blocks: route,
        };
        // This reports only the replicas, because there are no Leases here.
        let replicas = AgentMetrics(watch::channel(Default::default()).1);
        let metrics = metrics(
            &journal,
            Some(controllers()),
            Some(agent.pools()),
            Some(replicas),
        )
        .with_collector(FaultMetrics::Of(node.node.clone()))
        .with_collector(TrimMetrics::Of(node.node.clone()))
        .with_collector(VolumeMetrics::Of(node.node.disk_settings().clone()));
        let services = services(
            Some(controller),
            Some(node),
            journal.clone(),
            &options.node.timeouts,
        );
        let server = Server::start(services, endpoint).await?;
        let driver = (&server.endpoint, &kubelet_dir);
        let journal = (&journal, "standalone");
        let side_services = start_side_services(&options.node, driver, metrics, journal).await?;
        server.run(signals, Some(agent), side_services).await
    })
}

/// Serves the node service of a machine that uses volumes.
pub fn node(options: options::NodeCommand) -> Result<Ended> {
    let (channel, options) = (options.channel, options.node);
    let endpoint = options.endpoint.resolve()?;
    preflight::load_node_modules(&Roots::default());
    let findings = preflight::node(&Roots::default(), &options.kubelet_dir);
    if !findings.is_empty() {
        return Ok(Ended::Unfit(findings));
    }
    prepare_kubelet_dir(&options.kubelet_dir)?;
    set_priority(&options.priority);
    run_until_signal(async move |signals| {
        let (journal, node, _flush_guard) = start_node(&options).await?;
        let kubelet_dir = node.node.kubelet_dir().clone();
        let mut metrics = metrics(&journal, Some(controllers()), None, None)
            .with_collector(FaultMetrics::Of(node.node.clone()))
            .with_collector(TrimMetrics::Of(node.node.clone()))
            .with_collector(VolumeMetrics::Of(node.node.disk_settings().clone()));
        let channel = channel.map(|folder| NodeChannel::new(folder, journal.clone()));
        if let Some(channel) = &channel {
            metrics = metrics.with_collector(channel.clone());
        }
        let services = services(
            None::<ControllerBackend<DirStore>>,
            Some(NodeBackend { channel, ..node }),
            journal.clone(),
            &options.timeouts,
        );
        let server = Server::start(services, endpoint).await?;
        let driver = (&server.endpoint, &kubelet_dir);
        let side_services =
            start_side_services(&options, driver, metrics, (&journal, "node")).await?;
        server.run(signals, None, side_services).await
    })
}

/// Creates the kubelet directory if it is missing, and tells systemd to unmount the volumes below it before stopping the network at
/// shutdown.
fn prepare_kubelet_dir(dir: &Path) -> Result<()> {
    preflight::make_kubelet_dir(dir)?;
    shutdown_order::unmount_before_network(dir)
}

/// Serves the controller of a cluster.
pub fn controller(options: options::Controller) -> Result<Ended> {
    let endpoint = options.endpoint.resolve()?;
    run_until_signal(async move |signals| {
        let store = open_store(&options.cluster, Reporter::controller(host_name())).await?;
        if let Some(name) = options.portals_config_map {
            let store = store.clone();
            tokio::spawn(async move { store.publish_portals(&name).await });
        }
        if let Some(name) = options.guard_template {
            let store = store.clone();
            tokio::spawn(async move { store.guard_hosts(&name).await });
        }
        tokio::spawn(follow_owners(store.clone()));
        // The chart lets the controller delete pods only with one of these options.
        let deletes_pods = options.heal || options.failover_after.is_some();
        let mode = intents::Mode::Cluster(deletes_pods.then(|| PodDeleter::of(store.clone())));
        tokio::spawn(intents::carry_out(store.clone(), mode));
        tokio::spawn(mark_data(store.clone()));
        let (leases, agents) = (store.clone(), AgentMetrics(store.agents()));
        tokio::spawn(async move { leases.follow_leases().await });
        let imports = store.clone();
        tokio::spawn(async move { imports.publish_imports().await });
        let controller = ControllerBackend {
            store: store.clone(),
            owner: None,
            peers: Vec::new(),
            consumers: options.consumers.consumers.clone(),
            has_direct_attach: options.direct_attach.is_some(),
            changed_blocks: options.changed_blocks.of_controller(store.clone()),
            topology: match options.topology {
                true => Topology::Domains,
                false => Topology::Flat,
            },
        };
        let journal = Journal::new(JOURNAL_CAPACITY);
        let mut metrics = metrics(&journal, None, None, Some(agents));
        let failover = options
            .failover_after
            .map(Duration::from_secs)
            .map(Failover::after)
            .map(|policy| match options.failover_only_evicted {
                true => policy.only_evicted(),
                false => policy,
            });
        if let Some(failover) = &failover {
            metrics = metrics.with_collector(failover.metrics());
        }
        let services = services(Some(controller), None, journal.clone(), &options.timeouts);
        let server = Server::start(services, endpoint).await?;
        let healthz = options.health.healthz.as_ref();
        let instance = ServiceInstance {
            mode: "controller",
            host: host_name(),
        };
        let mut side_services = SideServices::start(&server.endpoint, healthz, None)
            .await?
            .with_telemetry(metrics, (&journal, instance), &options.telemetry)
            .await?;
        if let Some(address) = options.direct_attach.as_ref().or(options.channel.as_ref()) {
            let listener = listen(address, "--direct-attach or --channel").await?;
            let direct = options.direct_attach.is_some().then_some(DirectOptions {
                failover,
                fence_ending_after: options.fence_ending_after.map(Duration::from_secs),
                healing: options.heal.then_some(Owners::Kinds(options.heal_owners)),
                journal,
            });
            side_services.add(serve_channel(
                store,
                Listener::Tcp(listener),
                options.consumers.consumers,
                direct,
            ));
        }
        server.run(signals, None, side_services).await
    })
}

/// Serves the agent of a storage host in a cluster.
pub fn agent(options: options::Agent) -> Result<Ended> {
    preflight::load_agent_modules(&Roots::default());
    let findings = preflight::agent(&Roots::default());
    if !findings.is_empty() {
        return Ok(Ended::Unfit(findings));
    }
    set_priority(&options.priority);
    run_until_signal(async move |signals| {
        let journal = Journal::new(JOURNAL_CAPACITY);
        let reporter = Reporter::agent(options.node_id.clone());
        let store = open_store(&options.cluster, reporter).await?;
        notify(WAITING);
        let services = services(
            None::<ControllerBackend<KubeStore>>,
            None,
            journal.clone(),
            &options.timeouts,
        );
        // Bind the socket first, so that a second agent on this host fails here, before it changes anything.
        let server = Server::start(services, options.endpoint).await?;
        let (leases, node) = (store.clone(), options.node_id.clone());
        let (reporter, reports) = options
            .report_connections
            .then(connections::channel)
            .unzip();
        tokio::spawn(async move { leases.hold_lease(&node, reports).await });
        let config = options.storage.config(&options.node_id, &options.network);
        // One key serves all ports. A proof for one is useless at another: tickets and the proofs of peers sign different texts, and the
        // ports for copies and for changed blocks trust different signers. The key is new at each start, which ends all earlier tickets.
        let key = ServerKey::generate()?;
        let key_server = key_server::of_cluster(&config, &key, store.clone());
        let copies = options.copies.settings(&config, &[], || Ok(key.clone()))?;
        let changed_blocks =
            options
                .changed_blocks
                .of_agent(&config, key, copies.as_ref(), store.clone())?;
        let mut agent = AgentTask::start(config, store, journal.clone(), move |agent| {
            agent
                .with_reporter(reporter)
                .with_key_server(key_server)
                .with_copies(copies)
                .with_changed_blocks(changed_blocks)
        })
        .await?;
        let metrics = metrics(&journal, None, Some(agent.pools()), None);
        // Telemetry starts before the agent is ready, so that it shows what delays the agent.
        let instance = ServiceInstance {
            mode: "agent",
            host: options.node_id,
        };
        let healthz = options.health.healthz.as_ref();
        let side_services = SideServices::for_agent(&server.endpoint, healthz, agent.readiness())
            .await?
            .with_telemetry(metrics, (&journal, instance), &options.telemetry)
            .await?;
        if !agent.wait_until_ready(signals).await? {
            return agent.stop().await;
        }
        tokio::spawn(scratch::keep_sweeping());
        server.run(signals, Some(agent), side_services).await
    })
}

/// Waits for a signal, which is all that a [guard](crate::model::guards) does.
pub fn guard() -> Result<Ended> {
    run_until_signal(async |signals| {
        signals.next().await;
        Ok(())
    })
}

async fn open_store(cluster: &options::Cluster, reporter: Reporter) -> Result<Arc<KubeStore>> {
    let kubeconfig = cluster.kubeconfig.as_deref();
    if let Some(file) = kubeconfig
        && let Some(expiry) = token_expiry(file).await
    {
        tracing::warn!(%expiry, "the token in the kubeconfig expires, and nothing renews it: on a storage host, use one that the chart creates for agent.externalHosts");
    }
    let store = KubeStore::open(&cluster.namespace, kubeconfig).await;
    Ok(Arc::new(
        store.context("open the store")?.with_events(reporter),
    ))
}

async fn start_node(options: &options::Node) -> Result<(Journal, NodeBackend, FlushGuard)> {
    let journal = Journal::new(JOURNAL_CAPACITY);
    let (config, node_journal) = (options.config(), journal.clone());
    let node = spawn_blocking(move || Node::start(config, node_journal)).await??;
    let settings = node.disk_settings().clone();
    let (policy, dir) = (options.io.flush_policy(), options.kubelet_dir.clone());
    let flush_guard = spawn_blocking(move || settings.start(policy, dir)).await?;
    node.start_trims(options.io.trims());
    if let Err(error) = node.hide_all_keys() {
        tracing::warn!(%error, "the keys of existing connections stay readable in sysfs");
    }
    if let Some(source) = options
        .tickets
        .source(options.network.network_domain.clone())
    {
        tokio::spawn(keys::follow(node.clone(), source, keys::Role::Driver));
    }
    tokio::spawn(node.clone().guard_reconnects());
    for portal in &options.discover {
        tokio::spawn(node.clone().follow_discovery(*portal));
    }
    if let Some(folder) = options.discover_from.clone() {
        let files = portals::files_of(options.network.network_domain.as_deref());
        tokio::spawn(node.clone().follow_portals_in(folder, files));
    }
    let backend = NodeBackend {
        node,
        node_id: options.node_id.clone(),
        network_domain: options.network.network_domain.clone(),
        channel: None,
    };
    Ok((journal, backend, flush_guard))
}

fn controllers() -> Controllers {
    let sys = Roots::default().sys;
    Controllers { sys }
}

/// Starts the side services of a node service that listens at `endpoint`.
async fn start_side_services(
    options: &options::Node,
    (endpoint, kubelet_dir): (&Endpoint, &Arc<KubeletDir>),
    metrics: Metrics,
    (journal, mode): (&Journal, &'static str),
) -> Result<SideServices> {
    let healthz = options.health.healthz.as_ref();
    let registration = options.kubelet_registration.as_ref();
    let registration = registration.map(|socket| (socket, kubelet_dir));
    let instance = ServiceInstance {
        mode,
        host: options.node_id.clone(),
    };
    SideServices::start(endpoint, healthz, registration)
        .await?
        .with_telemetry(metrics, (journal, instance), &options.telemetry)
        .await
}

fn services<S>(
    controller: Option<ControllerBackend<S>>,
    node: Option<NodeBackend>,
    journal: Journal,
    timeouts: &options::Timeouts,
) -> Services<S> {
    if controller.is_some() {
        journal.totals().start_at_zero(&CONTROLLER_CALLS);
    }
    if node.is_some() {
        journal.totals().start_at_zero(&NODE_CALLS);
    }
    Services {
        controller,
        node,
        journal,
        deadline: timeouts.deadline(),
        grace: timeouts.grace(),
    }
}

/// Sets the priority of the process. It must run before other threads are started, because they inherit it.
fn set_priority(options::Priority { nice }: &options::Priority) {
    if let Err(errno) = setpriority_process(None, *nice) {
        tracing::warn!(%errno, nice, "setpriority failed, so calls take longer on a busy machine: grant CAP_SYS_NICE");
    }
}

/// Runs `serve` on a runtime of its own. Signals are caught from the start, so that a signal during startup also leads to an orderly
/// shutdown.
///
/// The runtime has one thread, because everything that waits for the kernel runs on blocking threads. More threads would not make any call
/// faster, and would use 1 MiB more memory.
fn run_until_signal(serve: impl AsyncFnOnce(&mut Signals) -> Result<()>) -> Result<Ended> {
    raise_limit_of_files();
    if let Err(error) = memory::use_small_pages() {
        tracing::warn!(%error, "this process may use more memory");
    }
    let runtime = runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(MAX_BLOCKING_THREADS)
        .thread_keep_alive(THREAD_KEEP_ALIVE)
        .build()
        .context("start the runtime")?;
    let outcome = runtime.block_on(async {
        let mut signals = Signals::new()?;
        tracing::info!(version = env!("CARGO_PKG_VERSION"), "starting");
        serve(&mut signals).await
    });
    // Does not wait for blocking threads: one may hang in the kernel, and must not delay the exit.
    runtime.shutdown_background();
    outcome.map(|()| Ended::Stopped)
}

/// Containers often get a soft limit of 1,024, but a controller has two connections for each node.
fn raise_limit_of_files() {
    let mut limit = getrlimit(Resource::Nofile);
    let wanted = limit.maximum.unwrap_or(OPEN_FILES).min(OPEN_FILES);
    limit.current = limit.current.map(|current| current.max(wanted));
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        tracing::warn!(%error, "the limit on open files was not raised");
    }
}

/// The running gRPC server, and how to stop it.
struct Server {
    task: JoinHandle<Result<(), server::Error>>,
    stop: watch::Sender<bool>,
    endpoint: Endpoint,
    channel: Option<NodeChannel>,
}

impl Server {
    async fn start<S: Store>(services: Services<S>, endpoint: Endpoint) -> Result<Self> {
        let bound = endpoint.clone();
        let listening = spawn_blocking(move || ListeningSocket::bind(&bound)).await??;
        let socket = RecreatedSocket::new(endpoint.clone(), listening);
        let (stop, stopped) = watch::channel(false);
        Ok(Self {
            channel: services.node.as_ref().and_then(|node| node.channel.clone()),
            task: tokio::spawn(server::serve(services, socket, stopped)),
            stop,
            endpoint,
        })
    }

    /// Reports that the process is ready, and serves until a signal arrives or a part ends by itself. Then stops all
    /// parts in order.
    async fn run(
        mut self,
        signals: &mut Signals,
        mut agent: Option<AgentTask>,
        mut side_services: SideServices,
    ) -> Result<()> {
        tracing::info!(endpoint = %self.endpoint, "serving");
        notify(READY);
        let outcome = tokio::select! {
            () = signals.next() => Ok(()),
            error = AgentTask::ended(&mut agent) => { agent = None; Err(error) },
            error = side_services.ended() => Err(error),
            ended = &mut self.task => {
                ended??;
                bail!("the server has stopped without being asked to");
            }
        };
        notify(STOPPING);
        if let (Ok(()), Some(channel)) = (&outcome, &self.channel) {
            tokio::select! {
                () = channel.outlast_shutdown() => {}
                () = signals.next() => {}
            }
        }
        tracing::info!("stopping: waiting for running calls to finish");
        // Deregister first, so that kubelet sends no more calls.
        side_services.deregister();
        self.stop.send_replace(true);
        let stop_parts = async {
            (&mut self.task).await??;
            // Stop the agent last, because calls to the controller wait for it.
            match agent {
                Some(agent) => agent.stop().await,
                None => Ok(()),
            }
        };
        tokio::select! {
            stopped = stop_parts => outcome.and(stopped),
            () = signals.next() => {
                tracing::warn!("stopping at once: a second signal arrived");
                outcome
            }
        }
    }
}
