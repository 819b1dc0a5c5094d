//! Allocates namespace IDs. A pool never reuses an ID, even after a crash or a move to another storage host.
//!
//! A node's kernel may still hold writes for one of its old namespace IDs. When it reconnects, it sends them to whatever namespace has that
//! ID. So the counter is stored in the pool itself, in a ZFS property. IDs are reserved in blocks, so that an admission does not wait for a
//! write to disk.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use zvolt_kernel::zfs::{Counter, Error, PoolState, Zfs};

use crate::agent::host::failure::Failure;
use crate::agent::host::properties::{NAMESPACES, property_name};
use crate::agent::host::real::zfs_errors::zfs_failure;
use crate::model::volume::reason;
use crate::ops::{Locked as _, threads};

/// How many IDs are reserved at a time. Each start of the agent uses up a block, so the IDs last for a million starts.
const BLOCK: u32 = 4096;
/// The next block is reserved in the background when only this many IDs are left.
const LOW: usize = 1024;
/// The first ID. Lower IDs were assigned before pools had a counter, so nodes may still remember any of them.
const FIRST: u32 = 1025;

/// The storage of the counters: ZFS, whose methods these are, or a model in tests.
pub(crate) trait Counters: std::fmt::Debug + Send + Sync {
    fn reserve_numbers(&self, counter: &Counter, count: u32) -> Result<Range<u32>, Error>;
    fn pool_state(&self, name: &str) -> Result<Option<PoolState>, Error>;
}

impl Counters for Zfs {
    fn reserve_numbers(&self, counter: &Counter, count: u32) -> Result<Range<u32>, Error> {
        Self::reserve_numbers(self, counter, count)
    }

    fn pool_state(&self, name: &str) -> Result<Option<PoolState>, Error> {
        Self::pool_state(self, name)
    }
}

/// Allocates namespace IDs of all pools.
#[derive(Debug)]
pub(crate) struct NamespaceIds {
    zfs: Arc<dyn Counters>,
    /// By the pool's GUID.
    pools: Mutex<HashMap<u64, Reserved>>,
}

/// The IDs that are reserved in a pool and not allocated yet.
#[derive(Debug, Default)]
struct Reserved {
    ids: Vec<Range<u32>>,
    /// Whether a thread is reserving the next block.
    is_reserving: bool,
    /// Blocks below this ID are not used, because the pool may have given them before it went back to an older state.
    lowest: u32,
}

impl Reserved {
    fn left(&self) -> usize {
        self.ids.iter().map(ExactSizeIterator::len).sum()
    }

    fn take(&mut self) -> Option<u32> {
        self.ids
            .retain(|range| !range.is_empty() && range.start >= self.lowest);
        self.ids.first_mut()?.next()
    }
}

impl NamespaceIds {
    pub(crate) fn new(zfs: Arc<dyn Counters>) -> Arc<Self> {
        Arc::new(Self {
            zfs,
            pools: Mutex::default(),
        })
    }

    /// Allocates an ID of the pool that has this name and GUID.
    pub(crate) fn allocate(self: &Arc<Self>, pool: &str, guid: u64) -> Result<u32, Failure> {
        self.reserve_ahead(pool, guid);
        if let Some(id) = self.pools.locked().entry(guid).or_default().take() {
            return Ok(id);
        }
        let mut block = self.reserve_block(pool, guid)?;
        let id = block.next();
        self.pools.locked().entry(guid).or_default().ids.push(block);
        id.ok_or_else(|| Failure::kernel(format!("pool {pool} has given no namespace ID")))
    }

    /// Reserves a block in the background when few IDs are left, so that [`Self::allocate`] need not wait.
    pub(crate) fn reserve_ahead(self: &Arc<Self>, pool: &str, guid: u64) {
        {
            let mut pools = self.pools.locked();
            let reserved = pools.entry(guid).or_default();
            if reserved.is_reserving || reserved.left() > LOW {
                return;
            }
            reserved.is_reserving = true;
        }
        let (this, pool) = (self.clone(), pool.to_owned());
        let reserve = move || {
            let block = this.reserve_block(&pool, guid);
            let mut pools = this.pools.locked();
            let reserved = pools.entry(guid).or_default();
            reserved.is_reserving = false;
            match block {
                Ok(block) => reserved.ids.push(block),
                // An allocation that needs a block tries again, and returns the error.
                Err(error) => tracing::debug!(%error, "no namespace IDs were reserved ahead"),
            }
        };
        if let Err(error) = threads::spawn("namespace-ids", reserve) {
            tracing::warn!(%error, "no namespace IDs were reserved ahead");
            self.pools.locked().entry(guid).or_default().is_reserving = false;
        }
    }

    /// Raises the counter of a pool that has gone back to an older state above `used`, and returns the next ID. One more block is left
    /// out for the admissions that have ended.
    pub(crate) fn skip_past(&self, pool: &str, guid: u64, used: u32) -> Result<u32, Failure> {
        let mut block = self.reserve_block(pool, guid)?;
        let ends = |reserved: &Reserved| reserved.ids.iter().map(|range| range.end).max();
        let own = self.pools.locked().get(&guid).and_then(ends);
        let past = used.max(own.unwrap_or_default()).saturating_add(BLOCK);
        while block.start < past {
            block = self.reserve_block(pool, guid)?;
        }
        let mut pools = self.pools.locked();
        let reserved = pools.entry(guid).or_default();
        reserved.lowest = block.start;
        reserved.ids = vec![block];
        Ok(reserved.lowest)
    }

    fn reserve_block(&self, name: &str, guid: u64) -> Result<Range<u32>, Failure> {
        let counter = Counter {
            dataset: format!("{name}/csi"),
            property: property_name(NAMESPACES),
            first: FIRST,
        };
        let block = self
            .zfs
            .reserve_numbers(&counter, BLOCK)
            .map_err(zfs_failure)?;
        // Check the GUID: another pool may have been imported under this name, and its counter is not valid for our pool.
        let pool = self.zfs.pool_state(name).map_err(zfs_failure)?;
        match pool.is_some_and(|pool| pool.guid == guid) {
            true => Ok(block),
            false => Err(Failure::transient(
                reason::POOL_REPLACED,
                format!("pool {name} is not the one with GUID {guid} any more"),
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reserved_id_is_given_once() {
        let mut reserved = Reserved {
            ids: vec![1025..1027, 9000..9001],
            ..Reserved::default()
        };
        assert_eq!(reserved.left(), 3);
        let taken: Vec<u32> = std::iter::from_fn(|| reserved.take()).collect();
        assert_eq!(taken, [1025, 1026, 9000]);
        assert_eq!(reserved.left(), 0);
    }
}
