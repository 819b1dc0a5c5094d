//! A node's side of direct attach: what the controller has told it, and the calls that wait for that.
//!
//! The calls of a volume and its release take turns. A call stages only an admission that is active during its turn, and a release
//! answers only one that is ending during its turn. So nothing is mounted between a release and the fence (rule 4).

mod client;
mod progress;
mod release;
mod report;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::{Mutex as AsyncMutex, Notify, OwnedMutexGuard, watch};
use tokio::time::timeout_at;

pub(super) use self::client::follow;
use self::progress::Progress;
pub use self::report::NodeChannel;
use super::notice::Notice;
use crate::model::error::Error;
use crate::ops::Locked as _;
use crate::ops::{Journal, Timeline};

/// How long a call waits while the node has no connection to the controller. Then it fails, so that the pod's Events say why.
const UNCONNECTED_WAIT: Duration = Duration::from_secs(30);
/// How long after a volume's last unmount a driver that stops waits for the end of its admission.
const LINGER: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct Admissions {
    link: watch::Sender<Link>,
    is_stopping: AtomicBool,
    slots: Mutex<HashMap<String, Arc<Slot>>>,
    journal: Journal,
    progress: Progress,
}

#[derive(Debug)]
enum Link {
    /// The newest notice about each volume. They count only while the connection lasts: without one, the node would not learn that
    /// it was fenced, and nothing but this keeps it from a zvol of its own pools.
    Up(HashMap<String, Notice>),
    /// Since when there has been no connection, and why.
    Down(Instant, String),
    /// The driver has stopped.
    Closed,
}

/// What the calls of one volume and its release share.
#[derive(Debug, Default)]
struct Slot {
    /// The ID of the admission with which this process has last staged the volume.
    staged: Arc<AsyncMutex<Option<String>>>,
    /// Tells a release that a call has removed a mount.
    unmounted: Notify,
    /// When a call has last done so.
    unmounted_at: Mutex<Option<Instant>>,
    /// Each running NodeUnpublishVolume holds a clone, also while it writes the pod's data and has no turn.
    unpublishes: Arc<()>,
}

/// The turn of one call. It belongs to the thread that does the work.
#[derive(Debug)]
pub(super) struct Turn {
    staged: OwnedMutexGuard<Option<String>>,
    _slot: Arc<Slot>,
}

/// The right to stage and publish a volume.
#[derive(Debug)]
pub(super) struct Permit {
    pub(super) context: HashMap<String, String>,
    /// `None` for an admission that ControllerPublishVolume has made.
    id: Option<String>,
    turn: Turn,
}

impl Permit {
    /// Whether the volume has been staged with this admission. kubelet may think so although a release has unstaged it, or a fence
    /// has made its mount useless.
    pub(super) fn is_staged(&self) -> bool {
        self.id.is_none() || *self.turn.staged == self.id
    }

    pub(super) fn set_staged(&mut self) {
        self.turn.staged.clone_from(&self.id);
    }
}

impl Admissions {
    pub(super) fn new(journal: Journal) -> Self {
        let link = Link::Down(Instant::now(), "the driver has just started".into());
        Self {
            link: watch::Sender::new(link),
            is_stopping: AtomicBool::new(false),
            slots: Mutex::default(),
            journal,
            progress: Progress::default(),
        }
    }

    pub(super) fn progress(&self) -> &Progress {
        &self.progress
    }

    /// Waits until the node is admitted to the volume, and then for the volume's turn. It waits inside the call, because after a
    /// failure kubelet pauses ever longer. `given` is the publish context of the call, which counts only if the controller has said
    /// nothing about the volume: with direct attach, that of a VolumeAttachment may be out of date.
    pub(super) async fn permit(
        &self,
        volume: &str,
        given: &HashMap<String, String>,
        deadline: Instant,
    ) -> Result<Permit, Error> {
        let (mut link, began) = (self.link.subscribe(), Instant::now());
        let mut waiting: Option<Timeline> = None;
        let outcome = loop {
            let mut turn = self.turn(volume, deadline).await?;
            let (end, refusal) = match judge(&link.borrow_and_update(), volume, given) {
                Ok((id, context)) => {
                    // With the context of a VolumeAttachment, the call may replace the staging mount.
                    turn.staged.take_if(|_| id.is_none());
                    break Ok(Permit { context, id, turn });
                }
                Err(_) if self.is_stopping() => (began, "the driver stops: try again".to_owned()),
                Err(Unadmitted::Because(why)) => (deadline, why),
                Err(Unadmitted::Unconnected(since, why)) => {
                    (deadline.min(since.max(began) + UNCONNECTED_WAIT), why)
                }
            };
            drop(turn);
            waiting.get_or_insert_with(|| {
                Timeline::start("node.await-admission", volume, Some(&self.journal))
            });
            if timeout_at(end.into(), link.changed()).await.is_err() {
                break Err(Error::unavailable(refusal));
            }
        };
        if let Some(mut timeline) = waiting {
            timeline.waited("admission.await");
            timeline.finish(outcome.as_ref().map(drop).map_err(ToString::to_string));
        }
        outcome
    }

    /// Waits until neither a release nor another call works on the volume.
    pub(super) async fn turn(&self, volume: &str, deadline: Instant) -> Result<Turn, Error> {
        let slot = self.slot(volume);
        let staged = timeout_at(deadline.into(), slot.staged.clone().lock_owned()).await;
        let staged = staged.map_err(|_| {
            let problem = format!(
                "a release or another call for volume {volume} has not ended yet: try again"
            );
            Error::aborted(problem)
        })?;
        Ok(Turn {
            staged,
            _slot: slot,
        })
    }

    /// A driver that is told to stop keeps running while the result is held, because a release may follow.
    pub(super) fn begin_unpublish(&self, volume: &str) -> Arc<()> {
        self.slot(volume).unpublishes.clone()
    }

    /// Has a release that waits look at the kernel again.
    pub(super) fn look_again(&self, volume: &str) {
        let slot = self.slot(volume);
        *slot.unmounted_at.locked() = Some(Instant::now());
        slot.unmounted.notify_one();
    }

    pub(super) fn is_connected(&self) -> bool {
        matches!(*self.link.borrow(), Link::Up(_))
    }

    fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }

    /// Ends the calls that wait, and returns when the volumes that were just unmounted have been released. At a shutdown, kubelet
    /// stops the driver as soon as the pods' own mounts are gone, and their volumes would else be held until the machine is back.
    async fn stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        self.link.send_modify(|_| {});
        self.slots
            .locked()
            .values()
            .for_each(|slot| slot.unmounted.notify_one());
        let mut link = self.link.subscribe();
        while let Some(end) = self.linger_until() {
            let _ = timeout_at(end.into(), link.changed()).await;
        }
    }

    /// When to look again whether a release may still come; `None` if none is expected.
    fn linger_until(&self) -> Option<Instant> {
        let (link, now) = (self.link.borrow(), Instant::now());
        let slots = self.slots.locked();
        let held = slots.iter().filter(|(volume, _)| match &*link {
            Link::Up(notices) => notices.contains_key(*volume),
            Link::Down(..) | Link::Closed => true,
        });
        let ends = held.filter_map(|(_, slot)| match slot.staged.try_lock() {
            Ok(_) if Arc::strong_count(&slot.unpublishes) == 1 => {
                slot.unmounted_at.locked().map(|at| at + LINGER)
            }
            // A call or a release is working on it.
            _ => Some(now + LINGER / 50),
        });
        ends.filter(|end| *end > now).min()
    }

    fn slot(&self, volume: &str) -> Arc<Slot> {
        let mut slots = self.slots.locked();
        slots.entry(volume.to_owned()).or_default().clone()
    }

    /// Takes note of a notice, or of its end.
    fn update(&self, volume: &str, notice: Option<Notice>) {
        self.link.send_modify(|link| {
            let Link::Up(notices) = link else { return };
            if let Some(notice) = notice {
                notices.insert(volume.to_owned(), notice);
                return;
            }
            notices.remove(volume);
            let mut slots = self.slots.locked();
            slots
                .retain(|volume, slot| notices.contains_key(volume) || Arc::strong_count(slot) > 1);
        });
    }

    fn is_ending(&self, volume: &str, id: &str) -> bool {
        let Link::Up(notices) = &*self.link.borrow() else {
            return false;
        };
        matches!(notices.get(volume), Some(Notice::Ending(ending)) if ending == id)
    }
}

/// Why a call cannot go on yet, with the message for its caller.
#[derive(Debug, PartialEq, Eq)]
enum Unadmitted {
    Because(String),
    Unconnected(Instant, String),
}

/// The ID and the publish context of the admission with which a call may go on.
fn judge(
    link: &Link,
    volume: &str,
    given: &HashMap<String, String>,
) -> Result<(Option<String>, HashMap<String, String>), Unadmitted> {
    let notice = match link {
        Link::Up(notices) => notices.get(volume),
        Link::Down(..) | Link::Closed => None,
    };
    let why = match (notice, link) {
        (Some(Notice::Admitted { id, context }), _) => {
            return Ok((Some(id.clone()), context.clone()));
        }
        (None, _) if !given.is_empty() => return Ok((None, given.clone())),
        (Some(Notice::Waiting(why)), _) => why,
        (_, Link::Up(_)) => "the controller knows of no pod on this node that uses it",
        (_, Link::Closed) => "the driver has stopped",
        (_, Link::Down(since, why)) => {
            let message = format!("this node has no connection to zvolt's controller: {why}");
            return Err(Unadmitted::Unconnected(*since, message));
        }
    };
    Err(Unadmitted::Because(format!(
        "this node is not admitted to volume {volume}: {why}"
    )))
}
