//! Counts space. A block is charged once, to the dataset in whose history it was born.

use zvolt_kernel::zfs::Error;

use crate::errors::no_space;
use crate::{BLOCK, Data, Dataset, Moment, Pool, bytes_after, is_within};

/// The `refreservation` of a thick zvol of this size, in bytes. As in ZFS, it is somewhat more than the size.
pub fn full_reservation(volsize: u64) -> u64 {
    volsize + volsize / 64 + 2 * BLOCK
}

impl Dataset {
    pub(crate) fn on_disk(&self) -> &Data {
        self.synced.as_ref().unwrap_or(&self.data)
    }

    /// The snapshot before the one at this position, which may be the origin.
    pub(crate) fn before(&self, position: usize) -> Option<Moment> {
        self.snapshots[..position]
            .last()
            .map(|it| it.moment)
            .or(self.origin)
    }

    /// The blocks that were born up to this number are shared with a snapshot.
    pub(crate) fn shared_until(&self) -> u64 {
        self.before(self.snapshots.len()).map_or(0, |it| it.txg)
    }

    /// The bytes of this state of the dataset that no snapshot shares. Only those count towards the reservation.
    pub(crate) fn unique(&self, data: &Data) -> u64 {
        bytes_after(data, self.shared_until())
    }

    pub(crate) fn unused_reservation(&self, data: &Data) -> u64 {
        self.number("refreservation")
            .saturating_sub(self.unique(data))
    }

    /// The space that a new snapshot would take, because the reservation would then be unused again.
    pub(crate) fn cost_of_snapshot(&self) -> u64 {
        self.unique(&self.data).min(self.number("refreservation"))
    }

    fn charged(&self, data: &Data) -> u64 {
        let snapshots = self.snapshots.iter().enumerate();
        let of_snapshots: u64 = snapshots
            .map(|(at, it)| bytes_after(&it.data, self.before(at).map_or(0, |it| it.txg)))
            .sum();
        let received = self
            .partial
            .as_ref()
            .map_or(0, |it| bytes_after(&it.data, 0));
        of_snapshots + received + self.unique(data).max(self.number("refreservation"))
    }
}

impl Pool {
    /// The bytes that are neither used nor reserved.
    pub fn free(&self) -> u64 {
        let charged: u64 = self.datasets.values().map(|it| it.charged(&it.data)).sum();
        self.size.saturating_sub(charged + self.foreign_bytes)
    }

    /// Lets somebody else's data take all free space but these bytes. `None` removes that data.
    pub fn leave_free(&mut self, bytes: Option<u64>) {
        self.foreign_bytes = 0;
        self.foreign_bytes = bytes.map_or(0, |left| self.free().saturating_sub(left));
    }

    /// The property `used`, in bytes. It lacks the writes of the open transaction group.
    pub fn used(&self, name: &str) -> u64 {
        let within = self
            .datasets
            .iter()
            .filter(|(other, _)| is_within(other, name));
        within.map(|(_, it)| it.charged(it.on_disk())).sum()
    }

    pub(crate) fn available_to(&self, dataset: &Dataset) -> u64 {
        let in_pool = self.free() + dataset.unused_reservation(&dataset.data);
        match dataset.number("refquota") {
            0 => in_pool,
            quota => in_pool.min(quota.saturating_sub(bytes_after(&dataset.data, 0))),
        }
    }

    /// Fails unless these bytes are free. A pool without a free block is full, and also refuses what takes no space.
    pub(crate) fn check_room(&self, name: &str, bytes: u64) -> Result<(), Error> {
        match self.free() >= bytes.max(BLOCK) {
            true => Ok(()),
            false => Err(no_space(name, "ENOSPC")),
        }
    }
}
