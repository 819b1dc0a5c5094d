//! The node's side of direct attach. It stores the notices from the controller, and makes CSI calls wait until the node is admitted.
//!
//! The CSI calls for a volume and the volume's release exclude each other with a lock, which we call the volume's turn. A call stages the
//! volume only if the admission is active while it holds the turn. A release is confirmed only if the admission is ending while the release
//! holds the turn. So nothing can be mounted between a release and the fence (rule 4).

mod client;
mod mounts;
mod progress;
mod release;
mod report;
mod shutdown;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::{Mutex as AsyncMutex, Notify, OwnedMutexGuard, watch};
use tokio::time::timeout_at;

pub use self::client::follow;
use self::progress::Progress;
pub use self::report::NodeChannel;
use crate::channel::notice::Notice;
use crate::model::error::Error;
use crate::model::publish::arrival_in;
use crate::ops::Locked as _;
use crate::ops::{Journal, Timeline, clock};

/// How long a call waits while the node has no connection to the controller. Then it fails, so that the pod's Events say why.
const UNCONNECTED_WAIT: Duration = Duration::from_secs(30);
/// How long a call waits for an ending admission to be kept, before it checks whether it is itself in the way of the release.
const ENDING_WAIT: Duration = Duration::from_secs(2);
/// When the driver stops, it waits up to this long after a volume's last unmount for the volume's admission to end.
const LINGER: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub struct Admissions {
    link: watch::Sender<Link>,
    is_stopping: AtomicBool,
    /// What the controller has said last. It outlives the connection, because that replica may be shut down with this machine.
    is_node_not_ready: AtomicBool,
    slots: Mutex<HashMap<String, Arc<Slot>>>,
    journal: Journal,
    progress: Progress,
    looks: mounts::Looks,
}

#[derive(Debug)]
enum Link {
    /// Connected, with the latest notice about each volume. The notices are discarded when the connection ends, because the node would no
    /// longer learn of a fence. For a zvol in one of the node's own pools, nothing else enforces the fence.
    Up(HashMap<String, Notice>),
    /// Disconnected since this time, for this reason.
    Down(Instant, String),
    /// The driver has stopped.
    Closed,
}

/// The state that the CSI calls for one volume share with its release.
#[derive(Debug, Default)]
struct Slot {
    /// The ID of the admission under which this process last staged the volume. Holding this lock is the volume's turn.
    staged: Arc<AsyncMutex<Option<String>>>,
    /// Tells a release that a call has removed a mount.
    unmounted: Notify,
    /// When a call last removed a mount.
    unmounted_at: Mutex<Option<Instant>>,
    /// Counts the running NodeUnpublishVolume calls. Each holds a clone, even while it flushes the pod's data without holding the turn.
    unpublishes: Arc<()>,
}

/// Exclusive access to a volume for one call. It is moved to the thread that does the work.
#[derive(Debug)]
pub struct VolumeGuard {
    staged: OwnedMutexGuard<Option<String>>,
    _slot: Arc<Slot>,
}

/// The right to stage and publish a volume.
#[derive(Debug)]
pub struct Permit {
    pub context: HashMap<String, String>,
    /// The ID of the admission; `None` if it was created by ControllerPublishVolume.
    id: Option<String>,
    turn: VolumeGuard,
}

impl Permit {
    /// Whether the volume was staged under this admission. kubelet may believe that the volume is staged even though a release has unstaged
    /// it, or a fence has made its mount unusable.
    pub fn is_staged(&self) -> bool {
        self.id.is_none() || *self.turn.staged == self.id
    }

    /// Whether the context comes from direct attach, and so is never stale.
    pub fn is_direct(&self) -> bool {
        self.id.is_some()
    }

    /// The ID by which the controller knows the admission, which is the same after a failover.
    pub fn admission(&self) -> Option<String> {
        self.id.as_ref()?.split('/').next().map(str::to_owned)
    }

    /// Makes the next publish stage the volume first.
    pub fn forget_staged(&mut self) {
        *self.turn.staged = None;
    }

    pub fn set_staged(&mut self) {
        self.turn.staged.clone_from(&self.id);
    }
}

impl Admissions {
    pub fn new(journal: Journal) -> Self {
        let link = Link::Down(clock::now(), "the driver has just started".into());
        Self {
            link: watch::Sender::new(link),
            is_node_not_ready: AtomicBool::new(false),
            is_stopping: AtomicBool::new(false),
            slots: Mutex::default(),
            journal,
            progress: Progress::default(),
            looks: mounts::Looks::default(),
        }
    }

    pub fn progress(&self) -> &Progress {
        &self.progress
    }

    /// Waits until the node is admitted to the volume, and takes the volume's turn. We wait inside the call instead of failing it, because
    /// kubelet backs off longer after each failure. But kubelet may hold back another pod's unpublish until this call has ended, so a call
    /// never waits for that.
    ///
    /// `given` is the publish context in the request. It is used only if the controller has sent no notice about the volume, because with
    /// direct attach the context from a VolumeAttachment may be stale. `pod` is the UID of the pod for which a publish is made.
    pub async fn permit(
        &self,
        volume: &str,
        pod: Option<&str>,
        given: &HashMap<String, String>,
        deadline: Instant,
    ) -> Result<Permit, Error> {
        let (mut link, began) = (self.link.subscribe(), clock::now());
        let mut waiting: Option<Timeline> = None;
        let outcome = loop {
            let mut turn = self.turn(volume, deadline).await?;
            let mut is_ending = false;
            let (end, refusal) =
                match usable_admission(&link.borrow_and_update(), volume, pod, given) {
                    Ok((id, context)) => {
                        // Forget the staged admission, since a call with the context from a VolumeAttachment may replace the staging mount.
                        turn.staged.take_if(|_| id.is_none());
                        break Ok(Permit { context, id, turn });
                    }
                    Err(_) if self.is_stopping() => {
                        (began, "the driver stops: try again".to_owned())
                    }
                    Err(WaitReason::Because(why)) => (deadline, why),
                    Err(WaitReason::FailedMount(why)) => break Err(Error::unavailable(why)),
                    Err(WaitReason::Ending(why)) => {
                        is_ending = true;
                        (deadline.min(clock::now() + ENDING_WAIT), why)
                    }
                    Err(WaitReason::Unconnected(since, why)) => {
                        (deadline.min(since.max(began) + UNCONNECTED_WAIT), why)
                    }
                };
            drop(turn);
            waiting.get_or_insert_with(|| {
                Timeline::start("node.await-admission", volume, Some(&self.journal))
            });
            let has_timed_out = timeout_at(end.into(), link.changed()).await.is_err();
            let is_in_the_way = is_ending
                && clock::since(began) >= ENDING_WAIT
                && self.progress.awaits_unpublish(volume);
            if is_in_the_way || (has_timed_out && (!is_ending || end == deadline)) {
                break Err(Error::unavailable(refusal));
            }
        };
        if let Some(mut timeline) = waiting {
            timeline.record_wait("admission.await");
            timeline.finish(outcome.as_ref().map(drop).map_err(ToString::to_string));
        }
        outcome
    }

    /// Takes the volume's turn: waits until no release and no other call is working on the volume.
    pub async fn turn(&self, volume: &str, deadline: Instant) -> Result<VolumeGuard, Error> {
        let slot = self.slot(volume);
        let staged = timeout_at(deadline.into(), slot.staged.clone().lock_owned()).await;
        let staged = staged.map_err(|_| {
            let problem = format!(
                "a release or another call for volume {volume} has not ended yet: try again"
            );
            Error::aborted(problem)
        })?;
        Ok(VolumeGuard {
            staged,
            _slot: slot,
        })
    }

    /// Returns a guard that delays the driver's shutdown while it is held, because a release may follow the unpublish.
    pub fn begin_unpublish(&self, volume: &str) -> impl Send + use<> {
        let slot = self.slot(volume);
        (slot.unpublishes.clone(), slot)
    }

    /// Records that a call may have removed a mount, so that a waiting release checks the kernel again.
    pub fn look_again(&self, volume: &str) {
        let slot = self.slot(volume);
        *slot.unmounted_at.locked() = Some(clock::now());
        slot.unmounted.notify_one();
    }

    pub fn is_connected(&self) -> bool {
        matches!(*self.link.borrow(), Link::Up(_))
    }

    fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }

    /// Fails the waiting calls, and returns once the recently unmounted volumes are released. When a machine shuts down, kubelet stops the
    /// driver as soon as the pods' own mounts are gone. Without this wait, the node would hold their volumes until it is back.
    async fn stop(&self) {
        self.begin_to_stop();
        let mut link = self.link.subscribe();
        while let Some(end) = self.linger_until() {
            let _ = timeout_at(end.into(), link.changed()).await;
        }
    }

    /// From now on no call waits for an admission, and no release waits for kubelet's unstage.
    fn begin_to_stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        self.link.send_modify(|_| {});
        self.slots
            .locked()
            .values()
            .for_each(|slot| slot.unmounted.notify_one());
    }

    /// When `stop` should next check for outstanding releases; `None` if no release is expected.
    fn linger_until(&self) -> Option<Instant> {
        let (link, now) = (self.link.borrow(), clock::now());
        let slots = self.slots.locked();
        let held = slots.iter().filter(|(volume, _)| match &*link {
            Link::Up(notices) => notices.contains_key(*volume),
            Link::Down(..) | Link::Closed => true,
        });
        let ends = held.filter_map(|(_, slot)| match slot.staged.try_lock() {
            Ok(_) if Arc::strong_count(&slot.unpublishes) == 1 => {
                slot.unmounted_at.locked().map(|at| at + LINGER)
            }
            // A call or a release is working on the volume, so check again soon.
            _ => Some(now + LINGER / 50),
        });
        ends.filter(|end| *end > now).min()
    }

    fn slot(&self, volume: &str) -> Arc<Slot> {
        let mut slots = self.slots.locked();
        slots.entry(volume.to_owned()).or_default().clone()
    }

    /// Stores the latest notice about the volume. `None` removes the notice.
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

/// Why a call cannot proceed yet, with the error message for the caller.
#[derive(Debug, PartialEq, Eq)]
enum WaitReason {
    Because(String),
    /// The admission is marked, and other pods have its mount.
    FailedMount(String),
    Ending(String),
    Unconnected(Instant, String),
}

/// Decides whether a call may proceed. Returns the ID and the publish context of the admission that it must use.
fn usable_admission(
    link: &Link,
    volume: &str,
    pod: Option<&str>,
    given: &HashMap<String, String>,
) -> Result<(Option<String>, HashMap<String, String>), WaitReason> {
    let notice = match link {
        Link::Up(notices) => notices.get(volume),
        Link::Down(..) | Link::Closed => None,
    };
    let why = match (notice, link) {
        (
            Some(Notice::Admitted {
                only_for: Some(pods),
                ..
            }),
            _,
        ) if pod.is_some_and(|pod| !pods.iter().any(|uid| uid == pod)) => {
            return Err(WaitReason::FailedMount(format!(
                "the mount of volume {volume} on this node has failed: a new one is made when the pods that have the old one are gone"
            )));
        }
        (Some(Notice::Ending(_)), _) => {
            return Err(WaitReason::Ending(format!(
                "this node is not admitted to volume {volume}: its last admission is ending, and the next one follows its release"
            )));
        }
        (Some(Notice::Admitted { id, context, .. }), _) => {
            // An admission keeps its ID through a failover, but the volume has to be staged again.
            let id = match arrival_in(context) {
                0 => id.clone(),
                arrival => format!("{id}/{arrival}"),
            };
            return Ok((Some(id), context.clone()));
        }
        // Without a notice, use the call's own publish context, which comes from ControllerPublishVolume.
        (None, _) if !given.is_empty() => return Ok((None, given.clone())),
        (Some(Notice::Waiting(why)), _) => why,
        (_, Link::Up(_)) => "the controller knows of no pod on this node that uses it",
        (_, Link::Closed) => "the driver has stopped",
        (_, Link::Down(since, why)) => {
            let message = format!("this node has no connection to zvolt's controller: {why}");
            return Err(WaitReason::Unconnected(*since, message));
        }
    };
    Err(WaitReason::Because(format!(
        "this node is not admitted to volume {volume}: {why}"
    )))
}
