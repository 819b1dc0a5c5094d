//! Tracks the progress of this node's admissions, for `zvolt trace` and `zvolt explain`. It decides only how long a call waits.

use std::collections::HashMap;
use std::mem::{Discriminant, discriminant};
use std::sync::Mutex;
use std::time::{Duration, Instant, SystemTime};

use zvolt_proto::channel::Waits;
use zvolt_proto::trace::Admission;
use zvolt_proto::trace::admission::State;

use crate::channel::notice::Notice;
use crate::node::AWAITS_UNPUBLISH;
use crate::ops::timeline::nanos;
use crate::ops::{Locked as _, clock};

/// The progress of each volume, by handle. It is cleared when the node reconnects.
#[derive(Debug, Default)]
pub struct Progress(Mutex<HashMap<String, VolumeProgress>>);

#[derive(Debug)]
struct VolumeProgress {
    /// The kind of the latest notice, and since when the notices have been of this kind.
    kind: (Discriminant<Notice>, Instant),
    /// Whether another node holds the volume, so that this node has to wait.
    is_held: bool,
    held_until: Option<SystemTime>,
    /// When each pod was bound to this node, by pod UID.
    bindings: HashMap<String, SystemTime>,
    /// The outcome of the last attempt to release the volume.
    release: Option<Result<(), String>>,
}

impl Progress {
    /// Records a notice that has just arrived. `None` removes the volume's entry.
    pub(super) fn take_note(&self, volume: &str, notice: Option<&Notice>, waits: Waits) {
        let mut volumes = self.0.locked();
        let before = volumes.remove(volume);
        let Some(notice) = notice else { return };
        let (now, kind) = (clock::wall(), discriminant(notice));
        let bindings = waits.bindings.into_iter().filter_map(|binding| {
            let bound = now.checked_sub(Duration::from_nanos(binding.age_nanos))?;
            Some((binding.pod_uid, bound))
        });
        let same_kind = before.as_ref().map(|b| b.kind).filter(|(k, _)| *k == kind);
        let progress = VolumeProgress {
            kind: same_kind.unwrap_or((kind, clock::now())),
            is_held: waits.is_held,
            held_until: before.and_then(|b| b.is_held.then_some(now).or(b.held_until)),
            bindings: bindings.collect(),
            release: None,
        };
        volumes.insert(volume.to_owned(), progress);
    }

    pub(super) fn take_note_of_release(&self, volume: &str, outcome: &Result<(), String>) {
        if let Some(progress) = self.0.locked().get_mut(volume) {
            progress.release = Some(outcome.clone());
        }
    }

    /// Whether the last attempt to release the volume has found the mount of a pod.
    pub(super) fn awaits_unpublish(&self, volume: &str) -> bool {
        let volumes = self.0.locked();
        let release = volumes.get(volume).and_then(|p| p.release.as_ref());
        matches!(release, Some(Err(why)) if why.ends_with(AWAITS_UNPUBLISH))
    }

    pub(super) fn clear(&self) {
        self.0.locked().clear();
    }

    /// When the controller saw the binding of the pod with this uid.
    pub fn bound(&self, volume: &str, uid: &str) -> Option<SystemTime> {
        self.0.locked().get(volume)?.bindings.get(uid).copied()
    }

    /// When this node last stopped waiting for another node that held the volume.
    pub fn held_until(&self, volume: &str) -> Option<SystemTime> {
        self.0.locked().get(volume)?.held_until
    }

    /// Describes the state of this node's admission to the volume, given the latest notice.
    pub(super) fn describe(&self, volume: &str, notice: &Notice) -> Admission {
        let volumes = self.0.locked();
        let progress = volumes.get(volume);
        let release = progress.and_then(|p| p.release.as_ref());
        let (state, why) = match (notice, release) {
            (Notice::Waiting(why), _) if progress.is_some_and(|p| p.is_held) => {
                (State::Held, &**why)
            }
            (Notice::Waiting(why), _) => (State::Waiting, &**why),
            (Notice::Admitted { .. }, _) => (State::Admitted, ""),
            (Notice::Ending(_), None) => (
                State::Ending,
                "it is still writing the volume's data, or a call still works on it",
            ),
            (Notice::Ending(_), Some(Err(why))) => (State::Ending, &**why),
            (Notice::Ending(_), Some(Ok(()))) => (State::Released, ""),
        };
        Admission {
            volume: volume.to_owned(),
            state: state.into(),
            why: why.to_owned(),
            age_nanos: progress.map_or(0, |p| nanos(clock::since(p.kind.1))),
            pod_uids: progress
                .iter()
                .flat_map(|p| p.bindings.keys())
                .cloned()
                .collect(),
            publish_context: match notice {
                Notice::Admitted { context, .. } => context.clone(),
                _ => HashMap::new(),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use zvolt_proto::channel::Binding;

    use super::*;

    fn waits(is_held: bool, age: Duration) -> Waits {
        let binding = Binding {
            pod_uid: "u".into(),
            age_nanos: nanos(age),
        };
        Waits {
            bindings: vec![binding],
            is_held,
        }
    }

    #[test]
    fn a_binding_and_the_end_of_a_hold_are_dated_by_the_nodes_own_clock() {
        let (progress, age) = (Progress::default(), Duration::from_secs(60));
        let waiting = Notice::Waiting("why".into());
        progress.take_note("v", Some(&waiting), waits(true, age));
        assert_eq!(progress.describe("v", &waiting).state(), State::Held);
        assert_eq!(progress.held_until("v"), None);

        let before = SystemTime::now();
        progress.take_note("v", Some(&waiting), waits(false, age));
        let meanwhile = before..=SystemTime::now();
        assert_eq!(progress.describe("v", &waiting).state(), State::Waiting);
        assert!(meanwhile.contains(&(progress.bound("v", "u").unwrap() + age)));
        progress.take_note("v", Some(&waiting), waits(false, age));
        assert!(meanwhile.contains(&progress.held_until("v").unwrap()));

        progress.take_note("v", None, Waits::default());
        assert!(progress.0.locked().is_empty());
    }

    #[test]
    fn an_ending_admission_says_why_it_is_not_released() {
        let (progress, ending) = (Progress::default(), Notice::Ending("1".into()));
        progress.take_note("v", Some(&ending), Waits::default());
        assert_eq!(progress.describe("v", &ending).state(), State::Ending);
        progress.take_note_of_release("v", &Err("still mounted".into()));
        assert_eq!(progress.describe("v", &ending).why, "still mounted");
        progress.take_note_of_release("v", &Ok(()));
        assert_eq!(progress.describe("v", &ending).state(), State::Released);
    }
}
