//! Sends requests of our own to zvols, on a thread that a hung pool may block. Each pool has at most one such thread.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use zvolt_kernel::zfs::ZvolThreads;
use zvolt_kernel::{SysError, block};

use super::plan::ProbeKind;
use crate::ops::Locked as _;
use crate::ops::bounded::Background;

#[derive(Debug)]
pub(super) struct Probe {
    /// When it has turned to its present zvol.
    since: Arc<Mutex<Instant>>,
    work: Background<Vec<String>>,
}

impl Probe {
    /// Probes the zvols with these kernel names, one after the other.
    pub(super) fn start(
        kind: ProbeKind,
        mut names: Vec<String>,
        dev: PathBuf,
        threads: ZvolThreads,
    ) -> Result<Self, SysError> {
        let since = Arc::new(Mutex::new(Instant::now()));
        let turned = since.clone();
        let work = Background::start("zvol-probe", move || {
            names.retain(|name| {
                *turned.locked() = Instant::now();
                send(kind, &dev.join(name), threads)
                    .inspect_err(|error| tracing::warn!(%error, "a zvol cannot be probed: it is tried again"))
                    .is_ok()
            });
            names
        })?;
        Ok(Self { since, work })
    }

    pub(super) fn waiting_for(&self) -> Duration {
        self.since.locked().elapsed()
    }

    /// The zvols that it has reached; `None` while it runs.
    pub(super) fn outcome(&self) -> Option<Vec<String>> {
        self.work.wait(Instant::now()).unwrap_or(Some(Vec::new()))
    }
}

fn send(kind: ProbeKind, device: &Path, threads: ZvolThreads) -> Result<(), SysError> {
    static TURN: AtomicU64 = AtomicU64::new(0);
    let flush = || match block::flush_write_cache(device) {
        Err(error) if error.call == "open" => Err(error),
        // A flush that has failed has ended too.
        _ => Ok(()),
    };
    match kind {
        ProbeKind::Read => {
            ZvolThreads::pass_one_queue(device, TURN.fetch_add(1, Ordering::Relaxed))
        }
        ProbeKind::Flush => flush(),
        ProbeKind::Barrier => flush().and_then(|()| threads.pass_all_queues(device)),
    }
}
