//! A thread with a runtime of its own.

use std::sync::mpsc;
use std::{io, thread};

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// The thread and its tasks end when this is dropped.
#[derive(Debug)]
pub(super) struct Lane {
    pub(super) runtime: Handle,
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
                    drop(started.send(Ok(runtime.handle().clone())));
                    let _ = runtime.block_on(stopped);
                    runtime.shutdown_background();
                }
                Err(error) => drop(started.send(Err(error))),
            }
        })?;
        Ok(Self {
            runtime: handle.recv().map_err(io::Error::other)??,
            _stop: stop,
        })
    }
}
