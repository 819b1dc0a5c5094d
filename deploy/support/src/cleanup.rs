//! Actions that clean up when the program ends, also when a signal ends it.

use std::process;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use anyhow::{Context, Result};
use nix::sys::signal::{SigSet, Signal};
use signal_hook::iterator::Signals;

use crate::threads::lock;

type Action = Box<dyn FnOnce() + Send>;

const SIGNALS: [Signal; 3] = [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP];

static ACTIONS: Mutex<Vec<(u64, Action)>> = Mutex::new(Vec::new());
/// Locked while an action runs, so that a signal does not end the program in the middle of it.
static RUNNING: Mutex<()> = Mutex::new(());
static NEXT_ID: AtomicU64 = AtomicU64::new(0);
static INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Runs its action when it is dropped, or when a signal ends the program.
#[derive(Debug)]
#[must_use]
pub struct Guard(u64);

/// Registers an action. After a signal the newest runs first.
pub fn at_end(action: impl FnOnce() + Send + 'static) -> Guard {
    let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
    lock(&ACTIONS).push((id, Box::new(action)));
    Guard(id)
}

impl Guard {
    /// Drops the action without running it.
    pub fn disarm(self) {
        lock(&ACTIONS).retain(|(id, _)| *id != self.0);
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        let _running = lock(&RUNNING);
        let mut actions = lock(&ACTIONS);
        let Some(index) = actions.iter().position(|(id, _)| *id == self.0) else {
            return;
        };
        let (_, action) = actions.remove(index);
        drop(actions);
        action();
    }
}

/// From now on SIGINT, SIGTERM and SIGHUP run all registered actions, and then end the program with status 128 plus the
/// signal's number.
pub fn watch_signals() -> Result<()> {
    // Programs that this one starts would inherit blocked signals, and could not be stopped. They do not inherit handlers.
    let mut handlers =
        Signals::new(SIGNALS.map(|signal| signal as i32)).context("install a signal handler")?;
    thread::spawn(move || {
        let Some(Ok(received)) = handlers.forever().next().map(Signal::try_from) else {
            return;
        };
        INTERRUPTED.store(true, Ordering::SeqCst);
        eprintln!("\n{received}: cleaning up");
        // A second Ctrl-C must not stop the programs that clean up.
        let _ = SigSet::from_iter(SIGNALS).thread_block();
        let _running = lock(&RUNNING);
        loop {
            let newest = lock(&ACTIONS).pop();
            let Some((_, action)) = newest else { break };
            action();
        }
        process::exit(128 + received as i32);
    });
    Ok(())
}

/// Blocks for ever after a signal: the clean-up is running, and ends the program.
pub fn wait_if_interrupted() {
    while INTERRUPTED.load(Ordering::SeqCst) {
        thread::park();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    #[test]
    fn a_signal_ends_a_program_that_was_started() {
        watch_signals().unwrap();
        let status = Command::new("sh").args(["-c", "kill -TERM $$"]).status();
        assert_eq!(status.unwrap().signal(), Some(Signal::SIGTERM as i32));
    }
}
