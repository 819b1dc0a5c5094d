//! Chooses the storage host and the pool for a new volume.
//!
//! A pool can take a thick volume if all of it fits into the available space, after deducting the space that is
//! promised to other volumes but not yet allocated in ZFS. It can take a thin volume if it has any space left and the
//! volume is not larger than the whole pool: thin volumes may together exceed the pool, but one that could never be
//! filled is a mistake.
//!
//! Only pools that can be reached from where the volume is needed are considered, and the preferred network domains
//! come first. Among those, the pool with the most unclaimed space is chosen. Thin volumes count with their full size,
//! so that they are spread over the pools before they are written.

mod reach;

use std::cmp::Reverse;

use super::parameters::{DEFAULT_BLOCK, block_bytes};
use super::storage_node::{PoolStatus, StorageNode};
use super::volume::{Provisioning, State, Volume};
pub use reach::{ANYWHERE, Reach};

/// What a new volume needs.
#[derive(Debug, Clone, Copy)]
pub struct Demand<'a> {
    /// The storage host, if only one is allowed.
    pub node: Option<&'a str>,
    /// The pools to choose from; empty allows any.
    pub pools: &'a [String],
    /// From where the volume must be reachable.
    pub reach: &'a Reach,
    /// Its size in bytes.
    pub bytes: u64,
    /// `volblocksize` in bytes.
    pub block: u64,
    /// Whether all of the volume's space is reserved.
    pub provisioning: Provisioning,
}

/// The storage host and the pool that were chosen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Placement {
    /// CSI node ID of the storage host.
    pub node: String,
    /// The pool's name.
    pub pool: String,
    /// The health of the pool: `ONLINE` or `DEGRADED`.
    pub health: String,
    /// The network domain from which the pool can be reached; every domain if `None`.
    pub network_domain: Option<String>,
}

/// The space that a volume claims in a pool. This is unrelated to a PersistentVolumeClaim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim {
    /// The volume's handle.
    pub volume: String,
    /// CSI node ID of its storage host.
    pub node: String,
    /// The pool's name.
    pub pool: String,
    /// `volblocksize` in bytes.
    pub block: u64,
    /// Its size in bytes.
    pub bytes: u64,
    /// Whether all of the volume's space is reserved.
    pub provisioning: Provisioning,
    /// The part of the claim that is already allocated.
    pub allocated: Allocated,
}

/// The part of a claim that the pool's `available` already accounts for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Allocated {
    /// Nothing, because the volume has not been created yet.
    Nothing,
    /// This many bytes, but only if the pool was observed after this time (RFC 3339, UTC).
    Since(u64, String),
}

impl Claim {
    /// The claim of an existing volume.
    pub fn of(volume: &Volume) -> Self {
        let (spec, status) = (&volume.spec, &volume.status);
        let actual = status.actual_capacity.unwrap_or(0);
        let mut bytes = spec.capacity.max(actual);
        let mut allocated = Allocated::Nothing;
        if status.was_ready {
            // A change that ZFS has rejected claims no space.
            if volume.refusal().is_some() {
                bytes = actual;
            }
            let becomes_thick = status.observed_generation < volume.metadata.generation
                && spec
                    .tuning_before
                    .as_ref()
                    .is_some_and(|before| before.provisioning == Provisioning::Thin);
            let since = volume
                .condition("Ready")
                .map_or("", |ready| &ready.last_transition_time);
            allocated = match becomes_thick {
                true => Allocated::Nothing,
                false => Allocated::Since(actual, since.to_owned()),
            };
        } else if status.state == State::Error {
            // The volume could not be created, and will be removed.
            bytes = 0;
        }
        Self {
            volume: volume.metadata.name.clone(),
            node: spec.owner_node.clone(),
            pool: spec.pool.clone(),
            block: block_bytes(&spec.vol_block_size).unwrap_or(DEFAULT_BLOCK),
            bytes,
            provisioning: spec.tuning.provisioning,
            allocated,
        }
    }

    /// The bytes that are promised to this volume, but that the pool still reported as `available` at `observed_at`.
    fn promised(&self, observed_at: &str) -> u64 {
        match (&self.allocated, self.provisioning) {
            (_, Provisioning::Thin) => 0,
            // The same host wrote both timestamps, with a resolution of one second.
            (Allocated::Since(bytes, since), _) if since.as_str() < observed_at => {
                self.bytes.saturating_sub(*bytes)
            }
            _ => self.bytes,
        }
    }
}

/// Why no pool can take a volume.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum PlacementError {
    /// No storage host has any of the requested pools.
    #[error("no storage host has pool {asked}: there is {known}")]
    UnknownPool {
        /// The requested pools.
        asked: String,
        /// The existing pools.
        known: String,
    },
    /// The pools exist, but cannot be reached from where the volume is needed.
    #[error(
        "no pool can be reached from {from}: there is {pools}; ask for a domain that reaches one, or for another pool"
    )]
    OutOfReach {
        /// From where the volume must be reachable.
        from: String,
        /// The pools, with their network domains.
        pools: String,
    },
    /// The pools exist, but their health does not allow new volumes.
    #[error("no pool can take a volume now: {0}; see `zpool status`")]
    Unusable(String),
    /// The volume is larger than each of the pools.
    #[error(
        "{bytes} bytes do not fit into any pool, even if it were empty: {totals}; request less"
    )]
    TooLarge {
        /// The volume's size.
        bytes: u64,
        /// What each pool could hold if it were empty.
        totals: String,
    },
    /// No pool has enough space left.
    #[error("no pool has {bytes} bytes left: {free}; free some space, or request less")]
    Full {
        /// The volume's size.
        bytes: u64,
        /// What each pool has left.
        free: String,
    },
}

/// A pool that the demand allows.
#[derive(Debug)]
struct Candidate<'a> {
    node: &'a str,
    domain: Option<&'a str>,
    /// The rank of its network domain, 0 being the best; `None` if the pool cannot be reached.
    rank: Option<usize>,
    pool: &'a PoolStatus,
    /// Size in bytes of the largest thick volume that fits into the available space.
    free: u64,
    /// Size in bytes of the largest volume that would fit into the empty pool.
    total: u64,
    /// Bytes of the pool that no volume claims; negative if it is overcommitted.
    unclaimed: i128,
}

impl Candidate<'_> {
    fn can_take(&self, demand: &Demand<'_>) -> bool {
        match demand.provisioning {
            Provisioning::Thick => self.free >= demand.bytes,
            Provisioning::Thin => self.free > 0,
        }
    }
}

/// Chooses the pool for a new volume.
pub fn choose_pool(
    nodes: &[StorageNode],
    claims: &[Claim],
    demand: &Demand<'_>,
) -> Result<Placement, PlacementError> {
    // Filter in stages, so that the error can say which requirement no pool meets.
    let mut candidates = candidates(nodes, claims, demand);
    if candidates.is_empty() {
        return Err(PlacementError::UnknownPool {
            asked: demand.pools.join(" or "),
            known: list_pools(nodes),
        });
    }
    if candidates.iter().all(|c| c.rank.is_none()) {
        return Err(PlacementError::OutOfReach {
            from: demand.reach.describe(),
            pools: describe(&candidates, |c| {
                format!("in network domain {}", c.domain.unwrap_or_default())
            }),
        });
    }
    candidates.retain(|c| c.rank.is_some());
    if !candidates.iter().any(|c| c.pool.is_usable()) {
        return Err(PlacementError::Unusable(describe(&candidates, |c| {
            format!("is {}", c.pool.health)
        })));
    }
    candidates.retain(|c| c.pool.is_usable());
    if !candidates.iter().any(|c| demand.bytes <= c.total) {
        return Err(PlacementError::TooLarge {
            bytes: demand.bytes,
            totals: describe(&candidates, |c| format!("could hold {}", c.total)),
        });
    }
    // Prefer the best network domain, then the most unclaimed space. Names break ties.
    let chosen = candidates
        .iter()
        .filter(|c| demand.bytes <= c.total && c.can_take(demand))
        .min_by_key(|c| (c.rank, Reverse(c.unclaimed), c.node, &c.pool.name));
    let chosen = chosen.ok_or_else(|| PlacementError::Full {
        bytes: demand.bytes,
        free: describe(&candidates, |c| format!("has {} left", c.free)),
    })?;
    Ok(Placement {
        node: chosen.node.to_owned(),
        pool: chosen.pool.name.clone(),
        health: chosen.pool.health.clone(),
        network_domain: chosen.domain.map(str::to_owned),
    })
}

/// How much space is left for new volumes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Supply {
    /// Bytes available in all pools together.
    pub available: u64,
    /// Size in bytes of the largest possible volume.
    pub largest: u64,
}

/// The space that is left for volumes that match `demand`. The size in `demand` is ignored.
pub fn supply(nodes: &[StorageNode], claims: &[Claim], demand: &Demand<'_>) -> Supply {
    let mut supply = Supply::default();
    for candidate in candidates(nodes, claims, demand) {
        if candidate.rank.is_none() || !candidate.pool.is_usable() {
            continue;
        }
        supply.available = supply.available.saturating_add(candidate.free);
        let largest = match demand.provisioning {
            Provisioning::Thick => candidate.free,
            Provisioning::Thin if candidate.free > 0 => candidate.total,
            Provisioning::Thin => 0,
        };
        supply.largest = supply.largest.max(largest);
    }
    supply
}

/// The pools that the demand allows by name and host.
fn candidates<'a>(
    nodes: &'a [StorageNode],
    claims: &[Claim],
    demand: &Demand<'_>,
) -> Vec<Candidate<'a>> {
    let mut candidates = Vec::new();
    for node in nodes {
        let name = node.spec.node_name.as_str();
        if demand.node.is_some_and(|only| only != name) {
            continue;
        }
        let domain = node.status.network_domain.as_deref();
        let rank = demand.reach.rank(domain);
        for pool in &node.status.pools {
            if !demand.pools.is_empty() && !demand.pools.contains(&pool.name) {
                continue;
            }
            let here = |claim: &&Claim| claim.node == name && claim.pool == pool.name;
            // `claimed` is the cost of all volumes. `promised` is the part that the pool still reported as available.
            let (mut promised, mut claimed) = (0_u64, 0_i128);
            for claim in claims.iter().filter(here) {
                let bytes = claim.promised(&node.status.observed_at);
                promised = promised.saturating_add(pool.cost(bytes, claim.block));
                claimed += i128::from(pool.cost(claim.bytes, claim.block));
            }
            let left = pool.available.saturating_sub(promised);
            candidates.push(Candidate {
                node: name,
                domain,
                rank,
                pool,
                free: pool.largest_zvol(left, demand.block),
                total: pool.largest_zvol(pool.total(), demand.block),
                unclaimed: i128::from(pool.total()) - claimed,
            });
        }
    }
    candidates
}

/// Lists the pools of all hosts, for messages.
pub fn list_pools(nodes: &[StorageNode]) -> String {
    let pools = nodes.iter().flat_map(|node| {
        let name = &node.spec.node_name;
        node.status
            .pools
            .iter()
            .map(move |pool| format!("{} on {name}", pool.name))
    });
    let all: Vec<_> = pools.collect();
    match all.is_empty() {
        true => "none".to_owned(),
        false => all.join(", "),
    }
}

fn describe(candidates: &[Candidate<'_>], detail: impl Fn(&Candidate<'_>) -> String) -> String {
    let all: Vec<_> = candidates
        .iter()
        .map(|c| format!("{} on {} {}", c.pool.name, c.node, detail(c)))
        .collect();
    all.join(", ")
}

#[cfg(test)]
mod tests;
