//! Waits for a cluster, and tells the user what for.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

const PAUSE: Duration = Duration::from_secs(2);

/// The time that is left to a command.
pub(super) struct Patience {
    deadline: Instant,
    last_reason: String,
}

impl Patience {
    pub(super) fn new(limit: Duration) -> Self {
        Self {
            deadline: Instant::now() + limit,
            last_reason: String::new(),
        }
    }

    /// Pauses before the next look at the cluster. Fails with the reason if the time is up.
    pub(super) fn wait(&mut self, reason: &str) -> Result<()> {
        ensure!(
            Instant::now() < self.deadline,
            "the time is up. {reason} Run this command again to go on."
        );
        if reason != self.last_reason {
            eprintln!("Waiting. {reason}");
            reason.clone_into(&mut self.last_reason);
        }
        #[expect(
            clippy::disallowed_methods,
            reason = "each look is a run of kubectl or Helm"
        )]
        thread::sleep(PAUSE);
        Ok(())
    }
}
