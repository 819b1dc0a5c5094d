//! The TCP connections of nodes, and what becomes of them when a node falls silent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use zvolt_kernel::net::{Connection, SocketId};
use zvolt_kernel::nfsd;

use super::{StorageMachine, announce, socket_of};
use crate::agent::host::access::kernel::Accepted;
use crate::tests::simulation::network;

/// The default of `--keep-alive-tmo`.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Peers {
    /// The nodes that have used the NFS server since their boot. They reconnect by themselves.
    pub(super) nfs_clients: BTreeSet<String>,
    /// Since when each node is out of reach.
    silent: BTreeMap<&'static str, Instant>,
}

impl StorageMachine {
    /// Drops the controllers whose keep-alives stay away. Runs for ever.
    pub(super) async fn watch_peers(self: Arc<Self>) {
        let mut changes = network::changes();
        let mut timeouts = BTreeMap::new();
        loop {
            let next = self.time_out_controllers(&mut timeouts);
            tokio::select! {
                _ = changes.changed() => self.note_silences(),
                () = sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {}
            }
        }
    }

    fn note_silences(&self) {
        let mut peers = self.peers.lock().unwrap();
        peers.nfs_clients.retain(|node| network::has_power(node));
        for node in network::NODES {
            if network::is_open(node, &self.name) {
                peers.silent.remove(node);
            } else {
                peers.silent.entry(node).or_insert_with(Instant::now);
            }
        }
    }

    /// Updates when each silent controller times out, and returns the next such time.
    fn time_out_controllers(&self, timeouts: &mut BTreeMap<u64, Instant>) -> Option<Instant> {
        let mut nvmet = self.nvmet.lock().unwrap();
        let now = Instant::now();
        for (id, controller) in &mut nvmet.controllers {
            controller.is_abandoned |= !network::has_power(&controller.asked.node);
            if controller.is_abandoned || !network::is_open(&controller.asked.node, &self.name) {
                timeouts.entry(*id).or_insert(now + KEEP_ALIVE_TIMEOUT);
            } else {
                timeouts.remove(id);
            }
        }
        if timeouts.values().any(|at| *at <= now) {
            nvmet.drop_controllers("no keep-alive", |id, _| {
                timeouts.get(&id).is_some_and(|at| *at <= now)
            });
            timeouts.retain(|_, at| *at > now);
            announce();
        }
        timeouts.values().min().copied()
    }

    /// One connection for each controller and each NFS client.
    pub(super) fn accepted(&self) -> Vec<Accepted> {
        let peers = self.peers.lock().unwrap();
        let accepted = |node: &str, id, local| {
            let peer_end = socket_of(node, id);
            let connection = Connection {
                local,
                peer: peer_end.ip(),
                idle: peers
                    .silent
                    .get(node)
                    .map_or(Duration::ZERO, Instant::elapsed),
                has_unread_data: false,
                id: SocketId::default(),
            };
            Accepted {
                peer_end,
                connection,
            }
        };
        let nvmet = self.nvmet.lock().unwrap();
        let controllers = nvmet.controllers.iter();
        let mut all: Vec<_> = controllers
            .map(|(id, c)| accepted(&c.asked.node, *id, c.asked.portal))
            .collect();
        if self.nfsd.lock().unwrap().is_running {
            let local = SocketAddr::new(network::address_of(&self.name), nfsd::PORT);
            all.extend(
                peers
                    .nfs_clients
                    .iter()
                    .map(|node| accepted(node, 0, local)),
            );
        }
        all
    }
}
