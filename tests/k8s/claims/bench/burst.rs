//! Many pods with existing volumes get their nodes at once, as after a drain.
//!
//! The time runs from the creation of the first pod until the agent has admitted the last one's node. The pods name their nodes, so
//! the scheduler has no part in it. Nothing is staged, which would take the processors from what is measured.

use std::collections::{BTreeSet, HashSet};
use std::time::{Duration, Instant};

use serde_json::json;
use zvolt::model::volume::Volume;
use zvolt::store::{Change, Objects as _, Store as _, Watch};
use zvolt_proto::trace::Operation;

use super::{is_short, record};
use crate::claims::fixture::Cluster;
use crate::claims::kubelet::{ATTACHMENTS, Pod, pod_object};
use crate::fixture::kubernetes::{Attach, NAMESPACE, delete_pod};
use crate::fixture::machines::CONSUMERS;
use crate::fixture::objects::{Objects, USERS};
use crate::for_each;
use crate::plane::open;

/// As many as kubelet runs by default.
const PODS: usize = 110;
const ROUNDS: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(600);
/// Requests that are sent at the same time.
const PARALLEL: usize = 16;

#[test]
fn a_burst_of_pods_with_direct_attach() {
    measure(Attach::Direct, "direct");
}

#[test]
fn a_burst_of_pods_with_the_attacher() {
    measure(Attach::Attacher, "attacher");
}

fn name(number: usize) -> String {
    format!("burst-{number}")
}

fn measure(mode: Attach, variant: &str) {
    let mut cluster = Cluster::fresh_in(mode, 1);
    cluster.objects = Objects::with_timeout(TIMEOUT);
    // The attacher's own limits, which the chart left as they are before it had direct attach.
    let limits = ["--kube-api-qps=5", "--kube-api-burst=10"];
    if mode == Attach::Attacher {
        cluster.replicas[0].restart_sidecar("csi-attacher", &limits);
    }
    let objects = &cluster.objects;
    let small = json!({"resources": {"requests": {"storage": "32Mi"}}});
    for_each(PODS, PARALLEL / 2, |number| {
        objects.claim(&name(number), "zvolt-immediate", small.clone());
        objects.bound(&name(number));
    });
    // Then the attacher leads, and each node has its connections.
    for node in CONSUMERS {
        Pod::run(&cluster, &name(0), node).stop();
    }
    let store = objects.run(async |_| open(NAMESPACE).await);
    let mut volumes = Volumes {
        watch: objects.run(async |_| store.volumes().watch(None)),
        requested: HashSet::new(),
        admitted: HashSet::new(),
    };
    let rounds = if is_short() { 1 } else { ROUNDS };
    for round in 1..=rounds {
        let begin = Instant::now();
        for_each(PODS, PARALLEL, |number| {
            let mut pod = pod_object(&name(number), &name(number), None);
            pod["spec"]["nodeName"] = CONSUMERS[number % CONSUMERS.len()].into();
            objects.create(&format!("{USERS}/pods"), &pod);
        });
        let created = begin.elapsed();
        objects.run(async |_| volumes.wait_until(|v| v.requested.len() == PODS).await);
        let requested = begin.elapsed();
        objects.run(async |_| volumes.wait_until(|v| v.admitted.len() == PODS).await);
        let admitted = begin.elapsed();
        for (figure, took) in [
            ("burst", admitted),
            ("burst/the pods are created", created),
            ("burst/the last admission is requested", requested - created),
            ("burst/the agent makes it", admitted - requested),
        ] {
            record(figure, variant, vec![took.as_secs_f64()]);
        }
        if round < rounds {
            for_each(PODS, PARALLEL, |number| delete_pod(objects, &name(number)));
            objects.run(async |_| volumes.wait_until(|v| v.admitted.is_empty()).await);
            objects.wait_for(ATTACHMENTS, "all gone", |listed| {
                listed["items"].as_array()?.is_empty().then_some(())
            });
        }
    }
    record_agent(&cluster, variant);
}

/// Records the admissions of the last round as the agent's trace has them, with their steps.
fn record_agent(cluster: &Cluster, variant: &str) {
    let mut all = cluster.agent.csi().unwrap().operations("").unwrap();
    all.retain(|operation| operation.name == "agent.publish");
    all.sort_by_key(|operation| operation.started_unix_nanos);
    let last = &all[all.len().saturating_sub(PODS)..];
    let seconds = |nanos: &dyn Fn(&Operation) -> u64| {
        let each = last.iter().map(nanos).map(Duration::from_nanos);
        each.map(|took| took.as_secs_f64()).collect()
    };
    record("agent", variant, seconds(&|one| one.total_nanos));
    let steps = last.iter().flat_map(|operation| &operation.steps);
    for name in steps.map(|step| &step.name).collect::<BTreeSet<_>>() {
        let took = |one: &Operation| {
            let named = one.steps.iter().filter(|step| step.name == *name);
            named.map(|step| step.duration_nanos).sum()
        };
        record(&format!("agent/{name}"), variant, seconds(&took));
    }
}

/// The Volumes, by a watch.
struct Volumes {
    watch: Watch<Volume>,
    /// Those for which the controller has requested an admission.
    requested: HashSet<String>,
    /// Those to which the agent has admitted a node.
    admitted: HashSet<String>,
}

impl Volumes {
    async fn wait_until(&mut self, is_reached: impl Fn(&Self) -> bool) {
        while !is_reached(self) {
            let change = tokio::time::timeout(TIMEOUT, self.watch.next()).await;
            let change = change.unwrap_or_else(|_| panic!("{} admitted", self.admitted.len()));
            let Change::Stored(volume) = change.unwrap() else {
                continue;
            };
            let (name, status) = (&volume.metadata.name, &volume.status);
            for (set, is_empty) in [
                (&mut self.requested, status.mapped_initiators.is_empty()),
                (&mut self.admitted, status.published_initiators.is_empty()),
            ] {
                match is_empty {
                    true => set.remove(name),
                    false => set.insert(name.clone()),
                };
            }
        }
    }
}
