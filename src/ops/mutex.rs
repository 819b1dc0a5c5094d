//! Locks mutexes regardless of poisoning, so that one call that panics does not make all later calls fail.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks a mutex even if a thread panicked while holding it.
pub(crate) trait Locked<T> {
    fn locked(&self) -> MutexGuard<'_, T>;
}

impl<T> Locked<T> for Mutex<T> {
    fn locked(&self) -> MutexGuard<'_, T> {
        // The holder may be a coroutine on this very thread.
        #[cfg(test)]
        if tokio::sim::can_block() {
            let is_held = || matches!(self.try_lock(), Err(std::sync::TryLockError::WouldBlock));
            tokio::sim::block_until(None, || (!is_held()).then_some(()));
        }
        self.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
