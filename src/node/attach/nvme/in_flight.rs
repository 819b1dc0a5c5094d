//! The requests in flight of a controller that is about to be deleted.
//!
//! A deletion waits for them, but stops the keep-alive. The target then drops the connection within seconds, so a slower request ends only
//! by its timeout, which is minutes away.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use zvolt_kernel::block::Activity;
use zvolt_kernel::error::SysError;
use zvolt_kernel::nvme::{self, Controller, NamespacePath};

/// Less than the five seconds for which a target keeps a connection without a keep-alive.
const PROMPT: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(50);
/// The timeout of requests that are given up.
const LAST_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether one of these paths takes too long to finish as many requests as it has now. Blocks until that is known.
pub(super) fn is_any_slow<'a>(sys: &Path, paths: impl Iterator<Item = &'a NamespacePath>) -> bool {
    let activity = |path: &NamespacePath| Activity::of(sys, &path.disk).ok().flatten();
    let mut waiting = Vec::from_iter(paths.filter_map(|path| Some((path, activity(path)?))));
    let end = Instant::now() + PROMPT;
    loop {
        waiting.retain(|(path, first)| activity(path).is_some_and(|now| owes(*first, now)));
        if waiting.is_empty() || Instant::now() >= end {
            return !waiting.is_empty();
        }
        thread::park_timeout(POLL);
    }
}

fn owes(first: Activity, now: Activity) -> bool {
    now.in_flight > 0 && now.done.wrapping_sub(first.done) < first.in_flight
}

/// Deletes a controller without waiting for its requests.
pub(super) fn give_up(
    sys: &Path,
    controller: &Controller,
    paths: &[NamespacePath],
) -> Result<(), SysError> {
    let shorten = |path: &NamespacePath| {
        if let Err(error) = nvme::set_timeout(sys, &path.disk, LAST_TIMEOUT) {
            tracing::debug!(%error, "the deletion may wait for this path's requests");
        }
    };
    // A reset cancels the requests, but sends them again. A change of the timeout may wait for them, but keeps new ones out meanwhile. So
    // all changes have to be under way during a reset, and the last reset has to follow them.
    thread::scope(|scope| {
        let changes = Vec::from_iter(paths.iter().map(|path| scope.spawn(move || shorten(path))));
        loop {
            thread::park_timeout(POLL);
            let are_done = changes.iter().all(|change| change.is_finished());
            let is_connected = nvme::reset_observed(sys, controller).is_ok();
            if are_done || !is_connected {
                break;
            }
        }
        // A reset that cannot reconnect leaves the queues stopped. A change then waits until the deletion empties them.
        nvme::delete_observed(sys, controller)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_path_is_not_slow_if_it_finishes_what_it_had() {
        let activity = |done, in_flight| Activity {
            done,
            in_flight,
            millis: 0,
        };
        let first = activity(100, 8);
        assert!(owes(first, activity(107, 8)));
        assert!(!owes(first, activity(108, 8)));
        assert!(!owes(first, activity(100, 0)), "they were cancelled");
        assert!(!owes(activity(100, 0), activity(100, 8)));
    }
}
