//! Direct attach: the controller admits a node when a pod is bound to it, and fences it when it has let go.

mod crashes;
mod dead_nodes;
mod guards;
mod handover;
mod healing;
mod kinds;
mod mixed_versions;
mod outages;
mod releases;
mod replicas;
mod write_back;
pub(super) mod writer;

use std::collections::HashSet;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use zvolt::model::volume::Volume;
use zvolt::store::kube::KubeStore;
use zvolt::store::{Change, Objects as _, Store as _, Watch};

use super::admissions::{is_published, mapping, volume_of};
use super::fixture::Cluster;
use super::kubelet::Pod;
use crate::fixture::kubernetes::{Attach, NAMESPACE};
use crate::fixture::machines::MACHINES;
use crate::fixture::objects::{Bound, Objects};
use crate::plane::open;
use crate::scenarios::{Scenario, run_each, scenarios};

/// How long a test watches to see that something does not happen.
const A_WHILE: Duration = Duration::from_secs(3);
/// Longer than a node leaves a staging mount to kubelet.
const PAST_THE_GRACE: Duration = Duration::from_secs(14);

/// Runs scenarios on a new cluster with one replica.
fn run(all: &[Scenario<Cluster>]) {
    run_on(Cluster::fresh_in(Attach::Direct, 1), all);
}

/// Runs the scenarios, also those after one that fails. In none may two nodes have had a volume that is for one, and in the end
/// nothing may be left.
fn run_on(mut cluster: Cluster, all: &[Scenario<Cluster>]) {
    let history = History::start(&cluster.objects);
    let failed = run_each(&mut cluster, all, |cluster| {
        for machine in MACHINES {
            cluster.channel.restore(machine);
        }
    });
    history.assert_never_two_writers();
    assert!(failed.is_empty(), "{failed:?}");
    cluster.assert_clean();
}

/// Every state of every Volume.
struct History {
    watch: Watch<Volume>,
    _store: KubeStore,
}

impl History {
    fn start(objects: &Objects) -> Self {
        objects.run(async |_| {
            let store = open(NAMESPACE).await;
            Self {
                watch: store.volumes().watch(None),
                _store: store,
            }
        })
    }

    /// A node that is being fenced counts, too: the next one must wait for that.
    fn assert_never_two_writers(mut self) {
        let mut for_one_node = HashSet::new();
        let mut admitted = 0;
        while let Ok(change) = self.watch.0.try_recv() {
            let Change::Stored(volume) = change else {
                continue;
            };
            let mapped = &volume.status.mapped_initiators;
            let published = &volume.status.published_initiators;
            admitted += published.len();
            if mapped.iter().any(|node| !node.access_mode.is_shared()) {
                for_one_node.insert(volume.metadata.name.clone());
            }
            if for_one_node.contains(&volume.metadata.name) {
                assert!(mapped.len() <= 1 && published.len() <= 1, "{volume:#?}");
            }
        }
        assert!(admitted > 0, "the watch has reported no admission");
    }
}

/// Creates a small claim with ext4 for one node, and waits for its volume.
fn new_claim(cluster: &Cluster, name: &str) -> Bound {
    new_claim_of(cluster, name, "zvolt-immediate", json!({}))
}

/// The same of another class, with more fields in its spec.
fn new_claim_of(cluster: &Cluster, name: &str, class: &str, mut fields: Value) -> Bound {
    fields["resources"] = json!({"requests": {"storage": "64Mi"}});
    cluster.objects.claim(name, class, fields);
    cluster.objects.bound(name)
}

/// Waits until the pod's node has an admission that is, or is not, ending. Returns its ID.
fn wait_for_admission(pod: &Pod, is_ending: bool) -> String {
    let state = format!("admitted to {} with ending: {is_ending}", pod.node);
    let target = volume_of(&pod.volume.handle);
    pod.objects().wait_for(&target, &state, |volume| {
        let direct = &mapping(volume, pod.node)?["direct"];
        let is_reached = direct["ending"].as_bool().unwrap_or(false) == is_ending;
        let id = direct["id"].as_str()?;
        (is_reached && is_published(volume, pod.node)).then(|| id.to_owned())
    })
}

fn wait_until_active(pod: &Pod) -> String {
    wait_for_admission(pod, false)
}

fn wait_until_ending(pod: &Pod) -> String {
    wait_for_admission(pod, true)
}

/// Fails unless exactly these nodes have the volume, now and for this time.
#[track_caller]
fn assert_stays_with(objects: &Objects, volume: &Bound, nodes: &[&str], time: Duration) {
    let end = Instant::now() + time;
    loop {
        let found = objects.get(&volume_of(&volume.handle));
        for node in MACHINES {
            let has = (mapping(&found, node).is_some(), is_published(&found, node));
            let should = nodes.contains(&node);
            assert_eq!(has, (should, should), "{node}: {:#}", found["status"]);
        }
        if Instant::now() >= end {
            return;
        }
        thread::sleep(Duration::from_millis(250));
    }
}

/// Waits until the staging path of the pod's volume is no mount any more.
fn wait_until_staging_is_removed(pod: &Pod) {
    let script = format!(
        "for _ in {{1..120}}; do grep -qF ' {} ' /proc/self/mountinfo || exit 0; sleep 0.5; done; exit 1",
        pod.staging()
    );
    let outcome = pod.vm().ok(&script);
    outcome.expect("the node removes the staging mount");
}

/// Waits for an Event about the pod with this reason, whose message has all these words.
fn wait_for_event(pod: &Pod, reason: &str, words: &[&str]) {
    let target = format!(
        "{}/events?fieldSelector=involvedObject.uid={},reason={reason}",
        crate::fixture::objects::USERS,
        pod.uid
    );
    let state = format!("with the words {words:?}");
    pod.objects().wait_for(&target, &state, |listed| {
        let events = listed["items"].as_array()?.iter();
        let mut messages = events.filter_map(|event| event["message"].as_str());
        let has_words = |message: &str| words.iter().all(|word| message.contains(word));
        messages.any(has_words).then_some(())
    });
}

/// Fails unless NodeStageVolume waits to its deadline, and mounts nothing.
#[track_caller]
fn assert_stage_waits(pod: &Pod) {
    let begin = Instant::now();
    let refusal = pod.stage_within(A_WHILE).unwrap_err();
    assert!(begin.elapsed() > A_WHILE / 2, "it must wait: {refusal}");
    let mounts = pod.vm().ok("cat /proc/self/mountinfo").unwrap();
    assert!(!mounts.contains(&pod.staging()), "{mounts}");
}
