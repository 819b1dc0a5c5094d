//! A thread with a runtime of its own.

use std::sync::{Mutex, mpsc};
use std::time::{Duration, Instant};
use std::{io, thread};

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

use super::lock;

/// The thread and its tasks end when this is dropped.
#[derive(Debug)]
pub(super) struct Lane {
    pub(super) runtime: Handle,
    /// The earliest time for its next rest.
    next_rest: Mutex<Instant>,
    _stop: oneshot::Sender<()>,
}

impl Lane {
    /// `niceness` is added to the nice value of the thread. Its blocking threads inherit the result.
    pub(super) fn start(name: &'static str, niceness: i32) -> io::Result<Self> {
        let (stop, stopped) = oneshot::channel::<()>();
        let (started, handle) = mpsc::channel();
        thread::Builder::new().name(name.into()).spawn(move || {
            if let Err(errno) = rustix::process::nice(niceness) {
                tracing::warn!(%errno, "copies run at the same priority as publishes");
            }
            match Builder::new_current_thread()
                .enable_all()
                .thread_name(name)
                .build()
            {
                Ok(runtime) => {
                    drop(started.send(Ok(runtime.block_on(async { Handle::current() }))));
                    let _ = runtime.block_on(stopped);
                    runtime.shutdown_background();
                }
                Err(error) => drop(started.send(Err(error))),
            }
        })?;
        Ok(Self {
            runtime: handle.recv().map_err(io::Error::other)??,
            next_rest: Instant::now().into(),
            _stop: stop,
        })
    }

    /// Stops all its tasks for a while, unless they have run for less than that since their last rest. Does not block.
    #[expect(
        clippy::disallowed_methods,
        reason = "this thread is meant to stand still, and no publish waits for it"
    )]
    pub(super) fn rest(&self, time: Duration) {
        let (now, mut next) = (Instant::now(), lock(&self.next_rest));
        if now >= *next {
            *next = now + 2 * time;
            self.runtime.spawn(async move { thread::sleep(time) });
        }
    }
}
