//! Namespace IDs: a pool gives each of them once in its whole life, also across crashes and when it moves to another
//! storage host.
//!
//! The kernel of a node may still hold writes for a namespace ID that it had, and sends them to whatever namespace has
//! that ID when it reaches the target again. So the pool itself keeps the counter, in a ZFS property. IDs are reserved
//! in blocks, so that an admission does not wait for a write to disk.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use zvolt_kernel::zfs::{Counter, Zfs};

use crate::agent::host::failure::Failure;
use crate::agent::host::properties::property_name;
use crate::agent::host::real::zfs_errors::zfs_failure;
use crate::model::volume::reason;
use crate::ops::Locked as _;

/// How many IDs are reserved at a time. That is enough for a million starts of an agent.
const BLOCK: u32 = 4096;
/// The next block is reserved in the background when so few IDs are left.
const LOW: usize = 1024;
/// The first ID. Those below it were given out before pools had a counter, so nodes may know any of them.
const FIRST: u32 = 1025;

/// Allocates namespace IDs of all pools.
#[derive(Debug)]
pub(crate) struct NamespaceIds {
    zfs: Arc<Zfs>,
    /// By the pool's GUID.
    pools: Mutex<HashMap<u64, Reserved>>,
}

/// The IDs that are reserved in a pool and not allocated yet.
#[derive(Debug, Default)]
struct Reserved {
    ids: Vec<Range<u32>>,
    /// Whether a thread is reserving the next block.
    is_reserving: bool,
}

impl Reserved {
    fn left(&self) -> usize {
        self.ids.iter().map(ExactSizeIterator::len).sum()
    }

    fn take(&mut self) -> Option<u32> {
        self.ids.retain(|range| !range.is_empty());
        self.ids.first_mut()?.next()
    }
}

impl NamespaceIds {
    pub(crate) fn new(zfs: Arc<Zfs>) -> Arc<Self> {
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
        let thread = std::thread::Builder::new().name("namespace-ids".into());
        if let Err(error) = thread.spawn(reserve) {
            tracing::warn!(%error, "no namespace IDs were reserved ahead");
            self.pools.locked().entry(guid).or_default().is_reserving = false;
        }
    }

    fn reserve_block(&self, name: &str, guid: u64) -> Result<Range<u32>, Failure> {
        let counter = Counter {
            dataset: format!("{name}/csi"),
            property: property_name("namespaces"),
            first: FIRST,
        };
        let block = self
            .zfs
            .reserve_numbers(&counter, BLOCK)
            .map_err(zfs_failure)?;
        // Another pool may have been imported under this name: its counter says nothing about this pool's IDs.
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
            is_reserving: false,
        };
        assert_eq!(reserved.left(), 3);
        let taken: Vec<u32> = std::iter::from_fn(|| reserved.take()).collect();
        assert_eq!(taken, [1025, 1026, 9000]);
        assert_eq!(reserved.left(), 0);
    }
}
