//! Pods of StatefulSets that go to another node: because they are deleted, and because their node has lost power.

use std::sync::Mutex;
use std::thread;

use serde_json::{Value, json};
use zvolt_lab::wait::{Wait, accept};

use super::journal::{Journal, Visit, now};
use super::sample::{Sample, record_waits};
use super::starts::starts_of;
use super::{Bench, NO_RUNTIME, TIMEOUT};
use crate::fixture::machines::{CONSUMERS, lab};
use crate::fixture::objects::pod_at;
use crate::pods::fixture::{Cluster, Mode, is_ready};
use crate::pods::pod::{PodVolume, container_of, pod_spec};

/// The seconds that the policy waits for a dead node. They are not part of the figure.
pub(super) const FAILOVER_AFTER: u32 = 30;
/// The period in seconds in which Kubernetes removes the pods of a node that is out of service.
const COLLECTION_PERIOD: usize = 20;
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";
const SETS: &str = "/apis/apps/v1/namespaces/default/statefulsets";

/// A StatefulSet with one pod and one volume.
struct Set<'a> {
    bench: &'a Bench<'a>,
    name: String,
    /// The node of its pod.
    node: &'static str,
    pod: Value,
}

impl<'a> Set<'a> {
    /// Creates it with these fields in the spec of its pod, and waits for the pod's object.
    fn create(bench: &'a Bench<'a>, name: String, node: &'static str, fields: &Value) -> Self {
        bench.objects.claim(&name, "zvolt-ext4", json!({}));
        let mut spec = pod_spec(Some(node), &PodVolume::Claim(&name));
        spec["restartPolicy"] = "Always".into();
        for (key, value) in fields.as_object().unwrap() {
            spec[key] = value.clone();
        }
        let labels = json!({"app": name});
        let set = json!({
            "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": name},
            "spec": {
                "selector": {"matchLabels": labels}, "updateStrategy": {"type": "OnDelete"},
                "template": {"metadata": {"labels": labels}, "spec": spec},
            },
        });
        bench.objects.create(SETS, &set);
        let first = pod_at(&format!("{name}-0"));
        Self {
            pod: bench
                .objects
                .wait_for(&first, "created", |pod| Some(pod.clone())),
            bench,
            name,
            node,
        }
    }

    fn pod_at(&self) -> String {
        pod_at(&format!("{}-0", self.name))
    }

    /// Lets its next pod go to the other node, and returns that. The present pod stays.
    fn aim_elsewhere(&self) -> &'static str {
        let next = CONSUMERS
            .into_iter()
            .find(|node| *node != self.node)
            .unwrap();
        let spec = json!({"nodeSelector": {"kubernetes.io/hostname": next}});
        let target = format!("{SETS}/{}", self.name);
        let objects = self.bench.objects;
        objects.patch(&target, &json!({"spec": {"template": {"spec": spec}}}));
        objects.wait_for(&target, "seen by its controller", |set| {
            (set["status"]["observedGeneration"] == set["metadata"]["generation"]).then_some(())
        });
        next
    }

    /// Waits until its pod is on this node and `is_done`.
    fn wait_on(&mut self, node: &'static str, is_done: impl Fn(&Value) -> bool) {
        self.pod = self.bench.wait_for(&self.pod_at(), "there", |pod| {
            (pod["spec"]["nodeName"] == node && is_done(pod)).then(|| pod.clone())
        });
        self.node = node;
    }

    fn delete(self) {
        let (objects, pod) = (self.bench.objects, self.pod_at());
        drop(self);
        objects.wait_until_gone(&pod);
    }
}

impl Drop for Set<'_> {
    /// After a failure, it would create pods in the cluster of the next test.
    fn drop(&mut self) {
        self.bench.objects.delete(&format!("{SETS}/{}", self.name));
    }
}

/// Deletes running pods, as a drain does. These have containers, because the wait begins with the end of one.
pub(super) fn moves(bench: &Bench<'_>) {
    let sets = CONSUMERS.map(|node| Set::create(bench, format!("from-{node}"), node, &json!({})));
    let sets = sets.map(|mut set| {
        set.wait_on(set.node, is_ready);
        Mutex::new(set)
    });
    let moves = bench.take_turns(bench.pods, |turn| {
        let mut set = sets[turn.number % sets.len()].lock().unwrap();
        let next = set.aim_elsewhere();
        thread::sleep(turn.pause);
        let (old, container) = (
            Visit::of(&set.pod, set.node),
            container_of(&set.pod).unwrap(),
        );
        bench.objects.delete(&set.pod_at());
        set.wait_on(next, is_ready);
        (old, container, Visit::of(&set.pod, next))
    });
    let journals = CONSUMERS.map(Journal::of);
    let journal = |visit: &Visit| &journals[usize::from(visit.node != CONSUMERS[0])];
    let sample = |(old, container, new): &(Visit, String, Visit)| {
        let start = journal(new).start(new);
        let before = [
            ("kubelet stops the old pod", journal(old).unmount(old)),
            ("until the next pod arrives", start.arrived),
        ];
        Sample::new(journal(old).exit(old, container), &before, &start)
    };
    let samples: Vec<Sample> = moves.iter().map(sample).collect();
    record_waits("move", bench.mode.name(), &samples);
    for set in sets {
        set.into_inner().unwrap().delete();
    }
}

/// Cuts the power of a node with several pods, once.
///
/// After the taint, most of the wait is for the next collection of pods, so one taint would give one random value. Instead each pod
/// tolerates it for another part of that period, and its wait begins at the end of its toleration.
pub(super) fn failover(bench: &Bench<'_>, cluster: &Cluster) {
    let [dead, alive] = CONSUMERS;
    let count = (bench.pods / 6).max(2);
    let tolerated = |number: usize| number * COLLECTION_PERIOD / count;
    let create = |number| {
        let mut fields = json!({"runtimeClassName": NO_RUNTIME});
        if bench.mode == Mode::Attacher {
            fields["tolerations"] = json!([
                {"key": OUT_OF_SERVICE, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": tolerated(number)},
                // Kubernetes would not bring forward an eviction that it has planned for this taint.
                {"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute"},
            ]);
        }
        Set::create(bench, format!("lost-{number}"), dead, &fields)
    };
    let mut sets: Vec<Set<'_>> = (0..count).map(create).collect();
    for set in &sets {
        bench.wait_until_mounted(&set.pod);
        set.aim_elsewhere();
    }
    lab().vm(dead).kill().unwrap();
    let node = format!("/api/v1/nodes/{dead}");
    let not_ready = wait_until_not_ready(bench, &node);
    let begins: Vec<f64> = match bench.mode {
        Mode::Direct => vec![not_ready + f64::from(FAILOVER_AFTER); count],
        Mode::Attacher => {
            let tainted = taint(bench, &node);
            (0..count)
                .map(|number| tainted + tolerated(number) as f64)
                .collect()
        }
    };
    for set in &mut sets {
        set.wait_on(alive, |_| true);
        bench.wait_until_mounted(&set.pod);
    }
    let visits: Vec<Visit> = sets.iter().map(|set| Visit::of(&set.pod, alive)).collect();
    let starts = starts_of(visits.iter());
    let samples = begins.iter().zip(&starts).map(|(begin, start)| {
        Sample::new(
            *begin,
            &[("until the next pod arrives", start.arrived)],
            start,
        )
    });
    record_waits("failover", bench.mode.name(), &samples.collect::<Vec<_>>());
    cluster.power_on(dead);
    sets.into_iter().for_each(Set::delete);
}

/// Waits until Kubernetes misses the node's heartbeats. Returns the last time at which it was seen to be ready.
fn wait_until_not_ready(bench: &Bench<'_>, node: &str) -> f64 {
    let mut seen_ready = None;
    let what = format!("{node} is not ready");
    Wait::up_to(TIMEOUT).every_ms(100).until(&what, || {
        let before = now();
        accept(bench.objects.get(node), |found| !is_ready(found))
            .inspect_err(|_| seen_ready = Some(before))
    });
    seen_ready.expect("the node was ready when it lost power")
}

/// Marks a node as out of service, when Kubernetes has set its own taints. Returns when.
fn taint(bench: &Bench<'_>, node: &str) -> f64 {
    let mut taints = bench.wait_for(node, "tainted as unreachable", |node| {
        let taints = node["spec"]["taints"].as_array()?;
        let evicts = |taint: &Value| taint["effect"] == "NoExecute";
        taints.iter().any(evicts).then(|| taints.clone())
    });
    taints.push(json!({"key": OUT_OF_SERVICE, "value": "nodeshutdown", "effect": "NoExecute"}));
    bench
        .objects
        .patch(node, &json!({"spec": {"taints": taints}}));
    now()
}
