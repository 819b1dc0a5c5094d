//! Completes the space in the report of a pool, and looks after its working reserves.

use std::time::Duration;

use crate::agent::host::failure::Failure;
use crate::agent::host::properties::NAMESPACES;
use crate::agent::host::{Host, reserve};
use crate::agent::reconcile::Reconciler;
use crate::model::names;
use crate::model::storage_node::PoolStatus;
use crate::ops::{Locked as _, clock};
use crate::store::Store;

/// Fewer free bytes count as none. A full pool often has a few, since its metadata comes and goes.
const LEAST_REPORTED: u64 = 1 << 20;

/// A base with so many free bytes is not about to need its reserve.
const AMPLE: u64 = 1 << 30;
/// For how long the limits and reserves of a pool with ample room are not read again.
const REST: Duration = Duration::from_secs(300);

/// The free bytes of the pool, and of each base that has volumes.
fn room_of(pool: &PoolStatus) -> Vec<u64> {
    let in_use = pool
        .datasets
        .iter()
        .flatten()
        .filter(|dataset| dataset.used > 0);
    in_use
        .map(|dataset| dataset.available)
        .chain([pool.available])
        .collect()
}

/// Whether each base still has ample room, and about as much as before.
fn is_steady(before: &[u64], now: &[u64]) -> bool {
    let is_near = |(before, now): (&u64, &u64)| *now >= AMPLE && before.abs_diff(*now) <= now / 50;
    before.len() == now.len() && before.iter().zip(now).all(is_near)
}

impl<S: Store, H: Host> Reconciler<S, H> {
    /// This reads some twenty datasets, and each new or deleted volume causes a report. So it is left out while little changes.
    pub(super) fn complete_space(&self, pool: &mut PoolStatus) {
        let room = room_of(pool);
        if let Some((before, at)) = self.measured_pools.locked().get(&pool.name)
            && before.guid == pool.guid
            && clock::since(*at) < REST
            && is_steady(&room_of(before), &room)
        {
            pool.size = before.size;
            pool.commit_limit = before.commit_limit;
            return;
        }
        self.add_limits(pool);
        self.keep_reserves(pool);
        let has_no_loan = room_of(pool) == room;
        let mut measured = self.measured_pools.locked();
        match has_no_loan && pool.size > 0 {
            true => measured.insert(pool.name.clone(), (pool.clone(), clock::now())),
            false => measured.remove(&pool.name),
        };
    }

    fn add_limits(&self, pool: &mut PoolStatus) {
        pool.size = reserve::limit_of(&self.host, &names::block_parent(&pool.name)).unwrap_or(0);
        pool.commit_limit = self.commit_limit(&pool.name).unwrap_or(None);
    }

    /// Deducts what is lent from the free space, so that it neither attracts new volumes nor lets healing restart the pods that have filled
    /// the pool. Then takes back and raises the reserves.
    fn keep_reserves(&self, pool: &mut PoolStatus) {
        let Some(_entered) = self.pool_gates.enter(&pool.name) else {
            return;
        };
        let mut bases = vec![(&pool.name, &mut pool.available)];
        let datasets = pool.datasets.iter_mut().flatten();
        let in_use = datasets.filter(|dataset| dataset.used > 0);
        bases.extend(in_use.map(|dataset| (&dataset.name, &mut dataset.available)));
        for (base, available) in &mut bases {
            let lent = reserve::lent_bytes(&self.host, base).unwrap_or(0);
            **available = available.saturating_sub(lent);
            if **available < LEAST_REPORTED {
                **available = 0;
            }
        }
        for (base, _) in bases {
            let prepare = || self.prepare_if_served(base);
            if let Err(error) = self.reserve.take_back(&self.host, base, prepare) {
                tracing::debug!(%error, base, "the working reserve is looked at again later");
            }
        }
    }

    /// A pool without a counter of its own may be the target of a `zfs receive`, which a new dataset would break.
    fn prepare_if_served(&self, base: &str) -> Result<(), Failure> {
        match self.host.dataset(&names::container(names::pool_of(base)))? {
            Some(found) if found.property(NAMESPACES).is_some() => {
                reserve::prepare(&self.host, base)
            }
            _ => Ok(()),
        }
    }
}
