//! Named locks with a deadline. There is one for each pool, held by a reconcile that moves snapshots or searches for them. The same type is
//! used to lock keys and the login to OpenBao.
//!
//! A promotion moves snapshots from one zvol to another. Without the pool's lock, two concurrent deletions could promote each other's zvol
//! forever, and a search through the pool could miss a snapshot that moves during the search.

use std::collections::HashSet;
use std::sync::{Arc, Condvar, Mutex};
use std::time::Instant;

use super::failure::Failure;
use crate::model::volume::reason;
use crate::ops::{Locked as _, threads};

/// The locks of all pools.
#[derive(Debug, Clone, Default)]
pub struct PoolLocks(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    held: Mutex<HashSet<String>>,
    unlocked: Condvar,
}

/// Keeps a pool locked until it is dropped.
#[derive(Debug)]
pub(crate) struct PoolLock {
    locks: PoolLocks,
    pool: String,
}

impl PoolLocks {
    /// Locks the pool, waiting for it until `deadline`.
    pub(crate) fn lock(&self, pool: &str, deadline: Instant) -> Result<PoolLock, Failure> {
        let Shared { held, unlocked } = &*self.0;
        let mut held = threads::wait_while(held, unlocked, deadline, |held| held.contains(pool));
        if !held.insert(pool.to_owned()) {
            return Err(Failure::transient(
                reason::BUSY,
                format!(
                    "other snapshots or clones of pool {pool} are still being worked on: it is tried again"
                ),
            ));
        }
        Ok(PoolLock {
            locks: self.clone(),
            pool: pool.to_owned(),
        })
    }
}

impl Drop for PoolLock {
    fn drop(&mut self) {
        let shared = &self.locks.0;
        shared.held.locked().remove(&self.pool);
        shared.unlocked.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn each_pool_has_its_own_lock_and_a_waiter_gets_it_after_the_unlock() {
        let locks = PoolLocks::default();
        let soon = || Instant::now() + Duration::from_secs(20);
        let lock = locks.lock("tank", soon()).unwrap();
        assert_eq!(
            locks.lock("tank", Instant::now()).unwrap_err().reason,
            reason::BUSY
        );
        drop(locks.lock("other", Instant::now()).unwrap());
        let waiting = std::thread::spawn({
            let locks = locks.clone();
            move || locks.lock("tank", soon()).map(drop)
        });
        drop(lock);
        waiting.join().unwrap().unwrap();
    }
}
