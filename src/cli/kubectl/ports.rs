//! The ports of storage hosts that a machine must reach. This module does no I/O.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use zvolt_kernel::nfsd;

use super::cluster::Cluster;
use super::objects::{DriverPod, Role};
use crate::model::names;
use crate::model::storage_node::{ENCRYPTED_PORT, StorageNode};
use crate::model::volume::VolumeType;

/// The portals that a node must reach, even if it has not used them yet: the first one of each storage host in its network domain. A pool
/// with an address of its own is not reached through them.
pub(super) fn portals_for(cluster: &Cluster, pod: &DriverPod) -> Vec<SocketAddr> {
    hosts_for(cluster, pod)
        .filter(|host| host.status.pools.iter().any(|pool| pool.address.is_empty()))
        .filter_map(|host| host.status.portals.first()?.parse().ok())
        .collect()
}

/// All other ports that a node must reach, or those at which an agent reaches the others.
pub(super) fn others_for(cluster: &Cluster, pod: &DriverPod) -> BTreeSet<SocketAddr> {
    let hosts = hosts_for(cluster, pod);
    if pod.role == Role::Agent {
        let others = hosts.filter(|host| host.spec.node_name != pod.node);
        return others
            .filter_map(|host| host.status.copies.as_ref()?.addresses.first()?.parse().ok())
            .collect();
    }
    let mut all = BTreeSet::new();
    for host in hosts {
        let agent = cluster.driver_pod(Role::Agent, &host.spec.node_name);
        let ports = ports_of(cluster, host, agent);
        for address in addresses_of(host, agent) {
            all.extend(ports.iter().map(|port| SocketAddr::new(address, *port)));
        }
    }
    &all - &BTreeSet::from_iter(portals_for(cluster, pod))
}

/// The NFS ports that a node will need for the volumes of some class. A host starts its server only for its first one.
pub(super) fn idle_for(cluster: &Cluster, pod: &DriverPod) -> BTreeSet<SocketAddr> {
    let classes = cluster.classes.values();
    let shared = classes
        .filter(|class| pod.role == Role::Node && class.volume_type == VolumeType::Filesystem);
    let pools = BTreeSet::from_iter(
        shared
            .flat_map(|class| &class.pools)
            .map(|base| names::pool_of(base)),
    );
    let all: BTreeSet<_> = hosts_for(cluster, pod)
        .filter(|host| {
            host.status
                .pools
                .iter()
                .any(|pool| pools.contains(&*pool.name))
        })
        .flat_map(|host| addresses_of(host, cluster.driver_pod(Role::Agent, &host.spec.node_name)))
        .map(|address| SocketAddr::new(address, nfsd::PORT))
        .collect();
    &all - &others_for(cluster, pod)
}

fn hosts_for<'a>(
    cluster: &'a Cluster,
    pod: &'a DriverPod,
) -> impl Iterator<Item = &'a StorageNode> {
    let own = pod.option("--network-domain");
    let hosts = cluster.hosts.iter();
    hosts.filter(move |host| {
        host.status
            .network_domain
            .as_deref()
            .is_none_or(|domain| Some(domain) == own)
    })
}

fn addresses_of(host: &StorageNode, agent: Option<&DriverPod>) -> Vec<IpAddr> {
    let pools = &host.status.pools;
    let used = match agent.is_some_and(|agent| agent.has_switch("--multipath")) {
        _ if pools.iter().all(|pool| !pool.address.is_empty()) => 0,
        true => usize::MAX,
        false => 1,
    };
    let portals = host.status.portals.iter().take(used);
    let own = portals.filter_map(|portal| Some(portal.parse::<SocketAddr>().ok()?.ip()));
    own.chain(
        pools
            .iter()
            .filter_map(|pool| pool.address.split('/').next()?.parse().ok()),
    )
    .collect()
}

/// The ports for TLS and for encrypted volumes are known only from an agent's pod.
fn ports_of(cluster: &Cluster, host: &StorageNode, agent: Option<&DriverPod>) -> Vec<u16> {
    let for_keys = host
        .status
        .access
        .as_ref()
        .and_then(|access| access.addresses.first());
    let reported = host.status.portals.first().into_iter().chain(for_keys);
    let mut ports =
        Vec::from_iter(reported.filter_map(|text| Some(text.parse::<SocketAddr>().ok()?.port())));
    let mut volumes = cluster.volumes.values();
    if volumes.any(|volume| {
        volume.spec.owner_node == host.spec.node_name && volume.shares().next().is_some()
    }) {
        ports.push(nfsd::PORT);
    }
    let option = |name| agent?.option(name);
    let port = |name| option(name)?.parse::<u16>().ok();
    let of_host = port("--access-tls-port").filter(|_| option("--access") == Some("tls"));
    let with_tls = of_host.into_iter().chain(port("--tls-port"));
    ports.extend(with_tls.clone());
    if option("--openbao").or(option("--key-files")).is_some() {
        ports.push(port("--encrypted-port").unwrap_or(ENCRYPTED_PORT));
        ports.extend(with_tls.map(|port| port.saturating_add(1)));
    }
    ports
}
