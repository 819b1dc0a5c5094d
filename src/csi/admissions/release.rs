//! Waits until the node's kernel has let go of a volume whose admission is ending.

use std::time::{Duration, Instant};

use tokio::task::spawn_blocking;
use tokio::time::timeout;
use zvolt_proto::channel::Released;

use super::Admissions;
use crate::model::error::Error;
use crate::node::StagingMount;

/// How long kubelet has to unstage the volume. After a restart it may never do so.
const KUBELETS_TIME: Duration = Duration::from_secs(10);
/// How often the kernel is looked at without a call of kubelet. It sends no event when a process closes a device.
const LOOK_AGAIN: Duration = Duration::from_secs(5);
/// How long one attempt waits for data to be written. Calls for the volume wait meanwhile.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);

/// Calls `let_go` until it succeeds, and returns the answer for the controller; `None` if the admission is not ending any more.
pub(super) async fn run(
    admissions: &Admissions,
    volume: String,
    id: String,
    let_go: impl Fn(StagingMount, Instant) -> Result<(), Error> + Clone + Send + 'static,
) -> Option<Released> {
    let (slot, began) = (admissions.slot(&volume), Instant::now());
    let mut logged = String::new();
    loop {
        let mut staged = slot.staged.clone().lock_owned().await;
        if !admissions.is_ending(&volume, &id) {
            return None;
        }
        let staging = match began.elapsed() < KUBELETS_TIME && !admissions.is_stopping() {
            true => StagingMount::Keep,
            false => StagingMount::Remove,
        };
        let let_go = let_go.clone();
        let attempt = spawn_blocking(move || {
            *staged = None;
            let_go(staging, Instant::now() + ATTEMPT_TIMEOUT).map_err(|error| error.to_string())
        });
        let outcome = attempt.await.unwrap_or_else(|error| Err(error.to_string()));
        admissions.progress.take_note_of_release(&volume, &outcome);
        match outcome {
            Ok(()) => return Some(Released { volume, id }),
            Err(why) if staging == StagingMount::Remove && why != logged => {
                tracing::warn!(
                    volume,
                    why,
                    "no pod uses the volume any more, but the node cannot let go of it yet"
                );
                logged = why;
            }
            Err(_) => {}
        }
        let _ = timeout(LOOK_AGAIN, slot.unmounted.notified()).await;
    }
}
