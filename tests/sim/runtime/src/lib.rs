//! Runs many processes on one thread, in simulated time.
//!
//! The driver's unit tests use this crate under the name `tokio`. It is tokio, except for the items that it defines itself. Those differ
//! only inside `sim::run`:
//!
//! - A task belongs to a `sim::Process`, and ends when that is killed.
//! - A seed decides in which order the ready tasks run, and `select!` tries its branches in order.
//! - Blocking work runs as a coroutine, which gives way whenever it waits. So the clock can jump as soon as everything waits.

#![cfg(feature = "paused-clock")]
#![forbid(unsafe_code)]

pub mod sim;
pub mod task;

pub use tokio::*;

pub use self::task::spawn;

#[doc(hidden)]
pub use tokio::select as select_of_tokio;

/// Like tokio's, whose random choice cannot be seeded.
#[macro_export]
macro_rules! select {
    (biased; $($branches:tt)*) => { $crate::select_of_tokio! { biased; $($branches)* } };
    ($($branches:tt)*) => {
        if $crate::sim::is_running() {
            $crate::select_of_tokio! { biased; $($branches)* }
        } else {
            $crate::select_of_tokio! { $($branches)* }
        }
    };
}

/// Like tokio's.
pub mod runtime {
    pub use tokio::runtime::*;

    use crate::sim;

    /// Like tokio's.
    #[derive(Debug, Clone)]
    pub struct Handle(tokio::runtime::Handle);

    impl Handle {
        /// The handle of the runtime that this thread is in.
        pub fn current() -> Self {
            Self(tokio::runtime::Handle::current())
        }

        /// Waits for a future in blocking work.
        pub fn block_on<F: Future>(&self, future: F) -> F::Output {
            match sim::is_running() {
                true => sim::block_on(future),
                false => self.0.block_on(future),
            }
        }

        /// Starts a task.
        pub fn spawn<T: Send + 'static>(
            &self,
            future: impl Future<Output = T> + Send + 'static,
        ) -> crate::task::JoinHandle<T> {
            let _entered = self.enter();
            crate::spawn(future)
        }

        /// Makes this runtime the current one.
        pub fn enter(&self) -> EnterGuard<'_> {
            self.0.enter()
        }
    }
}

/// Like tokio's.
pub mod fs {
    pub use tokio::fs::*;

    /// In a simulation, this reads what [`crate::sim::write_file`] has written.
    pub async fn read_to_string(path: impl AsRef<std::path::Path>) -> std::io::Result<String> {
        match crate::sim::is_running() {
            true => crate::sim::read_file(path.as_ref()),
            false => tokio::fs::read_to_string(path).await,
        }
    }
}
