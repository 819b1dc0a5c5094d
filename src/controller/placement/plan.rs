//! Decides which pool a new volume gets, and finds pools in the reports of the hosts. Pure.

use crate::model::error::Error;
use crate::model::names::pool_of;
use crate::model::placement::{self, Claim, Demand, Placement, PlacementError};
use crate::model::storage_node::{FOREIGN, PoolStatus, StorageNode};
use crate::model::volume::Volume;
use crate::store::agents::Agents;

/// If no host reports any of the requested pools, falls back to the first of them on the configured owner. The pool may be newer than
/// the agent's last report. If it does not exist, the agent refuses the volume.
pub(super) fn unreported_pool(
    owner: Option<&str>,
    nodes: &[StorageNode],
    demand: &Demand<'_>,
) -> Option<Placement> {
    let owner = owner?;
    let is_reported = |node: &StorageNode| {
        let mut pools = node.status.pools.iter();
        pools.any(|pool| is_asked_for(pool, demand))
    };
    let is_for_owner = nodes.is_empty() || nodes.iter().any(|n| n.spec.node_name == owner);
    let is_new = nodes.is_empty() || (demand.node.is_none() && !nodes.iter().any(is_reported));
    (is_for_owner && is_new).then_some(())?;
    let host = demand.node.unwrap_or(owner);
    let reported = nodes.iter().find(|node| node.spec.node_name == host);
    let network_domain = reported.and_then(|node| node.status.network_domain.clone());
    demand.reach.rank(network_domain.as_deref())?;
    Some(Placement {
        node: host.to_owned(),
        network_domain,
        base: demand.pools.first()?.clone(),
        health: String::new(),
    })
}

/// The hosts without the requested pools that `check` refuses, and its first objection.
pub(super) fn without_refused(
    nodes: &[StorageNode],
    demand: &Demand<'_>,
    check: impl Fn(&StorageNode, &str) -> Result<(), Error>,
) -> (Vec<StorageNode>, Option<Error>) {
    let (mut allowed, mut first) = (nodes.to_vec(), None);
    for (index, host) in nodes.iter().enumerate() {
        let is_asked = demand.node.is_none_or(|only| only == host.spec.node_name);
        let pools = host.status.pools.iter();
        for pool in pools.filter(|pool| is_asked && is_asked_for(pool, demand)) {
            let Err(objection) = check(host, &pool.name) else {
                continue;
            };
            first = first.or(Some(objection));
            allowed[index].status.pools.retain(|p| p.name != pool.name);
            // A former host of the pool may still report it.
            for other in &mut allowed {
                other
                    .status
                    .pools
                    .retain(|p| p.guid != pool.guid || p.tenure >= pool.tenure);
            }
        }
    }
    (allowed, first)
}

/// Chooses a pool, preferably on a host whose agent is running. If only a host that is down can take the volume, that host is chosen, and
/// the volume has to wait for it.
pub(super) fn choose_pool(
    nodes: &[StorageNode],
    agents: &Agents,
    claims: &[Claim],
    demand: &Demand<'_>,
) -> Result<Placement, PlacementError> {
    let hosts = nodes.iter().cloned();
    let (mut down, up): (Vec<_>, Vec<_>) = hosts.partition(|n| agents.is_down(&n.spec.node_name));
    let chosen = placement::choose_pool(&up, claims, demand);
    if chosen.is_ok() || down.is_empty() {
        return chosen;
    }
    // The last report of a host that is down may list pools that other hosts have since taken over. Ignore those pools.
    let served = || nodes.iter().flat_map(|host| &host.status.pools);
    for host in &mut down {
        let pools = &mut host.status.pools;
        pools.retain(|old| !served().any(|now| now.guid == old.guid && now.tenure > old.tenure));
    }
    placement::choose_pool(&[up, down].concat(), claims, demand)
}

fn is_asked_for(pool: &PoolStatus, demand: &Demand<'_>) -> bool {
    demand.pools.iter().any(|base| pool_of(base) == pool.name)
}

/// Says how to take over each requested pool that belongs to another cluster. The command has all its options, because without them it
/// would give the pool to another store or host.
pub(super) fn adoption_advice(
    nodes: &[StorageNode],
    demand: &Demand<'_>,
    store_option: &str,
) -> String {
    let mut advice = String::new();
    for host in nodes {
        let node = &host.spec.node_name;
        let domain = host.status.network_domain.as_ref();
        let domain = domain.map_or(String::new(), |name| format!(" --network-domain {name}"));
        let pools = host.status.pools.iter();
        for pool in pools.filter(|pool| pool.health == FOREIGN && is_asked_for(pool, demand)) {
            advice += &format!(
                "; if that cluster is gone, run this on {node}: zvolt adopt {} {store_option} --node-id {node}{domain} --yes",
                pool.name
            );
        }
    }
    advice
}

/// The pool of this name, as its host reports it.
pub fn reported_pool<'a>(
    nodes: &'a [StorageNode],
    node: &str,
    pool: &str,
) -> Option<&'a PoolStatus> {
    let host = nodes.iter().find(|host| host.spec.node_name == node)?;
    host.status.pools.iter().find(|found| found.name == pool)
}

pub(super) fn no_agent() -> Error {
    Error::unavailable(
        "no agent has reported its pools: start `zvolt agent` on a storage host, in this controller's namespace, \
         and see its log",
    )
}

/// The volume's pool, if its host reports it. Once the volume is created, the pool is identified by its GUID.
pub fn pool_in<'a>(nodes: &'a [StorageNode], volume: &Volume) -> Option<&'a PoolStatus> {
    let node = nodes
        .iter()
        .find(|node| node.spec.node_name == volume.spec.owner_node)?;
    node.status
        .pools
        .iter()
        .find(|pool| match &volume.status.pool_guid {
            Some(guid) if volume.pending_arrival().is_none() => pool.guid == *guid,
            _ => pool.name == volume.spec.pool,
        })
}
