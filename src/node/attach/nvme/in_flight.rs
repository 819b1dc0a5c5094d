//! The requests in flight of a controller that is about to be deleted.
//!
//! A deletion waits for them, but stops the keep-alive. The target then drops the connection within seconds, so a slower request ends only
//! by its timeout, which is minutes away.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use zvolt_kernel::block::Activity;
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

/// Cancels the requests of a controller, and lets later ones time out at once. If a step fails, the deletion only takes longer.
pub(super) fn give_up(sys: &Path, controller: &Controller) {
    // Some kernels change the timeout only when no request is in flight. And a reset sends the cancelled requests again.
    let steps = [
        nvme::reset_observed(sys, controller),
        nvme::set_timeouts_of(sys, &controller.name, LAST_TIMEOUT),
        nvme::reset_observed(sys, controller),
    ];
    for error in steps.into_iter().filter_map(Result::err) {
        tracing::debug!(%error, "its requests may not be cancelled");
    }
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
