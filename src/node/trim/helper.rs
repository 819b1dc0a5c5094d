//! The process that makes the system calls of a trim. No signal ends one that waits for a hung pool or a frozen filesystem, and the
//! driver must still be able to exit. Between two requests it has nothing of the volume open.

use std::io::{self, Write as _};
use std::ops::Range;
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use zvolt_kernel::block::{self, Activity, DevId};
use zvolt_kernel::trim::{Trimmer, finished_discards};

use super::plan::Geometry;
use crate::node::paths::PathResolver;
use crate::node::{Error, Roots};
use crate::ops::{clock, threads};

/// The argument with which this program is that process.
pub const TRIM_HELPER: &str = "trim-helper";
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// A disk that finishes other requests so long after its last discard is taken to have none left.
const DISCARD_GAP: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
pub(super) struct Request {
    pub(super) kubelet_dir: PathBuf,
    pub(super) path: PathBuf,
    pub(super) device: [u32; 2],
    pub(super) action: Action,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Action {
    Look,
    Commit,
    Trim(Range<u64>),
}

#[derive(Serialize, Deserialize)]
pub(super) struct Answer {
    pub(super) geometry: Geometry,
    pub(super) took: Duration,
}

/// The main function of that process. It answers each line with a line.
pub fn run_trim_helper() -> ExitCode {
    for line in io::stdin().lines().map_while(Result::ok) {
        let answer = serde_json::from_str(&line)
            .map_err(|error| error.to_string())
            .and_then(|request| carry_out(request).map_err(|error| error.message));
        let text = serde_json::to_string(&answer).unwrap_or_default();
        if writeln!(io::stdout(), "{text}").is_err() {
            return ExitCode::FAILURE;
        }
    }
    ExitCode::SUCCESS
}

fn carry_out(request: Request) -> Result<Answer, Error> {
    let at = PathResolver::open(&request.kubelet_dir)?.resolve(&request.path)?;
    let [major, minor] = request.device;
    let device = DevId { major, minor };
    let filesystem = Trimmer::open(at.parent.as_fd(), &at.name, device)?;
    let xfs_group = filesystem.xfs_group_bytes();
    let mut took = Duration::ZERO;
    match request.action {
        Action::Look => {}
        Action::Commit => filesystem.commit()?,
        Action::Trim(bytes) => {
            let began = clock::now();
            filesystem.trim(bytes)?;
            took = match xfs_group {
                Some(_) => await_discards(device)? - began,
                None => clock::since(began),
            };
        }
    }
    let (block, free) = filesystem.block_and_free_bytes()?;
    let geometry = Geometry {
        block,
        free,
        xfs_group,
    };
    Ok(Answer { geometry, took })
}

/// Waits for the discards that XFS has only submitted, or those of all ranges would pile up. Returns when the last one ended. The kernel
/// does not count them apart from other requests while they are in flight.
#[expect(
    clippy::disallowed_methods,
    reason = "no event says when a discard has ended"
)]
fn await_discards(device: DevId) -> Result<Instant, Error> {
    let sys = &Roots::default().sys;
    let disk = &block::kernel_name(sys, device)?;
    let mut ended = clock::now();
    let mut discards = finished_discards(sys, disk)?;
    let mut done = None;
    loop {
        threads::sleep(POLL_INTERVAL.max(clock::since(ended) / 10).min(DISCARD_GAP));
        let activity = Activity::of(sys, disk)?.unwrap_or_default();
        let finished = finished_discards(sys, disk)?;
        if finished != discards {
            discards = finished;
            ended = clock::now();
        }
        let is_working = done.replace(activity.done) != Some(activity.done);
        if activity.in_flight == 0 || (is_working && clock::since(ended) > DISCARD_GAP) {
            return Ok(ended);
        }
    }
}
