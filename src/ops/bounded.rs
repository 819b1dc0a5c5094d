//! Runs work that a dead device may block, and stops waiting for it at the deadline (rule 10).

use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use zvolt_kernel::SysError;
use zvolt_kernel::error::Errno;

use super::{clock, threads};

/// Runs `work` on a thread of its own. Returns `None` if the deadline passes first. The thread then continues in the
/// background, and keeps what it has captured until the kernel lets it finish.
pub fn bounded<T: Send + 'static>(
    name: &str,
    deadline: Instant,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<Option<T>, SysError> {
    Background::start(name, work)?.wait(deadline)
}

/// Work that runs on its own thread. If one call times out waiting for it, a later call can continue the wait.
#[derive(Debug)]
pub struct Background<T> {
    name: String,
    answered: Receiver<T>,
}

impl<T: Send + 'static> Background<T> {
    /// Starts the thread.
    pub fn start(name: &str, work: impl FnOnce() -> T + Send + 'static) -> Result<Self, SysError> {
        let (answer, answered) = channel();
        threads::spawn(name, move || {
            // This fails if nobody waits any more.
            let _ = answer.send(work());
        })
        .map_err(|e| SysError::io("clone3", Path::new(name), &e))?;
        let name = name.to_owned();
        Ok(Self { name, answered })
    }

    /// Waits for the result, however long that takes.
    pub fn join(self) -> Result<T, SysError> {
        loop {
            if let Some(done) = self.wait(clock::now() + Duration::from_secs(3600))? {
                return Ok(done);
            }
        }
    }

    /// Waits for the result. Returns `None` if the deadline passes first. The result is delivered only once, so do not
    /// wait again after that.
    pub fn wait(&self, deadline: Instant) -> Result<Option<T>, SysError> {
        match threads::receive(&self.answered, deadline) {
            Ok(done) => Ok(Some(done)),
            Err(RecvTimeoutError::Timeout) => Ok(None),
            Err(RecvTimeoutError::Disconnected) => {
                Err(SysError::new("thread", self.name.as_str(), Errno::EIO)
                    .with_detail("it ended without an answer; see the log"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::TryRecvError;
    use std::time::Duration;

    use super::*;

    #[test]
    fn rule_10_the_wait_ends_at_the_deadline_and_the_work_goes_on() {
        let soon = Instant::now() + Duration::from_secs(20);
        assert_eq!(bounded("test", soon, || 7).unwrap(), Some(7));
        let (free, stuck) = channel::<()>();
        let (held, is_held) = channel::<()>();
        let deadline = Instant::now() + Duration::from_millis(30);
        let outcome = bounded("test", deadline, move || {
            let _held = held;
            let _ = stuck.recv_timeout(Duration::from_secs(20));
        });
        assert_eq!(outcome.unwrap(), None);
        let late = Instant::now().checked_duration_since(deadline);
        assert!(late.expect("it waited until the deadline") < Duration::from_secs(2));
        // The thread keeps what it has captured until its work ends.
        assert_eq!(is_held.try_recv(), Err(TryRecvError::Empty));
        free.send(()).unwrap();
        let released = is_held.recv_timeout(Duration::from_secs(20));
        assert_eq!(released, Err(RecvTimeoutError::Disconnected));
    }
}
