//! A group of tasks that can be killed together.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::task::JoinHandle;

use super::{block_on, can_block, current};

thread_local! {
    static CURRENT: RefCell<Process> = RefCell::new(Process::new("test", ""));
}

/// One run of a program on a machine. The test itself is a process on no machine.
#[derive(Debug, Clone)]
pub struct Process(Arc<State>);

#[derive(Debug)]
struct State {
    program: &'static str,
    machine: String,
    is_alive: AtomicBool,
}

/// Restores the current process, also during a panic.
struct Entered(Process);

impl Drop for Entered {
    fn drop(&mut self) {
        CURRENT.set(self.0.clone());
    }
}

impl Process {
    /// A process without tasks.
    pub fn new(program: &'static str, machine: &str) -> Self {
        Self(Arc::new(State {
            program,
            machine: machine.to_owned(),
            is_alive: true.into(),
        }))
    }

    /// The process that is running.
    pub fn current() -> Self {
        CURRENT.with_borrow(Clone::clone)
    }

    /// The name of its program.
    pub fn program(&self) -> &'static str {
        self.0.program
    }

    /// The name of its machine.
    pub fn machine(&self) -> &str {
        &self.0.machine
    }

    /// Whether it was not killed. The destructors of a killed process still run, and models must ignore what they do.
    pub fn is_alive(&self) -> bool {
        self.0.is_alive.load(Ordering::Relaxed)
    }

    /// Runs `work` as this process. It must not block.
    pub fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        let _entered = Entered(CURRENT.replace(self.clone()));
        work()
    }

    /// Starts a task in this process. Waiting for it fails if the process is killed.
    pub fn spawn<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.enter(|| crate::spawn(future))
    }

    /// Ends all its tasks and blocking work. If the caller is among them, it goes on until it waits or calls [`Self::halt_if_killed`].
    pub fn kill(&self) {
        self.0.is_alive.store(false, Ordering::Relaxed);
        current()
            .scheduler
            .abort_where(|process| !process.is_alive());
    }

    /// Does not return if the current process was killed.
    pub fn halt_if_killed() {
        if Self::current().is_alive() || std::thread::panicking() {
            return;
        }
        match can_block() {
            true => block_on(std::future::pending()),
            false => std::panic::resume_unwind(Box::new(())),
        }
    }
}
