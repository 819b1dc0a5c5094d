//! Decides whose claim on a pool counts, and what a new owner changes in a volume. Pure.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::pool::{Pool, PoolOwnership};
use crate::model::storage_node::{PoolStatus, StorageNode};
use crate::model::volume::Volume;
use crate::store::agents::Agents;

/// A pool, as one host reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ReportedPool {
    pub(super) ownership: PoolOwnership,
    pub(super) network_domain: Option<String>,
}

/// The reports of all hosts about one pool.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Reports {
    /// The reports of the hosts that claim to serve it, the highest tenure first.
    pub(super) claims: Vec<ReportedPool>,
    /// All hosts that report the pool in any state, or can see its disks.
    pub(super) hosts: BTreeSet<String>,
}

/// Groups the hosts' reports by pool GUID. Pools that no host claims are left out.
pub(super) fn reports_by_guid<'a>(
    hosts: impl Iterator<Item = &'a StorageNode>,
) -> BTreeMap<String, Reports> {
    let mut found: BTreeMap<String, Reports> = BTreeMap::new();
    for host in hosts {
        let pools = &host.status.pools;
        let guids = pools.iter().map(|pool| &pool.guid);
        for guid in guids.chain(&host.status.standby) {
            let reports = found.entry(guid.clone()).or_default();
            reports.hosts.insert(host.spec.node_name.clone());
        }
        for pool in pools.iter().filter(|pool| pool.tenure > 0) {
            let claims = &mut found.entry(pool.guid.clone()).or_default().claims;
            let at = claims.partition_point(|other| other.ownership.tenure >= pool.tenure);
            let reported = ReportedPool {
                ownership: ownership(host, pool),
                network_domain: host.status.network_domain.clone(),
            };
            claims.insert(at, reported);
        }
    }
    found.retain(|_, reports| !reports.claims.is_empty());
    found
}

fn ownership(host: &StorageNode, pool: &PoolStatus) -> PoolOwnership {
    PoolOwnership {
        name: pool.name.clone(),
        node: host.spec.node_name.clone(),
        since: pool.since.clone(),
        tenure: pool.tenure,
        health: pool.health.clone(),
        address: pool.address.clone(),
        importer: None,
    }
}

/// Why the claim of host `node` on the pool is rejected; `None` if it is accepted.
pub(super) fn objection(
    pool: &Pool,
    node: &str,
    reports: &Reports,
    agents: &Agents,
) -> Option<String> {
    let last = &pool.status.node;
    if node == last || pool.names(node) {
        return None;
    }
    if !pool.admits(node) {
        return Some("it is not among spec.hosts".to_owned());
    }
    let mut claims = reports.claims.iter();
    let still_reports = claims.any(|claim| claim.ownership.node == *last) && agents.may_renew(last);
    still_reports.then(|| format!("{last} still reports it"))
}

/// Points the volume, its replica or its move at the pool's new owner. Returns whether that has changed the spec.
pub(super) fn repoint(
    volume: &mut Volume,
    guid: &str,
    now: &ReportedPool,
    earlier: &BTreeSet<String>,
) -> bool {
    let PoolOwnership { name, node, .. } = &now.ownership;
    let has_arrived = volume.pending_arrival().is_none();
    let is_before_switch = volume.switch().is_none();
    let spec = &mut volume.spec;
    let is_here = match &volume.status.pool_guid {
        Some(own) if has_arrived => own == guid,
        // The volume has no pool GUID yet, or still that of its former pool, so match it by pool name and previous owner.
        _ => spec.pool == *name && earlier.contains(&spec.owner_node),
    };
    if is_here && spec.owner_node != *node {
        spec.owner_node.clone_from(node);
        spec.network_domain.clone_from(&now.network_domain);
        return true;
    }
    let move_to = spec.move_to.as_mut().filter(|_| is_before_switch);
    let mut is_changed = false;
    for place in spec.replica.iter_mut().chain(move_to) {
        if !is_here && place.pool() == name && place.node != *node && earlier.contains(&place.node)
        {
            place.node.clone_from(node);
            is_changed = true;
        }
    }
    is_changed
}
