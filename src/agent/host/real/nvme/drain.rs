//! Waits until a pool has finished the requests that the target accepted for a namespace before it became inaccessible.
//!
//! Removing a namespace blocks in the kernel until its last request has ended, and cannot be interrupted. So we remove a namespace only
//! while its pool responds.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use zvolt_kernel::block::{self, Requests};
use zvolt_kernel::error::Errno;
use zvolt_kernel::zfs;

use crate::agent::host::dataset::pool_of;
use crate::agent::host::failure::Failure;
use crate::model::volume::reason;
use crate::ops::Locked as _;
use crate::ops::backoff::Backoff;
use crate::ops::bounded::bounded;

/// How long one attempt waits for a device to finish its requests. A healthy device needs a few milliseconds. If a disk has to spin up, the
/// next attempt continues to wait.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// The first interval between two reads of the I/O counters. It doubles each time.
const FIRST_PAUSE: Duration = Duration::from_millis(1);

/// The devices with a flush in progress. This limits each device to one blocked thread, however often the drain is retried.
static UNANSWERED_FLUSHES: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// Waits until `device` has finished the requests that are in flight now. If others keep the device busy, we infer this from the number of
/// completed requests.
pub(crate) fn wait_for_requests(
    sys: &Path,
    device: &Path,
    dataset: &str,
    deadline: Instant,
) -> Result<(), Failure> {
    let end = deadline.min(Instant::now() + DRAIN_TIMEOUT);
    let name = device.file_name().unwrap_or_default().to_string_lossy();
    let path = device.to_owned();
    // Flush first. ZFS counts a zvol's request only when it starts to work on it, and never counts flushes. Once our flush has ended, all
    // earlier requests show in the counters, and no earlier flush is hanging.
    if !UNANSWERED_FLUSHES.locked().insert(path.clone()) {
        return Err(still_busy(device, dataset)); // The flush of an earlier try has not ended.
    }
    let flushed = bounded("zvol-answers", end, move || {
        let flushed = block::flush_write_cache(&path);
        UNANSWERED_FLUSHES.locked().remove(&path);
        flushed
    });
    match flushed {
        Ok(Some(Ok(()))) => {}
        // A flush that failed has ended too, and a device that is gone has no requests left.
        Ok(Some(Err(error))) if error.call != "open" || is_gone(error.errno) => {}
        Ok(Some(Err(error))) => return Err(Failure::kernel(error)),
        Ok(None) => return Err(still_busy(device, dataset)),
        Err(error) => {
            // The thread could not be started, so remove the entry here.
            UNANSWERED_FLUSHES.locked().remove(device);
            return Err(Failure::kernel(error));
        }
    }
    let read_counters = || block::requests(sys, &name).map_err(Failure::kernel);
    let Some(first) = read_counters()? else {
        return Ok(()); // The device is gone, and all its requests with it.
    };
    let mut now = first;
    let mut backoff = Backoff::new(FIRST_PAUSE, DRAIN_TIMEOUT);
    while !has_finished(first, now) {
        if Instant::now() >= end {
            return Err(still_busy(device, dataset));
        }
        // Poll, because the kernel sends no event when a request ends.
        std::thread::park_timeout(backoff.next_pause());
        match read_counters()? {
            Some(requests) => now = requests,
            None => return Ok(()),
        }
    }
    Ok(())
}

fn is_gone(errno: Errno) -> bool {
    matches!(errno, Errno::ENOENT | Errno::ENXIO | Errno::ENODEV)
}

/// Whether the requests that were in flight at `first` have ended. We assume so if nothing is in flight now, or if more requests have
/// completed since then than were in flight. A wrong guess cannot end a fence early: the removal of the namespace then waits in the kernel.
fn has_finished(first: Requests, now: Requests) -> bool {
    now.in_flight == 0 || now.done.saturating_sub(first.done) > first.in_flight
}

pub(crate) fn still_busy(device: &Path, dataset: &str) -> Failure {
    let pool = pool_of(dataset);
    Failure::transient(
        reason::BUSY,
        format!(
            "a node was cut off from {dataset}, but pool {pool} has not finished the node's last requests ({}): no other node \
             is admitted until it has; see zpool status {pool}",
            device.display()
        ),
    )
}

/// Closes a zvol on a separate thread, because the last close waits until the pool has written all of its data (`zvol_last_close`). It
/// can block the zvols of all pools meanwhile, so it is put off while the pool seems to hang.
pub(crate) fn close_in_background<T: Send + 'static>(opened: T, dataset: Option<&str>) {
    // A pool that leaves gives only its own name. Before 2.2.7 and from 2.4.4, its export would fail instead of waiting for an open zvol.
    let pool = dataset.and_then(|dataset| Some(dataset.split_once('/')?.0.to_owned()));
    let close = move || {
        if let Some(pool) = pool {
            await_late_group(&pool);
        }
        drop(opened);
    };
    let closing = std::thread::Builder::new().name("zvol-close".into());
    if let Err(error) = closing.spawn(close) {
        tracing::warn!(%error, "no thread could be started to close a zvol: it was closed in place");
    }
}

fn await_late_group(pool: &str) {
    let proc = Path::new("/proc");
    let late = zfs::late_group(proc, pool, DRAIN_TIMEOUT);
    let begin = Instant::now();
    // Poll, because no event says that a transaction group is written. That adds little to the wait of a pool that is only slow.
    while late.is_some() && zfs::unwritten_group(proc, pool) == late {
        std::thread::park_timeout((begin.elapsed() / 16).clamp(FIRST_PAUSE, DRAIN_TIMEOUT));
    }
}

/// The device behind a namespace, if it exists.
pub(crate) fn device_of(namespace: &zvolt_kernel::nvmet::ObservedNamespace) -> Option<PathBuf> {
    let device = &namespace.device;
    (!device.as_os_str().is_empty() && device.exists()).then(|| device.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_04_a_device_that_cannot_be_opened_is_not_treated_as_drained() {
        let dir = tempfile::tempdir().unwrap();
        let deadline = Instant::now() + Duration::from_secs(20);
        let wait = |device: &Path| wait_for_requests(dir.path(), device, "tank/a", deadline);
        assert_eq!(wait(&dir.path().join("gone")), Ok(()));
        let unusable = dir.path().join("zd0");
        std::os::unix::fs::symlink(&unusable, &unusable).unwrap();
        // Every attempt opens the device again, instead of waiting for a flush that never began.
        for _ in 0..2 {
            assert_eq!(wait(&unusable).unwrap_err().reason, reason::KERNEL);
        }
    }

    #[test]
    fn a_device_is_drained_when_it_is_idle_or_has_completed_more_than_was_in_flight() {
        let at = |done, in_flight| Requests { done, in_flight };
        assert!(has_finished(at(10, 0), at(10, 0)));
        assert!(has_finished(at(10, 4), at(14, 0)));
        assert!(
            !has_finished(at(10, 4), at(10, 4)),
            "no request has completed"
        );
        assert!(!has_finished(at(10, 4), at(13, 9)));
        assert!(
            has_finished(at(10, 4), at(15, 9)),
            "enough requests have completed, although newer ones are in flight"
        );
    }
}
