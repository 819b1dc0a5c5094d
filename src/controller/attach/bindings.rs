//! Records when this controller saw each pod being bound to a node, so that the node can report the pod's total wait for its volume. No
//! decision depends on it.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::time::Instant;

use zvolt_proto::channel as proto;

use super::plan;
use crate::controller::facts::Facts;
use crate::model::event::reason;
use crate::model::volume::Volume;
use crate::model::workload::{Pod, Update};
use crate::ops::clock;
use crate::ops::timeline::nanos;

/// The maximum number of bindings in one notice, which keeps it far below the message size limit.
const PER_NOTICE: usize = 64;

/// The UID and the binding time of each pod, by `namespace/name`. The binding time is when the watch first reported the pod. It is `None`
/// for a pod that we first saw in a list: the API's own timestamp has only whole seconds, and comes from another clock.
#[derive(Debug, Default)]
pub(super) struct Bindings(HashMap<String, (String, Option<Instant>)>);

/// Information about waiting pods, which is sent to their node along with a notice.
#[derive(Debug, Clone, Default)]
pub(super) struct Waits {
    /// The UID and the binding time of each pod, newest first.
    bindings: Vec<(String, Instant)>,
    /// Whether the pods are waiting because another node holds the volume.
    is_held: bool,
}

impl Bindings {
    pub(super) fn take_note(&mut self, update: &Update<Pod>, now: Instant) {
        let entry = |pod: &Pod, known: Option<(String, Option<Instant>)>, bound| {
            let same = known.filter(|(uid, _)| *uid == pod.id.uid);
            same.unwrap_or_else(|| (pod.id.uid.clone(), bound))
        };
        match update {
            Update::One(key, pod) => {
                let known = self.0.remove(key);
                self.0.extend(
                    pod.as_ref()
                        .map(|pod| (key.clone(), entry(pod, known, Some(now)))),
                );
            }
            Update::All(pods) => {
                let mut known = std::mem::take(&mut self.0);
                let each = pods
                    .iter()
                    .map(|(key, pod)| (key.clone(), entry(pod, known.remove(key), None)));
                self.0 = each.collect();
            }
        }
    }

    fn of(&self, pod: &Pod) -> Option<(String, Instant)> {
        let (uid, bound) = self.0.get(&pod.id.to_string())?;
        bound
            .filter(|_| *uid == pod.id.uid)
            .map(|bound| (uid.clone(), bound))
    }

    /// Collects the `Waits` of the pods on `node` that use the volume.
    pub(super) fn waits(&self, volume: Option<&Volume>, facts: &Facts, node: &str) -> Waits {
        let users = facts.users.iter().filter(|user| user.pod.node == node);
        let mut bindings: Vec<_> = users.filter_map(|user| self.of(&user.pod)).collect();
        bindings.sort_by_key(|(_, bound)| Reverse(*bound));
        bindings.truncate(PER_NOTICE);
        let wait = facts
            .user_on(node)
            .and_then(|user| plan::wait(volume, facts, user));
        Waits {
            bindings,
            is_held: wait.is_some_and(|wait| wait.reason == reason::HELD),
        }
    }
}

impl Waits {
    pub(super) fn newest_binding(&self) -> Option<Instant> {
        self.bindings.first().map(|(_, bound)| *bound)
    }

    /// Converts to the wire format. It sends ages instead of timestamps, because the node has a different clock.
    pub(super) fn encode(self) -> proto::Waits {
        let binding = |(pod_uid, bound): (String, Instant)| proto::Binding {
            pod_uid,
            age_nanos: nanos(clock::since(bound)),
        };
        proto::Waits {
            bindings: self.bindings.into_iter().map(binding).collect(),
            is_held: self.is_held,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::model::workload::PodRef;

    fn pod(name: &str, uid: &str) -> (String, Pod) {
        let id = PodRef {
            namespace: "shop".into(),
            name: name.into(),
            uid: uid.into(),
        };
        (
            id.to_string(),
            Pod {
                id,
                ..Pod::default()
            },
        )
    }

    #[test]
    fn a_pods_binding_time_is_when_the_watch_first_reported_it() {
        let (mut bindings, first) = (Bindings::default(), Instant::now());
        let later = first + Duration::from_secs(1);
        let (listed, watched, next) = (pod("a", "1"), pod("b", "2"), pod("b", "3"));
        let one = |(key, pod): &(String, Pod)| Update::One(key.clone(), Some(pod.clone()));
        bindings.take_note(&Update::All(vec![listed.clone()]), first);
        bindings.take_note(&one(&watched), first);
        for again in [
            one(&listed),
            one(&watched),
            Update::All(vec![listed.clone(), watched.clone()]),
        ] {
            bindings.take_note(&again, later);
            assert_eq!(bindings.of(&listed.1), None);
            assert_eq!(bindings.of(&watched.1), Some(("2".into(), first)));
        }
        bindings.take_note(&one(&next), later);
        assert_eq!(bindings.of(&watched.1), None);
        assert_eq!(bindings.of(&next.1), Some(("3".into(), later)));
        bindings.take_note(&Update::All(vec![next.clone()]), later);
        bindings.take_note(&Update::One(next.0, None), later);
        assert!(bindings.0.is_empty());
    }
}
