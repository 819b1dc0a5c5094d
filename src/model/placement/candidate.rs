//! The places that a demand allows, and how much space each has. A place is a base on one storage host: a pool, or a dataset in it.

use super::{Claim, Commitment, Demand};
use crate::model::names;
use crate::model::storage_node::{DATASETS_MAX, PoolStatus, StorageNode};
use crate::model::volume::Provisioning;

/// A place that the demand allows.
#[derive(Debug)]
pub(super) struct Candidate<'a> {
    pub(super) host: &'a StorageNode,
    /// The rank of its network domain, 0 being the best; `None` if the pool cannot be reached.
    pub(super) rank: Option<usize>,
    pub(super) pool: &'a PoolStatus,
    /// The pool's name, or the full name of a dataset in it.
    pub(super) base: &'a str,
    /// Size in bytes of the largest thick volume that fits into the available space.
    pub(super) free: u64,
    /// Size in bytes of the largest volume that would fit if the base had no volumes.
    pub(super) total: u64,
    /// Bytes that no volume claims; negative if the base is overcommitted.
    pub(super) unclaimed: i128,
    /// `None` if the pool has no limit on overcommitment.
    pub(super) commitment: Option<Commitment>,
}

impl<'a> Candidate<'a> {
    pub(super) fn new(
        (host, pool, base): (&'a StorageNode, &'a PoolStatus, &'a str),
        claims: &[Claim],
        demand: &Demand<'_>,
    ) -> Self {
        let in_pool = |claim: &&Claim| {
            claim.node == host.spec.node_name && names::pool_of(&claim.base) == pool.name
        };
        // `claimed` is the cost of the volumes of this base. A promise is space that the host still reported as available.
        let (mut promised_here, mut promised_in_pool, mut claimed) = (0_u64, 0_u64, 0_i128);
        for claim in claims.iter().filter(in_pool) {
            let promised = pool.cost(claim.promised(&host.status.observed_at), claim.block);
            promised_in_pool = promised_in_pool.saturating_add(promised);
            if names::is_within(&claim.base, base) {
                promised_here = promised_here.saturating_add(promised);
            }
            if claim.base == base {
                claimed += i128::from(pool.cost(claim.bytes, claim.block));
            }
        }
        let (available, used) = pool.space_below(base);
        // A volume elsewhere in the pool takes nothing from the quota of this base, but it does take from the pool.
        let left_in_pool = pool
            .available
            .max(available)
            .saturating_sub(promised_in_pool);
        let left = available.saturating_sub(promised_here).min(left_in_pool);
        let total = available.saturating_add(used);
        Self {
            host,
            rank: demand.reach.rank(host.status.network_domain.as_deref()),
            pool,
            base,
            free: pool.largest_zvol(left, demand.block),
            total: pool.largest_zvol(total, demand.block),
            unclaimed: i128::from(total) - claimed,
            commitment: pool
                .commit_limit
                .map(|limit| Commitment::of(&host.spec.node_name, &pool.name, limit, claims)),
        }
    }

    /// All places that the demand allows by the name of their pool and by their host. Those of one pool follow each other.
    pub(super) fn all(
        nodes: &'a [StorageNode],
        claims: &[Claim],
        demand: &Demand<'a>,
    ) -> Vec<Self> {
        let mut candidates = Vec::new();
        for host in nodes {
            if demand.node.is_some_and(|only| only != host.spec.node_name) {
                continue;
            }
            for pool in &host.status.pools {
                let asked = match demand.pools {
                    [] => std::slice::from_ref(&pool.name),
                    named => named,
                };
                let here = asked
                    .iter()
                    .filter(|base| names::pool_of(base) == pool.name);
                candidates.extend(here.map(|base| Self::new((host, pool, base), claims, demand)));
            }
        }
        candidates
    }

    pub(super) fn node(&self) -> &'a str {
        &self.host.spec.node_name
    }

    pub(super) fn domain(&self) -> Option<&'a str> {
        self.host.status.network_domain.as_deref()
    }

    /// Whether the host has said that the base exists.
    pub(super) fn is_reported(&self) -> bool {
        self.base == self.pool.name || self.pool.dataset(self.base).is_some()
    }

    /// Whether the base is reported, or may have been left out of a full list.
    pub(super) fn may_exist(&self) -> bool {
        let datasets = self.pool.datasets.as_ref();
        self.is_reported() || datasets.is_some_and(|all| all.len() >= DATASETS_MAX)
    }

    /// Whether the host's agent can create volumes here. One that reports no datasets is too old to know of any base but the pool.
    pub(super) fn is_supported(&self) -> bool {
        self.base == self.pool.name || self.pool.datasets.is_some()
    }

    /// Size in bytes of the largest volume that the limit on overcommitment allows.
    pub(super) fn allowed(&self, demand: &Demand<'_>) -> u64 {
        let left = self.commitment.map(Commitment::left);
        left.map_or(u64::MAX, |left| left - left % demand.block.max(1))
    }

    pub(super) fn can_take(&self, demand: &Demand<'_>) -> bool {
        match demand.provisioning {
            Provisioning::Thick => self.free >= demand.bytes,
            Provisioning::Thin => self.free > 0,
        }
    }
}
