//! The limit on overcommitment: how far the sizes of a pool's volumes may add up.

use std::fmt;

use super::{Claim, PlacementError};
use crate::model::names;
use crate::model::volume::Volume;

/// The sum of the sizes of a pool's volumes, and its limit, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct Commitment {
    committed: u64,
    limit: u64,
}

impl Commitment {
    pub(super) fn of(node: &str, pool: &str, limit: u64, claims: &[Claim]) -> Self {
        let is_here = |claim: &&Claim| claim.node == node && names::pool_of(&claim.base) == pool;
        let sizes = claims.iter().filter(is_here).map(|claim| claim.bytes);
        Self {
            committed: sizes.fold(0, u64::saturating_add),
            limit,
        }
    }

    pub(super) fn left(self) -> u64 {
        self.limit.saturating_sub(self.committed)
    }

    /// Checks that `volume` may have `bytes` beside the other claims, in its pool with this limit.
    pub fn check(
        volume: &Volume,
        bytes: u64,
        limit: u64,
        mut claims: Vec<Claim>,
    ) -> Result<(), PlacementError> {
        let spec = &volume.spec;
        claims.retain(|claim| claim.volume != volume.metadata.name);
        let others = Self::of(&spec.owner_node, &spec.pool, limit, &claims);
        match bytes <= others.left() {
            true => Ok(()),
            false => Err(PlacementError::Overcommitted {
                bytes,
                pools: format!("{} on {} {others}", spec.pool, spec.owner_node),
            }),
        }
    }
}

impl fmt::Display for Commitment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { committed, limit } = self;
        write!(
            f,
            "allows {limit} bytes, of which other volumes have {committed}"
        )
    }
}
