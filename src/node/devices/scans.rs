//! No event tells that the kernel has finished the scan of a controller. So what a scan changes is checked a few times after each sign
//! of one.

use std::pin::pin;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};

/// The first check comes after the call that has caused it, and usually before a container has opened its files.
const FIRST_PAUSE: Duration = Duration::from_millis(200);
/// The later checks are for scans that take longer: those of many namespaces, and those that wait for a request until its timeout.
const LATER_PAUSES: [Duration; 3] = [
    Duration::from_secs(2),
    Duration::from_secs(20),
    super::request_timeout::TIMEOUT,
];

/// Runs for ever. It has no timer while nothing changes.
pub(in crate::node) async fn check_after_scans<F: Future>(changed: &Notify, check: impl Fn() -> F) {
    changed.notified().await;
    'change: loop {
        sleep_until(Instant::now() + FIRST_PAUSE).await;
        // This check also covers the changes during the pause.
        pin!(changed.notified()).enable();
        check().await;
        for pause in LATER_PAUSES {
            if timeout(pause, changed.notified()).await.is_ok() {
                continue 'change;
            }
            check().await;
        }
        changed.notified().await;
    }
}
