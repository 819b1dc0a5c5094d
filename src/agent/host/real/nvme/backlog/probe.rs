//! Sends requests of our own to zvols, on a thread that a hung pool may block. Each pool has at most one such thread.

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use zvolt_kernel::zfs::ZvolThreads;
use zvolt_kernel::{SysError, block, helper};

use super::plan::ProbeKind;
use crate::ops::Locked as _;
use crate::ops::bounded::Background;

/// The argument with which this program flushes the zvol that its standard input names.
pub const FLUSH_HELPER: &str = "flush-helper";
/// A flush waits for as long as its pool hangs.
const FLUSH_LIMIT: Duration = Duration::from_secs(365 * 24 * 3600);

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
    match kind {
        ProbeKind::Read => {
            ZvolThreads::pass_one_queue(device, TURN.fetch_add(1, Ordering::Relaxed))
        }
        ProbeKind::Flush => flush(device),
        ProbeKind::Barrier => flush(device).and_then(|()| threads.pass_all_queues(device)),
    }
}

/// Flushes in a child process. No signal ends a flush that hangs, and the agent must be able to restart for the sake of its other pools.
fn flush(device: &Path) -> Result<(), SysError> {
    let path = device.as_os_str().as_encoded_bytes();
    helper::run(FLUSH_HELPER, path, Instant::now() + FLUSH_LIMIT).map(drop)
}

/// The main function of that process.
pub fn run_flush_helper() -> ExitCode {
    let device = io::read_to_string(io::stdin()).unwrap_or_default();
    match block::flush_write_cache(Path::new(&device)) {
        Err(error) if error.call == "open" => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
        // A flush that has failed has ended too.
        _ => ExitCode::SUCCESS,
    }
}
