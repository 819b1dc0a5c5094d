//! Starts threads and lets them wait. Code that runs in the simulation does both here, because its threads are coroutines there.

use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{io, thread};

use super::{Locked as _, clock};

/// Starts a thread that nobody joins.
pub fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    #[cfg(test)]
    if tokio::sim::is_running() {
        tokio::task::spawn_blocking(work);
        return Ok(());
    }
    thread::Builder::new()
        .name(name.into())
        .spawn(work)
        .map(drop)
}

/// Sleeps. Clippy asks each caller for its reason.
#[expect(clippy::disallowed_methods, reason = "the callers give theirs")]
pub fn sleep(time: Duration) {
    #[cfg(test)]
    if tokio::sim::is_running() {
        return tokio::sim::pause(time);
    }
    thread::sleep(time);
}

/// Waits for a message until `deadline`.
pub fn receive<T>(receiver: &Receiver<T>, deadline: Instant) -> Result<T, RecvTimeoutError> {
    #[cfg(test)]
    if tokio::sim::is_running() {
        let look = || match receiver.try_recv() {
            Err(std::sync::mpsc::TryRecvError::Empty) => None,
            ended => Some(ended.map_err(|_| RecvTimeoutError::Disconnected)),
        };
        return tokio::sim::block_until(Some(deadline), look)
            .unwrap_or(Err(RecvTimeoutError::Timeout));
    }
    receiver.recv_timeout(clock::until(deadline))
}

/// Locks `mutex` once `must_wait` is false, or at `deadline`. Whoever changes the value notifies `changed`.
pub fn wait_while<'a, T>(
    mutex: &'a Mutex<T>,
    changed: &Condvar,
    deadline: Instant,
    must_wait: impl Fn(&T) -> bool,
) -> MutexGuard<'a, T> {
    #[cfg(test)]
    if tokio::sim::is_running() {
        tokio::sim::block_until(Some(deadline), || {
            (!must_wait(&mutex.locked())).then_some(())
        });
        return mutex.locked();
    }
    let waited = changed.wait_timeout_while(mutex.locked(), clock::until(deadline), |value| {
        must_wait(value)
    });
    waited.unwrap_or_else(PoisonError::into_inner).0
}
