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
//!
//! A dataset that is named instead of a pool is treated like a pool of the size that its quota allows.

mod candidate;
mod commitment;
mod copies;
mod reach;

use std::cmp::Reverse;
use std::collections::BTreeSet;

use self::candidate::Candidate;
use super::forgotten::Forgettable as _;
use super::names;
use super::parameters::{DEFAULT_BLOCK, block_bytes};
use super::storage_node::StorageNode;
use super::volume::{Provisioning, State, Volume};
pub use commitment::Commitment;
pub use copies::{Origin, destinations, drained, is_drained};
pub use reach::{ANYWHERE, Reach};

/// What a new volume needs.
#[derive(Debug, Clone, Copy)]
pub struct Demand<'a> {
    /// The storage host, if only one is allowed.
    pub node: Option<&'a str>,
    /// The pools or datasets to choose from; empty allows any pool.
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
    /// The pool's name, or the full name of a dataset in it.
    pub base: String,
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
    /// The pool's name, or the full name of the dataset that the volume is below.
    pub base: String,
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
        if volume.is_forgotten() {
            // A new pool may have the name of the lost one.
            bytes = 0;
        } else if status.was_ready {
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
            base: spec.base().to_owned(),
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
    #[error(
        "no storage host has the pool of {asked}: there is {known}; correct the parameter pool, or import the pool on a host whose \
         agent runs"
    )]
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
    #[error("no pool can take a volume now: {0}")]
    Unusable(String),
    /// The agents of these hosts cannot create volumes below a dataset.
    #[error(
        "the parameter pool names a dataset, but no datasets are reported by {0}: upgrade the agent there, and the chart"
    )]
    OldAgent(String),
    /// The volume is larger than each of the pools.
    #[error(
        "{bytes} bytes do not fit into any pool, even if it were empty: {totals}; request less, or raise the quota if one is the limit (zfs get quota)"
    )]
    TooLarge {
        /// The volume's size.
        bytes: u64,
        /// What each pool could hold if it were empty.
        totals: String,
    },
    /// The sizes of the volumes would add up to more than the administrator allows.
    #[error(
        "a volume of {bytes} bytes would pass the limit on overcommitment: {pools}; request less, delete volumes, add disks, or raise the \
         chart's agent.overcommitLimit (--overcommit-limit)"
    )]
    Overcommitted {
        /// The volume's size.
        bytes: u64,
        /// What each pool allows.
        pools: String,
    },
    /// No pool has enough space left.
    #[error(
        "no pool has {bytes} bytes left: {free}; free some space, raise the quota if one is the limit (zfs get quota), or request less"
    )]
    Full {
        /// The volume's size.
        bytes: u64,
        /// What each pool has left.
        free: String,
    },
}

/// Chooses the pool for a new volume.
pub fn choose_pool(
    nodes: &[StorageNode],
    claims: &[Claim],
    demand: &Demand<'_>,
) -> Result<Placement, PlacementError> {
    // Filter in stages, so that the error can say which requirement no pool meets.
    let mut candidates = Candidate::all(nodes, claims, demand);
    if candidates.is_empty() {
        return Err(PlacementError::UnknownPool {
            asked: demand.pools.join(" or "),
            known: list_pools(nodes),
        });
    }
    // Leave out the hosts that lack the dataset first. If only another network domain has it, the scheduler must choose another node.
    if candidates.iter().any(Candidate::is_reported) {
        candidates.retain(|c| c.may_exist() || !c.is_supported());
    }
    if candidates.iter().all(|c| c.rank.is_none()) {
        return Err(PlacementError::OutOfReach {
            from: demand.reach.describe(),
            pools: describe(&candidates, |c| {
                format!("in network domain {}", c.domain().unwrap_or_default())
            }),
        });
    }
    candidates.retain(|c| c.rank.is_some());
    let (mut candidates, unusable): (Vec<_>, Vec<_>) =
        candidates.into_iter().partition(|c| c.pool.is_usable());
    let problems = unusable.iter();
    let problems = problems.map(|c| {
        format!(
            "{} on {} {}",
            c.pool.name,
            c.node(),
            c.pool.describe_health()
        )
    });
    let problems = Vec::from_iter(BTreeSet::from_iter(problems)).join(", ");
    if candidates.is_empty() {
        return Err(PlacementError::Unusable(problems));
    }
    if !candidates.iter().any(Candidate::is_supported) {
        let hosts = BTreeSet::from_iter(candidates.iter().map(Candidate::node));
        return Err(PlacementError::OldAgent(Vec::from_iter(hosts).join(", ")));
    }
    candidates.retain(Candidate::is_supported);
    // If no host reports the dataset, it may be newer than the reports. Then we try it, and the agent refuses it if it does not exist.
    if candidates.iter().any(Candidate::is_reported) {
        candidates.retain(Candidate::is_reported);
    }
    // The pool that would have had the space may be one that cannot be used, so name those too.
    let with_problems = |spaces: String| match problems.is_empty() {
        true => spaces,
        false => format!("{spaces}, and {problems}"),
    };
    if !candidates.iter().any(|c| demand.bytes <= c.total) {
        return Err(PlacementError::TooLarge {
            bytes: demand.bytes,
            totals: with_problems(describe(&candidates, |c| format!("could hold {}", c.total))),
        });
    }
    if candidates.iter().all(|c| demand.bytes > c.allowed(demand)) {
        let state = |c: &Candidate<'_>| c.commitment.map(|it| it.to_string()).unwrap_or_default();
        return Err(PlacementError::Overcommitted {
            bytes: demand.bytes,
            pools: with_problems(describe(&candidates, state)),
        });
    }
    candidates.retain(|c| demand.bytes <= c.allowed(demand));
    // Prefer the best network domain, then the most unclaimed space. Names break ties.
    let chosen = candidates
        .iter()
        .filter(|c| demand.bytes <= c.total && c.can_take(demand))
        .min_by_key(|c| (c.rank, Reverse(c.unclaimed), c.node(), c.base));
    let chosen = chosen.ok_or_else(|| PlacementError::Full {
        bytes: demand.bytes,
        free: with_problems(describe(&candidates, |c| format!("has {} left", c.free))),
    })?;
    Ok(Placement {
        node: chosen.node().to_owned(),
        base: chosen.base.to_owned(),
        health: chosen.pool.health.clone(),
        network_domain: chosen.domain().map(str::to_owned),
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
    let mut candidates = Candidate::all(nodes, claims, demand);
    candidates.retain(|c| c.rank.is_some() && c.pool.is_usable() && c.may_exist());
    for places in candidates.chunk_by(|one, other| std::ptr::eq(one.pool, other.pool)) {
        let allowed = places.iter().map(|place| place.allowed(demand));
        let space = allowed.fold(shared_space(places, claims, demand), u64::min);
        supply.available = supply.available.saturating_add(space);
    }
    for candidate in candidates {
        let largest = match demand.provisioning {
            Provisioning::Thick => candidate.free,
            Provisioning::Thin if candidate.free > 0 => candidate.total,
            Provisioning::Thin => 0,
        };
        supply.largest = supply.largest.max(largest.min(candidate.allowed(demand)));
    }
    supply
}

/// The space of several places in one pool together. They share the space of the nearest dataset that contains them all.
fn shared_space(places: &[Candidate<'_>], claims: &[Claim], demand: &Demand<'_>) -> u64 {
    let free = || places.iter().map(|place| place.free);
    let (sum, largest) = (free().fold(0, u64::saturating_add), free().max());
    let above = places.first().and_then(|first| {
        let has_all = |top: &&str| places.iter().all(|c| names::is_within(c.base, top));
        let top = names::ancestors(first.base).find(has_all)?;
        Some(Candidate::new((first.host, first.pool, top), claims, demand).free)
    });
    // A reservation can give a dataset more space than the one above it has left.
    sum.min(above.max(largest).unwrap_or(0))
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
        .map(|c| format!("{} on {} {}", c.base, c.node(), detail(c)))
        .collect();
    all.join(", ")
}

#[cfg(test)]
mod tests;
