//! The quotas, reservations and used space of a dataset, and whether the datasets above it leave it room to grow. Pure.

use super::failure::Failure;
use crate::model::volume::reason;

/// What ZFS reports about the space of a dataset, in bytes. Local and received values count alike.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Space {
    /// `refquota`, which limits `referenced`.
    pub refquota: Option<u64>,
    /// `quota`, which limits `used`.
    pub quota: Option<u64>,
    /// `refreservation`.
    pub refreservation: u64,
    /// `reservation`.
    pub reservation: u64,
    /// `referenced`: the dataset's own data. ZFS lets the last writes take it beyond the `refquota`.
    pub referenced: u64,
    /// `logicalreferenced`: the same before compression and padding, which differ between pools.
    pub logical: u64,
    /// `used`, which includes snapshots, the datasets below this one, and the unused part of the `refreservation`.
    pub used: u64,
    /// `usedbyrefreservation`: the unused part of the `refreservation`.
    pub unused_refreservation: u64,
    /// `available`.
    pub available: u64,
    /// The user property [`SIZE`](super::properties::SIZE).
    pub recorded_size: Option<u64>,
}

impl Space {
    /// The bytes that are available besides the dataset's own reservation. A burst of writes fails without any, even on a thick volume.
    pub fn unreserved(&self) -> u64 {
        self.available.saturating_sub(self.unused_refreservation)
    }
}

/// What a filesystem needs from the datasets above it in order to grow, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Room {
    /// Its new size. No quota above it may be smaller.
    pub size: u64,
    /// The space that must be free within each of these quotas.
    pub within_quotas: u64,
    /// The space that its reservations are going to take in addition.
    pub to_reserve: u64,
}

impl Room {
    /// Fails unless `dataset` has this room. `ancestors` are the datasets above it, beginning with its parent.
    pub fn check(&self, dataset: &str, ancestors: &[(String, Space)]) -> Result<(), Failure> {
        for (name, space) in ancestors {
            let Some(quota) = space.quota else { continue };
            let free = quota.saturating_sub(space.used);
            if quota < self.size || free < self.within_quotas.max(self.to_reserve) {
                return Err(quota_too_small(dataset, self.size, name, space));
            }
        }
        // A `refquota` lowers the `available` of its own dataset, but does not limit the datasets below it.
        let nearest = ancestors.iter().find(|(_, space)| space.refquota.is_none());
        match nearest {
            Some((name, space)) if space.available < self.to_reserve => Err(Failure::permanent(
                reason::NO_SPACE,
                format!(
                    "{dataset} has to reserve {} more bytes to grow to {}, and {name} has only {} left: free some space, or ask for less",
                    self.to_reserve, self.size, space.available
                ),
            )),
            _ => Ok(()),
        }
    }
}

/// The failure for a dataset that cannot grow to `size` because of the `quota` of `holder`, which has this space.
pub fn quota_too_small(dataset: &str, size: u64, holder: &str, space: &Space) -> Failure {
    let (quota, used) = (space.quota.unwrap_or_default(), space.used);
    Failure::permanent(
        reason::NO_SPACE,
        format!(
            "{dataset} cannot grow to {size} bytes, because {holder} has a quota of {quota} bytes, of which {used} are used: raise \
             that (zfs set quota=SIZE {holder}), or ask for less"
        ),
    )
}
