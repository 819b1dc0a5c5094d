//! The kernel of a storage host: its NVMe target and its NFS server. Both outlive the agent.
//!
//! Nothing that a node calls blocks, and the caller checks the network.

mod access;
mod acts;
mod connections;
mod host;
mod nfs;
mod nvmet;

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use tokio::sim::{self, Process};
use tokio::sync::watch;
use uuid::Uuid;

use self::connections::Peers;
pub(crate) use self::host::{SimHost, config};
use self::nfs::Nfsd;
use self::nvmet::Nvmet;
use super::disks::Disks;
use super::{io, network};
use crate::model::authentication::KeyMaterial;

/// In what hosts differ.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Features {
    pub(crate) has_tls: bool,
    pub(crate) can_pause: bool,
}

/// A node's request for a controller.
#[derive(Debug, Clone)]
pub(crate) struct Connect {
    pub(crate) node: String,
    pub(crate) portal: SocketAddr,
    pub(crate) nqn: String,
    pub(crate) host_nqn: String,
    pub(crate) keys: Option<KeyMaterial>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// The port is held or does not listen, or the TLS handshake has failed. The node tries again.
    Silent,
    /// The node gives up.
    Rejected(String),
}

/// An enabled namespace, as a node sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Namespace {
    pub(crate) uuid: Uuid,
    pub(crate) nguid: [u8; 16],
    pub(crate) size: u64,
    pub(crate) is_accessible: bool,
    pub(crate) dataset: String,
}

pub(crate) struct StorageMachine {
    /// Whether another program uses the NFS server.
    pub(crate) is_nfs_taken: AtomicBool,
    pub(crate) name: String,
    pub(crate) disks: Arc<Disks>,
    pub(crate) features: Features,
    boots: AtomicU64,
    nvmet: Mutex<Nvmet>,
    nfsd: Mutex<Nfsd>,
    peers: Mutex<Peers>,
}

#[derive(Default)]
struct Machines {
    by_name: Mutex<BTreeMap<String, Arc<StorageMachine>>>,
    /// No two controllers of a run have the same number.
    controllers: AtomicU64,
    changed: watch::Sender<()>,
}

fn machines() -> Arc<Machines> {
    network::shared()
}

pub(crate) fn at(address: IpAddr) -> Option<Arc<StorageMachine>> {
    let name = network::machine_of(address)?;
    machines().by_name.lock().unwrap().get(name).cloned()
}

/// Tells when any target or NFS server has changed.
pub(crate) fn changes() -> watch::Receiver<()> {
    machines().changed.subscribe()
}

fn announce() {
    machines().changed.send_replace(());
}

/// A system call of the agent that changes a part of the kernel. It takes time, and has no effect if the agent was killed.
fn change<K, T: Default, E>(
    part: &Mutex<K>,
    change: impl FnOnce(&mut K) -> Result<T, E>,
) -> Result<T, E> {
    if !Process::current().is_alive() {
        return Ok(T::default());
    }
    sim::pause(sim::millis(1..20));
    let outcome = change(&mut part.lock().unwrap());
    announce();
    outcome
}

/// The node's end of a controller's connection. After a revocation, the agent resets the connections that no driver lists.
pub(crate) fn socket_of(node: &str, controller: u64) -> SocketAddr {
    SocketAddr::new(network::address_of(node), controller as u16)
}

impl StorageMachine {
    pub(crate) fn new(name: &str, disks: Arc<Disks>, features: Features) -> Arc<Self> {
        let machine = Arc::new(Self {
            name: name.to_owned(),
            disks,
            features,
            is_nfs_taken: false.into(),
            boots: AtomicU64::default(),
            nvmet: Mutex::default(),
            nfsd: Mutex::default(),
            peers: Mutex::default(),
        });
        machines()
            .by_name
            .lock()
            .unwrap()
            .insert(name.to_owned(), machine.clone());
        Process::new("kernel", name).spawn(machine.clone().watch_peers());
        machine
    }

    pub(crate) fn power_cut(&self) {
        // The disks come first, because closing a zvol would flush it.
        self.disks.power_cut();
        *self.nvmet.lock().unwrap() = Nvmet::default();
        *self.nfsd.lock().unwrap() = Nfsd::default();
        announce();
    }

    /// Does not import the pool.
    pub(crate) fn boot(&self) {
        self.boots.fetch_add(1, Relaxed);
    }

    /// Returns the number of the new controller.
    pub(crate) fn connect(&self, connect: Connect) -> Result<u64, Refusal> {
        self.nvmet.lock().unwrap().connect(connect)
    }

    pub(crate) fn has_controller(&self, id: u64) -> bool {
        self.nvmet.lock().unwrap().controllers.contains_key(&id)
    }

    pub(crate) fn disconnect(&self, id: u64) {
        self.nvmet.lock().unwrap().controllers.remove(&id);
    }

    /// See [`socket_of`]; `None` if the controller is gone.
    pub(crate) fn socket_of(&self, id: u64) -> Option<SocketAddr> {
        let controllers = &self.nvmet.lock().unwrap().controllers;
        Some(socket_of(&controllers.get(&id)?.asked.node, id))
    }

    /// The enabled namespaces, with their IDs.
    pub(crate) fn namespaces(&self, controller: u64) -> Vec<(u32, Namespace)> {
        let nvmet = self.nvmet.lock().unwrap();
        let all = nvmet
            .subsystem_of(controller)
            .into_iter()
            .flat_map(|s| &s.namespaces);
        all.filter_map(|(nsid, export)| Some((*nsid, export.identify()?)))
            .collect()
    }

    /// `None` if it is absent or disabled.
    pub(crate) fn namespace(&self, controller: u64, nsid: u32) -> Option<Namespace> {
        let nvmet = self.nvmet.lock().unwrap();
        nvmet
            .subsystem_of(controller)?
            .namespaces
            .get(&nsid)?
            .identify()
    }

    pub(crate) fn nvme_request(
        &self,
        controller: u64,
        nsid: u32,
        request: &io::Request,
    ) -> io::Answer {
        let nvmet = self.nvmet.lock().unwrap();
        let Some(subsystem) = nvmet.subsystem_of(controller) else {
            return io::Answer::Waits;
        };
        match subsystem.namespaces.get(&nsid) {
            Some(namespace) => namespace.request(request, self.features),
            None => io::Answer::Failed("invalid namespace".into()),
        }
    }

    pub(crate) fn nfs_request(
        &self,
        node: &str,
        share_path: &str,
        request: &io::Request,
    ) -> io::Answer {
        self.peers
            .lock()
            .unwrap()
            .nfs_clients
            .insert(node.to_owned());
        self.nfsd.lock().unwrap().request(node, share_path, request)
    }

    pub(crate) fn serves_nfs(&self) -> bool {
        self.nfsd.lock().unwrap().is_running
    }

    /// Each dataset with each node that could write to it now.
    pub(crate) fn writers(&self) -> Vec<(String, String)> {
        let mut writers = self.nvmet.lock().unwrap().writers();
        writers.extend(self.nfsd.lock().unwrap().writers());
        writers.sort();
        writers.dedup();
        writers
    }
}

impl fmt::Debug for StorageMachine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}
