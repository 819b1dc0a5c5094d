//! The machines, and the product's processes on them, wired as in `serve`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sim::{self, Process};
use tokio::sync::{mpsc, oneshot, watch};
use tonic::{Response, Status};

use super::claims::Claim;
use super::disks::{self, Disks};
use super::faults::Active;
use super::history::Modes;
use super::io::BLOCK;
use super::network::{self, CONTROLLERS, HOSTS, NODES, SERVICE, address_of};
use super::node::{Attach, NodeMachine};
use super::run::Report;
use super::storage::{self, Features, SimHost, StorageMachine};
use super::store::{ApiServer, SimStore};
use crate::agent::{Agent, CopySettings, KeyServer};
use crate::channel::peers::LinkSettings;
use crate::channel::{self, ServerKey};
use crate::controller::context::{Controller, ControllerConfig, Topology};
use crate::controller::intents::{self, Mode, PodDeleter};
use crate::controller::{DirectOptions, follow_owners, serve_channel};
use crate::csi::calls::Calls;
use crate::csi::controller::ControllerService;
use crate::model::healing::Owners;
use crate::ops::{Journal, Locked as _};
use crate::store::Cluster as _;

/// The pool of each storage host.
pub(super) const POOLS: [&str; 3] = ["tank", "depot", "vault"];
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) type Csi = Arc<ControllerService<SimStore>>;

pub(super) struct Cluster {
    pub modes: Modes,
    pub api: Arc<ApiServer>,
    pub keys: Arc<disks::KeyServer>,
    pub hosts: [Arc<StorageMachine>; 3],
    pub nodes: [Arc<NodeMachine>; 4],
    /// In the order of their creation, also the deleted ones.
    pub claims: Mutex<Vec<Arc<Claim>>>,
    pub faults: Mutex<Active>,
    pub report: Arc<Mutex<Report>>,
    /// The process for everything that is not the product.
    pub test: Process,
    rotations: Mutex<[u32; 3]>,
    processes: Mutex<BTreeMap<String, Process>>,
    services: Mutex<BTreeMap<String, (Process, Csi)>>,
}

pub(super) fn number_in(machines: &[&str], machine: &str) -> Option<usize> {
    machines.iter().position(|name| *name == machine)
}

impl Cluster {
    pub(super) fn boot(modes: Modes, report: Arc<Mutex<Report>>) -> Arc<Self> {
        let keys = disks::KeyServer::new();
        let host = |number: usize| {
            let is_new = !modes.hosts_differ || number < 2;
            let disks = Disks::new(HOSTS[number], POOLS[number], 4096 * BLOCK, keys.clone());
            StorageMachine::new(
                HOSTS[number],
                disks,
                Features {
                    has_tls: is_new,
                    can_pause: is_new,
                },
            )
        };
        let cluster = Arc::new(Self {
            modes,
            api: ApiServer::new(),
            hosts: std::array::from_fn(host),
            nodes: NODES
                .map(|name| NodeMachine::new(name, !modes.hosts_differ || name != NODES[3])),
            keys,
            claims: Mutex::default(),
            faults: Mutex::default(),
            report,
            test: Process::current(),
            rotations: Mutex::default(),
            processes: Mutex::default(),
            services: Mutex::default(),
        });
        sim::set(cluster.clone());
        for node in NODES {
            cluster.api.put_node(node, true, false);
        }
        for machine in CONTROLLERS.into_iter().chain(HOSTS).chain(NODES) {
            cluster.start(machine);
        }
        cluster
    }

    pub(super) fn claim(&self, handle: &str) -> Option<Arc<Claim>> {
        self.claims
            .locked()
            .iter()
            .find(|claim| claim.name == handle)
            .cloned()
    }

    /// Kills zvolt on a machine.
    pub(super) fn kill(&self, machine: &str) {
        self.processes
            .locked()
            .remove(machine)
            .inspect(Process::kill);
    }

    /// Starts zvolt on a machine, unless it is running or the machine is off.
    pub(super) fn start(self: &Arc<Self>, machine: &'static str) {
        if self.processes.locked().contains_key(machine) || !network::has_power(machine) {
            return;
        }
        let process = Process::new("zvolt", machine);
        self.processes
            .locked()
            .insert(machine.to_owned(), process.clone());
        if let Some(number) = number_in(&NODES, machine) {
            let folder = self.api.channel_folder(machine);
            self.nodes[number].start_driver(
                &process,
                folder,
                self.modes.attach,
                self.modes.access.is_some(),
            );
        } else if let Some(number) = number_in(&HOSTS, machine) {
            let this = self.clone();
            process.spawn(async move {
                let ended = this.run_agent(number).await;
                sim::note(format_args!("the agent exits: {ended:?}"));
                this.restart(machine, Duration::from_secs(10));
            });
        } else {
            process.enter(|| self.start_controller(machine));
        }
    }

    pub(super) fn restart(self: &Arc<Self>, machine: &'static str, pause: Duration) {
        self.kill(machine);
        let this = self.clone();
        self.test.spawn(async move {
            sim::delay(pause).await;
            this.start(machine);
        });
    }

    pub(super) fn rotate_logins(self: &Arc<Self>, host: usize) {
        self.rotations.locked()[host] += 1;
        self.restart(HOSTS[host], Duration::from_secs(1));
    }

    async fn run_agent(&self, number: usize) -> anyhow::Result<()> {
        let name = HOSTS[number];
        let config = storage::config(
            name,
            self.modes.access,
            &self.rotations.locked()[number].to_string(),
        );
        let store = self.api.client(name);
        let key = ServerKey::generate()?;
        let (sender, members) = watch::channel(None);
        let follower = store.clone();
        tokio::spawn(async move {
            tokio::join!(
                follower.hold_lease(name, None),
                follower.follow_members(sender)
            )
        });
        let key_server = self.modes.access.map(|_| KeyServer {
            key: key.clone(),
            addresses: config.access_addresses(),
            members,
        });
        let links = LinkSettings {
            name: name.to_owned(),
            key,
            addresses: vec![SocketAddr::new(address_of(name), 4418)],
            bandwidth: Some(16 * BLOCK),
            has_tls: true,
        };
        let host = SimHost::new(self.hosts[number].clone(), &config)?;
        let agent = Agent::on(host, config, store, Journal::new(1))?
            .with_key_server(key_server)
            .with_copies(Some(CopySettings {
                links,
                peers: Vec::new(),
                awaits_peers: true,
            }));
        let (_stop, stopped) = watch::channel(false);
        Ok(agent.run(oneshot::channel().0, stopped).await?)
    }

    fn start_controller(&self, machine: &str) {
        let store = self.api.client(machine);
        let journal = Journal::new(1);
        let is_direct = self.modes.attach == Attach::Direct;
        let direct = is_direct.then(|| DirectOptions {
            failover: None,
            fence_ending_after: Some(Duration::from_secs(360)),
            healing: Some(Owners::Kinds(vec!["StatefulSet.apps".into()])),
            journal: journal.clone(),
        });
        let listener =
            channel::listen(SocketAddr::new(address_of(machine), SERVICE.port())).unwrap();
        let leases = store.clone();
        tokio::spawn(async move { leases.follow_leases().await });
        tokio::spawn(follow_owners(store.clone()));
        tokio::spawn(intents::carry_out(
            store.clone(),
            Mode::Cluster(is_direct.then(|| PodDeleter::of(store.clone()))),
        ));
        tokio::spawn(serve_channel(store.clone(), listener, Vec::new(), direct));
        let config = ControllerConfig {
            owner: None,
            consumers: Default::default(),
            topology: Topology::Flat,
            has_direct_attach: is_direct,
            peers: Vec::new(),
        };
        let controller = Arc::new(Controller::new(store, config, None, journal));
        let service =
            ControllerService::new(controller, Calls::new(CALL_TIMEOUT, mpsc::channel(1).0));
        self.services
            .locked()
            .insert(machine.to_owned(), (Process::current(), Arc::new(service)));
    }

    /// Makes a CSI call to one of the controllers.
    pub(super) async fn call<T: Send + 'static, F>(
        &self,
        call: impl FnOnce(Csi) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>> + Send + 'static,
    {
        let (process, service) =
            self.services.locked()[CONTROLLERS[sim::random(0..2) as usize]].clone();
        let answer = process.spawn(call(service)).await;
        answer
            .map_err(|_| Status::unavailable("the controller was killed"))?
            .map(Response::into_inner)
    }
}
