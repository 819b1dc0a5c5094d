//! Makes the requests for a hung or slow pool wait on the nodes, and not in the target (rule 17).
//!
//! A node whose request has no answer in time reconnects and sends it again, while the target keeps the old one. Each copy takes memory
//! and a thread that all pools share, and an old copy can overwrite newer data. So we hold back the namespaces of a zvol before that
//! happens, and let them serve again when all its requests have ended.
//!
//! This runs on a thread of its own, which needs neither the store nor a call to ZFS. Its only lasting state is the ANA group of each
//! namespace, from which the next agent continues. The plans of volumes do not see it.

mod plan;
mod probe;
#[cfg(test)]
mod tests;
mod watcher;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::{self, Thread};
use std::time::Instant;

use tokio::sync::mpsc::UnboundedSender;
use zvolt_kernel::SysError;
use zvolt_kernel::zfs::ZvolThreads;

pub use self::probe::{FLUSH_HELPER, run_flush_helper};
use self::watcher::Watcher;
use crate::agent::host::config::Roots;
use crate::agent::host::machine::HostEvent;
use crate::ops::Locked as _;

/// A change of the target's namespaces.
#[derive(Debug)]
pub(super) enum Change {
    Exported {
        nqn: String,
        nsid: u32,
        device: PathBuf,
        dataset: String,
        is_held_back: bool,
    },
    /// The namespace has closed its zvol.
    Closed { nqn: String, nsid: u32 },
}

/// What the rest of the agent shares with the thread.
#[derive(Debug)]
pub(crate) struct Backlogs {
    roots: Roots,
    pub(crate) threads: ZvolThreads,
    changes: Mutex<Vec<Change>>,
    /// The devices of the zvols that are held back, by pool.
    held_back: Mutex<BTreeMap<String, Vec<PathBuf>>>,
    thread: OnceLock<Thread>,
}

impl Backlogs {
    pub(super) fn new(roots: &Roots) -> Arc<Self> {
        Arc::new(Self {
            roots: roots.clone(),
            threads: ZvolThreads::find(&roots.sys),
            changes: Mutex::default(),
            held_back: Mutex::default(),
            thread: OnceLock::new(),
        })
    }

    /// Starts the thread, which runs until the process ends.
    pub(crate) fn watch(
        self: &Arc<Self>,
        events: UnboundedSender<HostEvent>,
    ) -> Result<(), SysError> {
        let watcher = Watcher::new(self.clone(), events)?;
        let started = thread::Builder::new()
            .name("backlogs".into())
            .spawn(move || watcher.run())
            .map_err(|e| SysError::io("clone3", "backlogs".as_ref(), &e))?;
        self.thread.get_or_init(|| started.thread().clone());
        Ok(())
    }

    /// Gives the zvols that are held back some time to catch up, because they stay so while no agent runs. Blocks.
    pub(crate) fn finish(&self) {
        let end = Instant::now() + plan::OVERDUE;
        while self.counts().iter().any(|(_, count)| *count > 0) {
            if Instant::now() >= end {
                tracing::warn!(
                    "volumes of a slow pool stay held back until the next agent runs; before a downgrade, see \"A pool hangs\" in the manual"
                );
                return;
            }
            thread::park_timeout(watcher::BUSY_PERIOD);
        }
    }

    pub(super) fn note(&self, change: Change) {
        self.changes.locked().push(change);
        if let Some(thread) = self.thread.get() {
            thread.unpark();
        }
    }

    pub(super) fn is_held_back(&self, device: &Path) -> bool {
        let held_back = self.held_back.locked();
        held_back.values().flatten().any(|held| held == device)
    }

    /// How many zvols are held back, for each pool with an exported zvol.
    pub(crate) fn counts(&self) -> Vec<(String, usize)> {
        let held_back = self.held_back.locked();
        held_back
            .iter()
            .map(|(pool, all)| (pool.clone(), all.len()))
            .collect()
    }
}
