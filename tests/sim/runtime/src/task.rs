//! Like tokio's.

use std::ops::{Deref, DerefMut};

use tokio::sync::oneshot;
pub use tokio::task::*;

use crate::sim::{self, Coroutine, Scheduled};

/// Starts a task, which belongs to the current process.
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    let (task, id) = Scheduled::new(Box::pin(future));
    let handle = tokio::spawn(task);
    sim::register(id, handle.abort_handle());
    handle
}

/// Starts blocking work, which belongs to the current process.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    let work: Work<T> = Box::new(work);
    match sim::is_running() {
        true => spawn(start(work)),
        false => tokio::task::spawn_blocking(work),
    }
}

type Work<T> = Box<dyn FnOnce() -> T + Send>;

/// The work has a task of its own, since it must go on if its caller is aborted.
fn start<T: Send + 'static>(work: Work<T>) -> impl Future<Output = T> {
    let (sender, result) = oneshot::channel();
    Coroutine::spawn(Box::new(move || drop(sender.send(work()))));
    async {
        match result.await {
            Ok(value) => value,
            // The process was killed, or a panic has ended the simulation.
            Err(_) => std::future::pending().await,
        }
    }
}

/// Like tokio's.
#[derive(Debug)]
pub struct JoinSet<T>(tokio::task::JoinSet<T>);

impl<T: Send + 'static> JoinSet<T> {
    /// An empty set.
    pub fn new() -> Self {
        Self::default()
    }

    /// See [`spawn`].
    pub fn spawn(&mut self, future: impl Future<Output = T> + Send + 'static) -> AbortHandle {
        let (task, id) = Scheduled::new(Box::pin(future));
        let handle = self.0.spawn(task);
        sim::register(id, handle.clone());
        handle
    }

    /// See [`spawn_blocking`].
    pub fn spawn_blocking(&mut self, work: impl FnOnce() -> T + Send + 'static) -> AbortHandle {
        let work: Work<T> = Box::new(work);
        match sim::is_running() {
            true => self.spawn(start(work)),
            false => self.0.spawn_blocking(work),
        }
    }

    /// Waits for all tasks.
    pub async fn join_all(self) -> Vec<T> {
        self.0.join_all().await
    }
}

impl<T> Default for JoinSet<T> {
    fn default() -> Self {
        Self(tokio::task::JoinSet::new())
    }
}

impl<T> Deref for JoinSet<T> {
    type Target = tokio::task::JoinSet<T>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<T> DerefMut for JoinSet<T> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

impl<T: Send + 'static, F: Future<Output = T> + Send + 'static> FromIterator<F> for JoinSet<T> {
    fn from_iter<I: IntoIterator<Item = F>>(futures: I) -> Self {
        let mut set = Self::new();
        for future in futures {
            set.spawn(future);
        }
        set
    }
}
