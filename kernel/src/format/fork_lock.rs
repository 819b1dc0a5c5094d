//! A lock that delays forks while this process has a device open with `O_EXCL`.
//!
//! Between fork and exec, a child has a copy of every descriptor. So a device that this process has
//! closed would still look busy for a moment.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The longest time that an exclusive open delays forks. A hung device may stay open forever, and must not block the formatting of other
/// devices.
const MAX_DELAY: Duration = Duration::from_secs(10);

pub(crate) static FORK_LOCK: ForkLock = ForkLock::new(MAX_DELAY);

#[derive(Debug)]
pub(crate) struct ForkLock {
    max_delay: Duration,
    state: Mutex<ForkState>,
    /// Signals that an exclusive open has ended, or that a fork no longer waits.
    changed: Condvar,
}

#[derive(Debug)]
pub(crate) struct ForkState {
    /// When each of the current exclusive opens began.
    exclusive_opens: Vec<Instant>,
    waiting_forks: usize,
}

impl ForkLock {
    const fn new(max_delay: Duration) -> Self {
        Self {
            max_delay,
            state: Mutex::new(ForkState {
                exclusive_opens: Vec::new(),
                waiting_forks: 0,
            }),
            changed: Condvar::new(),
        }
    }

    /// Delays forks until the result is dropped. Call this before opening a device with `O_EXCL`,
    /// and drop the result after closing it.
    pub(crate) fn delay_forks(&self) -> ExclusiveOpen<'_> {
        // Let waiting forks go first. Otherwise a steady stream of opens would starve them.
        let mut state = self
            .changed
            .wait_while(self.lock(), |state| state.waiting_forks > 0)
            .unwrap_or_else(PoisonError::into_inner);
        let begin = Instant::now();
        state.exclusive_opens.push(begin);
        ExclusiveOpen { lock: self, begin }
    }

    /// Waits until each current exclusive open has ended or is older than the maximum delay. No new exclusive open begins until the result
    /// is dropped.
    pub(crate) fn wait_to_fork(&self) -> MutexGuard<'_, ForkState> {
        let mut state = self.lock();
        state.waiting_forks += 1;
        while let Some(left) = self.delay_left(&state) {
            (state, _) = self
                .changed
                .wait_timeout(state, left)
                .unwrap_or_else(PoisonError::into_inner);
        }
        state.waiting_forks -= 1;
        self.changed.notify_all();
        state
    }

    /// How much longer the exclusive opens may delay a fork; `None` when they no longer do.
    fn delay_left(&self, state: &ForkState) -> Option<Duration> {
        let opens = state.exclusive_opens.iter();
        opens
            .map(|begin| self.max_delay.saturating_sub(begin.elapsed()))
            .max()
            .filter(|left| !left.is_zero())
    }

    fn lock(&self) -> MutexGuard<'_, ForkState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// An exclusive open, which delays forks.
#[derive(Debug)]
#[must_use]
pub(crate) struct ExclusiveOpen<'a> {
    lock: &'a ForkLock,
    begin: Instant,
}

impl Drop for ExclusiveOpen<'_> {
    fn drop(&mut self) {
        let mut state = self.lock.lock();
        let mut opens = state.exclusive_opens.iter();
        if let Some(own) = opens.position(|begin| *begin == self.begin) {
            state.exclusive_opens.swap_remove(own);
        }
        self.lock.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_10_a_device_that_hangs_does_not_stop_the_formatting_of_others() {
        const DELAY: Duration = Duration::from_millis(20);
        static LOCK: ForkLock = ForkLock::new(DELAY);
        let hung_open = LOCK.delay_forks();
        let (forked, forks) = std::sync::mpsc::channel();
        // The thread is not joined, so that a fork that waits forever fails the test instead of hanging it.
        std::thread::spawn(move || {
            for _ in 0..2 {
                drop(LOCK.wait_to_fork());
                let moment = Instant::now();
                drop(LOCK.delay_forks());
                forked.send(moment).unwrap();
            }
        });
        for _ in 0..2 {
            let moment = forks.recv_timeout(Duration::from_secs(5)).expect("a fork");
            assert!(
                moment >= hung_open.begin + DELAY,
                "the open delays it at first"
            );
        }
    }

    #[test]
    fn a_fork_waits_for_the_end_of_an_exclusive_open() {
        let lock = ForkLock::new(Duration::from_secs(600));
        let open = lock.delay_forks();
        std::thread::scope(|scope| {
            let fork = scope.spawn(|| drop(lock.wait_to_fork()));
            while lock.lock().waiting_forks == 0 {
                std::thread::yield_now();
            }
            assert!(!fork.is_finished());
            drop(open);
        });
        assert_eq!(lock.lock().waiting_forks, 0);
    }
}
