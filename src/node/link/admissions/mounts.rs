//! Tells the controller about mounts that have failed. A report is repeated for as long as its fault lasts, so the controller needs
//! neither a memory of it nor a timer.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{Notify, mpsc};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout_at};
use zvolt_proto::channel::Released;

use super::{Admissions, Link};
use crate::channel::notice::{MountReport, Notice};
use crate::model::error::{Error, ErrorKind};
use crate::model::healing::{Cause, HAS_ERRORS, MountState};
use crate::node::link::LinkedNode;
use crate::ops::Locked as _;

/// How often the mounts are checked. The kernel sends no event when XFS shuts down, or an NFS root goes stale.
const PERIOD: Duration = Duration::from_secs(10);

/// The volumes to look at before their time.
#[derive(Debug, Default)]
pub(super) struct Looks {
    due: Mutex<BTreeMap<String, Look>>,
    added: Notify,
}

#[derive(Debug, Default)]
struct Look {
    /// The number of the controller's question; 0 if it has not asked.
    question: u64,
    /// The ID of the admission under which a stage has just refused an ext4 with errors. No mount shows that.
    refused: Option<String>,
}

impl Looks {
    fn add(&self, volume: &str, change: impl FnOnce(&mut Look)) {
        change(self.due.locked().entry(volume.to_owned()).or_default());
        self.added.notify_one();
    }

    /// Records a question of the controller.
    pub(super) fn ask(&self, volume: &str, question: u64) {
        self.add(volume, |look| look.question = question);
    }

    /// Forgets the questions of an earlier connection.
    pub(super) fn clear(&self) {
        self.due.locked().clear();
    }
}

impl Admissions {
    /// Has the volume's mount checked at once, if it may be why a stage or a publish under this admission has failed.
    pub fn note_failure(&self, volume: &str, id: Option<String>, error: &Error) {
        if matches!(
            error.kind,
            ErrorKind::FailedPrecondition | ErrorKind::AlreadyExists
        ) {
            let refused = id.filter(|_| error.message.contains(HAS_ERRORS));
            self.looks.add(volume, |look| look.refused = refused);
        }
    }

    /// The ID of the node's admission to each volume, and whether the admission may be marked.
    fn held(&self) -> BTreeMap<String, (String, bool)> {
        let Link::Up(notices) = &*self.link.borrow() else {
            return BTreeMap::new();
        };
        let each = notices.iter().filter_map(|(volume, notice)| match notice {
            Notice::Admitted { id, only_for, .. } => {
                Some((volume.clone(), (id.clone(), only_for.is_some())))
            }
            Notice::Ending(id) => Some((volume.clone(), (id.clone(), true))),
            Notice::Waiting(_) => None,
        });
        each.collect()
    }
}

/// Sends reports for as long as the future runs. It rests while the node has no volume.
pub(super) async fn report(
    admissions: Arc<Admissions>,
    node: Arc<dyn LinkedNode>,
    answers: mpsc::UnboundedSender<Released>,
) -> ! {
    let mut link = admissions.link.subscribe();
    loop {
        let has_volumes = |link: &Link| matches!(link, Link::Up(notices) if !notices.is_empty());
        drop(link.wait_for(has_volumes).await);
        let end = Instant::now() + PERIOD;
        let mut is_time_for_all = false;
        while !is_time_for_all {
            let _ = timeout_at(end, admissions.looks.added.notified()).await;
            is_time_for_all = Instant::now() >= end;
            // Both are read before the kernel is. So no answer is older than its question, and no fault is blamed on a later admission.
            let mut due = std::mem::take(&mut *admissions.looks.due.locked());
            let mut held = admissions.held();
            held.retain(|volume, _| is_time_for_all || due.contains_key(volume));
            if held.is_empty() {
                continue;
            }
            let node = node.clone();
            let looked = spawn_blocking(move || {
                (node.mount_states(&|volume| held.contains_key(volume)), held)
            });
            let Ok((Ok(mut states), held)) = looked.await else {
                tracing::warn!(
                    "the mount table was not read, so dead mounts go unnoticed; this is tried again"
                );
                continue;
            };
            for (volume, (id, may_be_marked)) in held {
                let look = due.remove(&volume).unwrap_or_default();
                let refused = (look.refused.as_ref() == Some(&id)).then(|| MountState {
                    cause: Some(Cause::FilesystemErrors),
                    pods: Vec::new(),
                });
                let state = states.remove(&volume).or(refused);
                if let Some(state) = state.filter(|state| state.cause.is_some() || may_be_marked) {
                    let question = look.question;
                    let _ = answers.send(
                        MountReport {
                            id,
                            state,
                            question,
                        }
                        .encode(volume),
                    );
                }
            }
        }
    }
}
