//! Mutexes that stay usable after a panic. One call that fails must not take all later ones with it.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks a mutex also after a thread has panicked with it.
pub(crate) trait Locked<T> {
    fn locked(&self) -> MutexGuard<'_, T>;
}

impl<T> Locked<T> for Mutex<T> {
    fn locked(&self) -> MutexGuard<'_, T> {
        self.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
