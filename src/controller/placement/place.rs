//! Chooses the storage host and the pool of a new volume. A controller places one volume at a time, so it never promises the same space
//! twice. If two controllers promise the same space, the agent refuses one of the volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use tokio::time::timeout_at;

use crate::controller::context::Controller;
use crate::controller::wait::within;
use crate::model::error::Error;
use crate::model::names::pool_of;
use crate::model::placement::{self, Allocated, Claim, Demand, Placement, PlacementError};
use crate::model::storage_node::{FOREIGN, PoolStatus, StorageNode};
use crate::model::volume::Volume;
use crate::model::volume::copies::Place;
use crate::ops::Locked as _;
use crate::store::agents::Agents;
use crate::store::{Objects, Store};

/// Space in pools that is promised to volumes which are not in the store yet.
#[derive(Debug, Default)]
pub struct Reservations {
    /// Held while one volume is placed. It is never held during a wait for an agent or for a disk flush.
    placing: tokio::sync::Mutex<()>,
    claims: ReservedClaims,
}

/// By volume handle.
type ReservedClaims = Arc<Mutex<BTreeMap<String, Claim>>>;

/// Space that is reserved in a pool. Drop it once the volume is in the store, or its creation has been abandoned.
#[derive(Debug)]
pub struct Reservation {
    pub place: Placement,
    /// The GUID of the pool, if its host has reported it.
    pub pool_guid: Option<String>,
    /// Where the replica goes. No space is reserved for it.
    pub replica: Option<Place>,
    claims: ReservedClaims,
    volume: String,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.claims.locked().remove(&self.volume);
    }
}

impl<S: Store> Controller<S> {
    /// Chooses a pool and reserves space there. `check` can refuse a pool of a host.
    pub async fn reserve(
        &self,
        volume: &str,
        demand: &Demand<'_>,
        check: impl Fn(&StorageNode, &str) -> Result<(), Error>,
        deadline: Instant,
    ) -> Result<Reservation, Error> {
        let Ok(_placing) = timeout_at(deadline.into(), self.reservations.placing.lock()).await
        else {
            return Err(Error::deadline_exceeded(
                "other volumes are still being placed: try again",
            ));
        };
        let (nodes, claims) = self.pools_and_claims(deadline).await?;
        if self.config.owner.is_none() && !nodes.iter().any(StorageNode::has_reported) {
            return Err(no_agent());
        }
        let agents = self.agents();
        let (allowed, objection) = without_refused(&nodes, demand, check);
        let place = match self.unreported_pool(&nodes, demand) {
            Some(place) => place,
            None => choose_pool(&allowed, &agents, &claims, demand).map_err(|error| {
                let is_unknown = matches!(error, PlacementError::UnknownPool { .. });
                let mut refusal = Error::from(error);
                match objection {
                    Some(objection) if is_unknown => return objection,
                    Some(objection) => refusal.message += &format!("; besides, {objection}"),
                    None => {}
                }
                refusal.message += &adoption_advice(&nodes, demand, &self.store.cli_option());
                match demand.node {
                    // The source or the group exists, so a missing pool is not the caller's mistake.
                    Some(_) if is_unknown => Error::unavailable(refusal.message),
                    _ => refusal,
                }
            })?,
        };
        if place.health == "DEGRADED" {
            tracing::warn!(
                volume,
                pool = place.base,
                node = place.node,
                "the volume goes to a DEGRADED pool: see `zpool status`"
            );
        }
        let claim = Claim {
            volume: volume.to_owned(),
            node: place.node.clone(),
            base: place.base.clone(),
            block: demand.block,
            bytes: demand.bytes,
            provisioning: demand.provisioning,
            allocated: Allocated::Nothing,
        };
        let claims = self.reservations.claims.clone();
        claims.locked().insert(volume.to_owned(), claim);
        let pool = reported_pool(&nodes, &place.node, pool_of(&place.base));
        Ok(Reservation {
            pool_guid: pool.map(|pool| pool.guid.clone()),
            replica: None,
            place,
            claims,
            volume: volume.to_owned(),
        })
    }

    /// Which agents are running.
    pub fn agents(&self) -> Agents {
        self.store.agents().borrow().clone()
    }

    /// All storage hosts, and the space that volumes claim in their pools.
    pub async fn pools_and_claims(
        &self,
        deadline: Instant,
    ) -> Result<(Vec<StorageNode>, Vec<Claim>), Error> {
        // Read the reservations first. If one is dropped before we list the volumes, its volume is already in the list.
        let reserved = self.reservations.claims.locked().clone();
        let nodes = self.storage_nodes(deadline).await?;
        let volumes = within(deadline, self.store.volumes().list()).await?.objects;
        let mut claims: Vec<_> = volumes.iter().map(Claim::of).collect();
        let written: BTreeSet<_> = volumes.iter().map(|v| v.metadata.name.as_str()).collect();
        claims.extend(
            reserved
                .into_values()
                .filter(|claim| !written.contains(claim.volume.as_str())),
        );
        Ok((nodes, claims))
    }

    /// If no host reports any of the requested pools, falls back to the first of them on the configured owner. The pool may be newer than
    /// the agent's last report. If it does not exist, the agent refuses the volume.
    fn unreported_pool(&self, nodes: &[StorageNode], demand: &Demand<'_>) -> Option<Placement> {
        let owner = self.config.owner.as_deref()?;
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

    /// Appends the list of existing pools to the error message.
    pub async fn with_known_pools(&self, refusal: Error, deadline: Instant) -> Error {
        match self.storage_nodes(deadline).await {
            Ok(nodes) => Error::new(
                refusal.kind,
                format!("{refusal}; there is {}", placement::list_pools(&nodes)),
            ),
            Err(_) => refusal,
        }
    }
}

/// The hosts without the requested pools that `check` refuses, and its first objection.
fn without_refused(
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
fn choose_pool(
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
fn adoption_advice(nodes: &[StorageNode], demand: &Demand<'_>, store_option: &str) -> String {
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

fn no_agent() -> Error {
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
