//! Releases a volume whose admission is ending: retries until the node's kernel no longer uses the volume.

use std::time::{Duration, Instant};

use tokio::task::spawn_blocking;
use tokio::time::timeout;
use zvolt_proto::channel::{Released, StillHeld};

use super::Admissions;
use crate::model::error::Error;
use crate::node::link::LinkedNode;
use crate::node::{AWAITS_UNPUBLISH, StagingMount};
use crate::ops::clock;

/// How long we leave the unstage to kubelet before we remove the staging mount ourselves. After a restart, kubelet may never unstage.
const KUBELET_GRACE: Duration = Duration::from_secs(10);
/// How often to retry if kubelet makes no call. We have to poll, because the kernel sends no event when a process closes a device.
const POLL_PERIOD: Duration = Duration::from_secs(5);
/// How long one attempt waits for data to be written. Calls for the volume wait meanwhile.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);
/// How often the controller is told why a release fails. Each report costs a search through all processes.
const REPORT_PERIOD: Duration = Duration::from_secs(60);
/// The longest reason in a report, in bytes. An older controller ends the connection at a message of more than 1 KiB.
const REASON_MAX: usize = 600;

/// The report about a release that has failed with the error `why`. This blocks.
pub(super) fn still_held(node: &dyn LinkedNode, volume: String, why: String) -> Released {
    // While a pod has its mount, a search would blame the copies in other namespaces, which go with it.
    let users = match why.ends_with(AWAITS_UNPUBLISH) {
        true => None,
        false => node.name_users(&volume, clock::now() + ATTEMPT_TIMEOUT),
    };
    let mut reason = users.map_or(why, |users| format!("it is held by {users}"));
    while reason.len() > REASON_MAX {
        reason.pop();
    }
    Released {
        still_held: Some(StillHeld { volume, reason }),
        ..Released::default()
    }
}

/// Calls `try_release` until it succeeds, and returns the confirmation for the controller; `None` if the admission is no longer ending.
/// Once kubelet has had its time, the error of an attempt is passed to `report` now and then.
pub(super) async fn run(
    admissions: &Admissions,
    volume: String,
    id: String,
    try_release: impl Fn(StagingMount, Instant) -> Result<(), Error> + Clone + Send + 'static,
    report: impl Fn(String),
) -> Option<Released> {
    let (slot, began) = (admissions.slot(&volume), clock::now());
    let mut last_logged = String::new();
    let mut next_report = began + KUBELET_GRACE;
    loop {
        let mut staged = slot.staged.clone().lock_owned().await;
        if !admissions.is_ending(&volume, &id) {
            return None;
        }
        let staging = match clock::since(began) < KUBELET_GRACE && !admissions.is_stopping() {
            true => StagingMount::Keep,
            false => StagingMount::Remove,
        };
        let try_release = try_release.clone();
        let attempt = spawn_blocking(move || {
            // The attempt may detach the volume, so forget that it was staged. The lock is held until the attempt ends.
            *staged = None;
            try_release(staging, clock::now() + ATTEMPT_TIMEOUT).map_err(|error| error.to_string())
        });
        let outcome = attempt.await.unwrap_or_else(|error| Err(error.to_string()));
        admissions.progress.take_note_of_release(&volume, &outcome);
        if let Err(why) = &outcome
            && staging == StagingMount::Remove
            && clock::now() >= next_report
        {
            next_report = clock::now() + REPORT_PERIOD;
            report(why.clone());
        }
        match outcome {
            Ok(()) => {
                return Some(Released {
                    volume,
                    id,
                    ..Released::default()
                });
            }
            Err(why) if staging == StagingMount::Remove && why != last_logged => {
                tracing::warn!(
                    volume,
                    why,
                    "no pod uses the volume any more, but the node cannot let go of it yet"
                );
                last_logged = why;
            }
            Err(_) => {}
        }
        let _ = timeout(POLL_PERIOD, slot.unmounted.notified()).await;
    }
}
