//! Finds the places that can take a copy of a volume, as its replica or as the destination of a move.

use std::cmp::Reverse;

use super::list_pools;
use crate::model::names::pool_of;
use crate::model::storage_node::{DATASETS_MAX, FOREIGN, LOST, PoolStatus, StorageNode};
use crate::model::volume::Volume;
use crate::model::volume::copies::Place;

const NO_COPY_PORT: &str = "does not copy volumes: start its agent with --copy-port";

/// Where a volume is, or is about to be created.
#[derive(Debug, Clone)]
pub struct Origin {
    /// Its host and pool.
    pub place: Place,
    /// The network domain of the nodes that may use it; all nodes if `None`.
    pub network_domain: Option<String>,
}

/// The places named `base` to which the volume can move, the one with the most free space first. `host` allows only that storage host.
/// The list is never empty, and never has the volume's own pool. The error says why there is no such place.
pub fn destinations(
    volume: &Volume,
    hosts: &[StorageNode],
    base: &str,
    host: Option<&str>,
) -> Result<Vec<Place>, String> {
    if volume.is_imported() {
        return Err("an imported volume cannot move: run zvolt volume promote first".into());
    }
    let found = Origin::of(volume).other_pools(hosts, base, host)?;
    let (closed, found): (Vec<_>, Vec<_>) = found
        .into_iter()
        .partition(|(place, _)| is_drained(hosts, &place.node));
    if let Some((place, _)) = closed.first().filter(|_| found.is_empty()) {
        return Err(drained(&place.node));
    }
    let (usable, unusable): (Vec<_>, Vec<_>) =
        found.into_iter().partition(|(_, pool)| pool.is_usable());
    match unusable.first() {
        Some((place, pool)) if usable.is_empty() => {
            Err(format!("{place} {}", pool.describe_health()))
        }
        _ => Ok(usable.into_iter().map(|(place, _)| place).collect()),
    }
}

impl Origin {
    /// Where this volume is.
    pub fn of(volume: &Volume) -> Self {
        Self {
            place: volume.place(),
            network_domain: volume.spec.network_domain.clone(),
        }
    }

    /// The places named `base` that may hold a copy, even if they are full, unhealthy or drained. The one with the most free space is first.
    /// The error says why there is none.
    pub fn other_pools<'a>(
        &self,
        hosts: &'a [StorageNode],
        base: &str,
        only: Option<&str>,
    ) -> Result<Vec<(Place, &'a PoolStatus)>, String> {
        let own = &self.place.node;
        if !hosts
            .iter()
            .any(|h| h.spec.node_name == *own && h.status.copies.is_some())
        {
            return Err(format!("{own} {NO_COPY_PORT}"));
        }
        // The last report of a dead host may list a pool that another host has taken over.
        let is_current = |pool: &PoolStatus| {
            let mut all = hosts.iter().flat_map(|host| &host.status.pools);
            !all.any(|now| now.guid == pool.guid && now.tenure > pool.tenure)
        };
        let (mut found, mut objections) = (Vec::new(), Vec::new());
        for host in hosts {
            let (node, mut pools) = (&host.spec.node_name, host.status.pools.iter());
            let pool = pools.find(|pool| pool.name == pool_of(base) && is_current(pool));
            let Some(pool) = pool.filter(|_| only.is_none_or(|only| only == node)) else {
                continue;
            };
            let place = Place {
                node: node.clone(),
                base: base.to_owned(),
            };
            match self.objection(&place, host, pool) {
                Some(objection) => objections.push(objection),
                None => found.push((place, pool)),
            }
        }
        found.sort_by_key(|(_, pool)| Reverse(pool.space_below(base).0));
        match (found.is_empty(), objections.is_empty()) {
            (false, _) => Ok(found),
            (true, false) => Err(objections.join("; ")),
            (true, true) => Err(format!(
                "pool {} is not imported on {}: there is {}",
                pool_of(base),
                only.unwrap_or("any storage host"),
                list_pools(hosts)
            )),
        }
    }

    fn objection(&self, place: &Place, host: &StorageNode, pool: &PoolStatus) -> Option<String> {
        let Place { node, base } = place;
        let is_fully_listed = pool
            .datasets
            .as_ref()
            .is_some_and(|all| all.len() < DATASETS_MAX);
        if place.shares_pool_with(&self.place) {
            Some(format!(
                "{} on {node} is the volume's own pool: name another pool or host",
                pool.name
            ))
        } else if host.status.copies.is_none() {
            Some(format!("{node} {NO_COPY_PORT}"))
        } else if [FOREIGN, LOST].contains(&pool.health.as_str()) {
            Some(format!("{place} {}", pool.describe_health()))
        } else if *base != pool.name && is_fully_listed && pool.dataset(base).is_none() {
            Some(format!(
                "{node} has not reported a dataset {base}: create it there"
            ))
        } else {
            let domain = host.status.network_domain.as_ref()?;
            (Some(domain) != self.network_domain.as_ref()).then(|| {
                format!("{node} is in network domain {domain}, which not all of the volume's nodes reach")
            })
        }
    }
}

/// Whether this host is unschedulable.
pub fn is_drained(hosts: &[StorageNode], node: &str) -> bool {
    hosts
        .iter()
        .any(|host| host.spec.node_name == node && host.spec.unschedulable)
}

/// Says that a host is unschedulable, and how to change that.
pub fn drained(node: &str) -> String {
    format!(
        "{node} is drained, and takes no new volumes until `zvolt host uncordon {node}` (in a cluster, add --namespace)"
    )
}
