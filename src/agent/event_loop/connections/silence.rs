//! Computes each admitted node's *silence*: for how long this host has received no data from it. The input is a series of samples of the
//! host's TCP connections. Pure.
//!
//! Connections are matched to nodes by the addresses that each node has reported. The match can fail, because there may be NAT in between,
//! or the node's address may have changed. When in doubt, a node is treated as connected.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use sha2::{Digest, Sha256};
use zvolt_kernel::net::Connection;
use zvolt_kernel::nfsd;

use crate::store::connections::{Findings, SAMPLE_LIFETIME, SAMPLE_PERIOD};

/// Shorter silences are not reported. An idle NFS client sends a renewal only after two thirds of its lease, which is every 10 s.
pub(super) const USUAL_SILENCE: Duration = Duration::from_secs(12);
/// After this time without a connection, the address of a former node may have gone to another one.
const ADDRESS_LIFETIME: Duration = Duration::from_secs(3600);

/// A node that uses volumes of this host over the network.
#[derive(Debug, Clone, Default)]
pub(super) struct AdmittedNode {
    /// The addresses that the node has reported as its own.
    pub(super) addresses: BTreeSet<IpAddr>,
    /// The addresses of this host through which the node reaches its volumes.
    pub(super) portals: BTreeSet<IpAddr>,
    /// Whether this host is failing to serve one of the node's volumes. Silence is then no sign that the node is dead.
    pub(super) is_kept_waiting: bool,
}

/// A peer's address, and the local address that it is connected to.
type Path = (IpAddr, IpAddr);

/// All connections on one path.
#[derive(Debug)]
struct Peer {
    /// When this path first appeared in a sample.
    since: Instant,
    /// When any of the connections last received data; `None` if that is too long ago for an `Instant`.
    heard: Option<Instant>,
    /// Whether the connections may be used for volumes: they go to the NFS port, or there are several of them. An NVMe controller has one
    /// connection per queue, while discovery uses a single one.
    has_volumes: bool,
    /// Whether a node has reported the peer's address. This stays set, because a node keeps its connections after its last volume
    /// is detached.
    is_known: bool,
}

#[derive(Debug)]
struct Node {
    /// When the silence began: the last data that may have come from this node, or the moment since which we have served it without
    /// interruption, whichever is later.
    silent_since: Instant,
    /// For each local address, when it last received data from one of the node's reported addresses.
    heard_at: BTreeMap<IpAddr, Instant>,
}

/// Tracks the traffic from the admitted nodes across samples.
#[derive(Debug)]
pub(super) struct TrafficTracker {
    last_look: Option<Instant>,
    peers: BTreeMap<Path, Peer>,
    nodes: BTreeMap<String, Node>,
    seen: BTreeSet<String>,
    /// The addresses of present and former nodes, and when each was last reported or connected. A former node connects again after its
    /// reboot, and on a host without keys nothing else says whose connections those are.
    addresses: BTreeMap<IpAddr, Instant>,
}

impl TrafficTracker {
    /// `seen` is [`Findings::seen`] of the previous agent. Without it, a node that died before this agent started would look the same as a
    /// node behind NAT.
    pub(super) fn new(seen: BTreeSet<String>) -> Self {
        Self {
            last_look: None,
            peers: BTreeMap::new(),
            nodes: BTreeMap::new(),
            addresses: BTreeMap::new(),
            seen,
        }
    }

    /// Processes one sample of this host's connections, and returns the silent nodes. `idle` has the addresses of the other nodes.
    pub(super) fn observe(
        &mut self,
        admitted: &BTreeMap<String, AdmittedNode>,
        idle: &BTreeSet<IpAddr>,
        connections: &[Connection],
        now: Instant,
    ) -> Findings {
        let last_look = self.last_look.replace(now);
        let has_gap = last_look.is_none_or(|last| now.duration_since(last) > SAMPLE_LIFETIME);
        // How many nodes have reported each address.
        let mut nodes_per_address = BTreeMap::<IpAddr, usize>::new();
        for address in admitted
            .values()
            .flat_map(|node| &node.addresses)
            .chain(idle)
        {
            *nodes_per_address.entry(*address).or_default() += 1;
        }
        let known = self.peers.iter().filter(|(_, peer)| peer.is_known);
        let connected = known.map(|((address, _), _)| address);
        let current = nodes_per_address.keys().chain(connected);
        self.addresses
            .extend(current.map(|address| (*address, now)));
        self.addresses
            .retain(|_, last| now.duration_since(*last) < ADDRESS_LIFETIME);
        self.update_peers(connections, now);
        let strangers = self.peers.iter();
        let strangers: Vec<_> = strangers.filter(|(_, peer)| peer.is_stranger()).collect();
        self.nodes.retain(|name, _| admitted.contains_key(name));
        let (mut seen, mut silences) = (BTreeSet::new(), Vec::new());
        for (name, admitted_node) in admitted {
            let node = self.nodes.entry(name.clone()).or_insert(Node {
                silent_since: now,
                heard_at: BTreeMap::new(),
            });
            if has_gap || admitted_node.is_kept_waiting {
                node.silent_since = now;
            }
            let mut was_seen = false;
            for address in &admitted_node.addresses {
                let is_connected = node.hear_own(&self.peers, *address);
                let digest = digest(name, *address);
                // A connection identifies the node only if no other node has the address. Addresses of container bridges are often the
                // same.
                if (is_connected && nodes_per_address[address] == 1) || self.seen.contains(&digest)
                {
                    seen.insert(digest);
                    was_seen = true;
                }
            }
            for ((_, local), stranger) in &strangers {
                if admitted_node.portals.contains(local) {
                    node.hear_stranger(*local, stranger);
                }
            }
            // Subtract one sample period: a connection that closed between two samples may have received data until it closed.
            let silence = now.duration_since(node.silent_since + SAMPLE_PERIOD);
            if was_seen && silence >= USUAL_SILENCE {
                silences.push((name.as_str(), silence));
            }
        }
        self.seen.clone_from(&seen);
        Findings {
            at: now,
            silences: silences.into_iter().collect(),
            seen,
        }
    }

    /// The peer addresses that seem to use volumes, but that no node has reported.
    pub(super) fn strangers(&self) -> BTreeSet<IpAddr> {
        let found = self.peers.iter().filter(|(_, peer)| peer.is_stranger());
        found.map(|((address, _), _)| *address).collect()
    }

    fn update_peers(&mut self, connections: &[Connection], now: Instant) {
        let before = std::mem::take(&mut self.peers);
        for connection in connections {
            let path = (connection.peer, connection.local.ip());
            let heard = match connection.has_unread_data {
                // The peer is waiting for this host to read, so treat it as active.
                true => Some(now),
                false => now.checked_sub(connection.idle),
            };
            let known = before.get(&path);
            let peer = self.peers.entry(path);
            // A second connection on the same path means that this is more than NVMe discovery.
            let peer = peer.and_modify(|peer| peer.has_volumes = true);
            let peer = peer.or_insert_with(|| Peer {
                since: known.map_or(now, |peer| peer.since),
                heard,
                has_volumes: connection.local.port() == nfsd::PORT,
                is_known: self.addresses.contains_key(&path.0),
            });
            peer.heard = peer.heard.max(heard);
        }
    }
}

impl Peer {
    fn is_stranger(&self) -> bool {
        self.has_volumes && !self.is_known
    }
}

impl Node {
    /// Records the traffic from one of the node's reported addresses. Returns whether that address has a connection.
    fn hear_own(&mut self, peers: &BTreeMap<Path, Peer>, address: IpAddr) -> bool {
        let paths = peers.range((address, IpAddr::from([0; 4]))..);
        let mut is_connected = false;
        for ((_, local), peer) in paths.take_while(|((peer, _), _)| *peer == address) {
            is_connected = true;
            if let Some(heard) = peer.heard {
                let known = self.heard_at.entry(*local).or_insert(heard);
                *known = heard.max(*known);
                self.silent_since = self.silent_since.max(heard);
            }
        }
        is_connected
    }

    /// Credits the traffic of an unknown peer to this node, because the peer may be the node under another address. That is ruled out if
    /// the node has sent data from a reported address to `local` since the peer appeared.
    fn hear_stranger(&mut self, local: IpAddr, stranger: &Peer) {
        let own = self.heard_at.get(&local);
        if own.is_none_or(|heard| *heard < stranger.since)
            && let Some(heard) = stranger.heard
        {
            self.silent_since = self.silent_since.max(heard);
        }
    }
}

fn digest(node: &str, address: IpAddr) -> String {
    let digest = Sha256::digest(format!("{node} {address}"));
    let bytes = digest.iter().take(4);
    bytes.map(|byte| format!("{byte:02x}")).collect()
}
