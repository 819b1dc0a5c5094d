//! Detects admitted nodes that have stopped sending traffic to this host. Failover relies on this (`--report-connections`).
//!
//! We watch TCP connections, because the servers offer nothing reliable. The NVMe target lists its controllers only in debugfs, and only
//! since Linux 6.11 if the kernel is built with that option. The NFS server identifies a client by a name that the node cannot always set.
//! But every kernel reports when a TCP connection last received data, and a live node keeps sending NVMe keep-alives or NFS lease renewals.

mod silence;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use zvolt_kernel::nfsd;

use self::silence::{AdmittedNode, TrafficTracker};
use crate::agent::host::Host;
use crate::agent::reconcile::Reconciler;
use crate::model::names;
use crate::model::volume::{Admission, Volume, VolumeType};
use crate::ops::clock;
use crate::store::Store;
use crate::store::connections::{Findings, Reporter, SAMPLE_PERIOD};

/// The nodes that are admitted to this host's volumes at one moment.
#[derive(Debug, Default)]
pub(crate) struct Admitted {
    nodes: BTreeMap<String, AdmittedNode>,
    /// The addresses of the nodes without a volume here. They connect ahead of their first one.
    idle: BTreeSet<IpAddr>,
    /// The TCP ports to which these nodes connect.
    pub(super) ports: BTreeSet<u16>,
}

impl Admitted {
    /// Adds the nodes that are admitted to a volume of this host. `is_reachable` means that its pool is usable and its ports are open.
    pub(crate) fn add(&mut self, volume: &Volume, is_reachable: bool) {
        let status = &volume.status;
        let of_admissions = status.admissions.iter().filter_map(Admission::portal);
        let portals = of_admissions.chain(status.portal.as_deref());
        let portals = portals.chain(status.other_portals.iter().map(String::as_str));
        let portals: Vec<SocketAddr> = portals.filter_map(|portal| portal.parse().ok()).collect();
        let is_served = is_reachable && volume.why_not_ready().is_none();
        let mapped = status.mapped_initiators.iter();
        for mapping in mapped.filter(|m| m.node_name != volume.spec.owner_node) {
            let node = self.nodes.entry(mapping.node_name.clone()).or_default();
            let reported = mapping.direct.iter().flat_map(|direct| &direct.addresses);
            node.addresses
                .extend(reported.filter_map(|a| a.parse::<IpAddr>().ok()));
            node.portals.extend(portals.iter().map(SocketAddr::ip));
            self.ports.extend(portals.iter().map(SocketAddr::port));
            if volume.spec.volume_type == VolumeType::Filesystem {
                self.ports.insert(nfsd::PORT);
            }
            node.is_kept_waiting |= !is_served || !volume.is_published(&mapping.initiator_id);
        }
    }

    /// Adds what `find` has for the label of each node. Behind NAT, a node is known only by the address from which its driver has
    /// connected, and that connection ends when the node dies.
    pub(crate) fn add_last_addresses(&mut self, find: impl Fn(&str) -> BTreeSet<IpAddr>) {
        for (name, node) in &mut self.nodes {
            node.addresses.extend(find(&names::node_label(name)));
        }
    }

    /// Adds the addresses that drivers have reported to this agent, by node label. Call it after the last volume was added.
    pub(crate) fn add_drivers(&mut self, drivers: Vec<(String, BTreeSet<IpAddr>)>) {
        let nodes = self.nodes.iter_mut();
        let mut by_label: BTreeMap<_, _> = nodes
            .map(|(name, node)| (names::node_label(name), node))
            .collect();
        for (label, addresses) in drivers {
            match by_label.get_mut(&label) {
                Some(node) => node.addresses.extend(addresses),
                None => self.idle.extend(addresses),
            }
        }
    }
}

/// Periodically passes [`Admitted`] from the agent's event loop to a task that lists the connections. With this split, a hung event loop
/// stops the reports, and no reconcile has to wait for the list of connections.
#[derive(Debug)]
pub(crate) struct Sampler {
    pub(crate) next_sample: tokio::time::Instant,
    admitted: mpsc::Sender<Admitted>,
}

impl Sampler {
    /// Starts the task that lists the connections. The task ends when the sampler is dropped.
    pub(crate) fn start<S: Store, H: Host>(
        reconciler: Arc<Reconciler<S, H>>,
        reporter: Reporter,
    ) -> Self {
        let (admitted, samples) = mpsc::channel(1);
        tokio::spawn(report(reconciler, samples, reporter));
        Self {
            next_sample: tokio::time::Instant::now(),
            admitted,
        }
    }

    pub(crate) fn sample(&mut self, admitted: Admitted) {
        self.next_sample = tokio::time::Instant::now() + SAMPLE_PERIOD;
        // If the task is still busy, skip this sample.
        drop(self.admitted.try_send(admitted));
    }
}

async fn report<S: Store, H: Host>(
    reconciler: Arc<Reconciler<S, H>>,
    mut samples: mpsc::Receiver<Admitted>,
    reporter: Reporter,
) {
    let Ok(inherited) = reporter.inherited.await else {
        return;
    };
    // Discard the sample that was queued while we waited for the Lease. It may be out of date.
    drop(samples.try_recv());
    let (mut listener, mut has_warned) = (TrafficTracker::new(inherited), false);
    let mut strangers = BTreeSet::new();
    while let Some(Admitted { nodes, idle, ports }) = samples.recv().await {
        let ports: Vec<u16> = ports.into_iter().collect();
        let reconciler = reconciler.clone();
        let listed =
            spawn_blocking(move || (reconciler.host.connections(&ports), clock::now())).await;
        match listed {
            Ok((Ok(connections), now)) => {
                let findings = listener.observe(&nodes, &idle, &connections, now);
                let before = std::mem::replace(&mut strangers, listener.strangers());
                for address in strangers.difference(&before) {
                    tracing::info!(%address, "no node has told this address: while it uses volumes, a silent node may count as connected");
                }
                reporter.findings.send_if_modified(|last| {
                    let is_same =
                        |last: &Findings| last.silences.has_same_nodes(&findings.silences);
                    let is_news = !last.as_ref().is_some_and(is_same);
                    *last = Some(findings);
                    is_news
                });
                has_warned = false;
            }
            Ok((Err(error), _)) if !has_warned => {
                tracing::warn!(%error, "the connections of nodes cannot be listed, so none of this host's nodes fails over: run modprobe tcp_diag");
                has_warned = true;
            }
            _ => {}
        }
    }
}
