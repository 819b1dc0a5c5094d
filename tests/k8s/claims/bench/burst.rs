//! Many pods with existing volumes get their nodes at once, as after a drain.
//!
//! The time runs from the creation of the first pod until the agent has admitted the last one's node. The pods name their nodes, so
//! the scheduler has no part in it. Nothing is staged, which would take the processors from what is measured.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use serde_json::json;
use zvolt::model::volume::Volume;
use zvolt::store::{Change, Objects as _, Store as _, Watch};

use super::{is_short, record};
use crate::claims::fixture::{Attach, CONSUMERS, Cluster, NAMESPACE, delete_pod};
use crate::claims::kubelet::{ATTACHMENTS, Pod, pod_object};
use crate::claims::objects::{Objects, USERS};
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
    record("burst", "direct", measure(Attach::Direct));
}

#[test]
fn a_burst_of_pods_with_the_attacher() {
    record("burst", "attacher", measure(Attach::Attacher));
}

fn name(number: usize) -> String {
    format!("burst-{number}")
}

/// The seconds of each round.
fn measure(mode: Attach) -> Vec<f64> {
    let mut cluster = Cluster::fresh_in(mode, 1);
    cluster.objects = Objects::with_timeout(TIMEOUT);
    // The attacher's own limits, which the chart left as they are before it had direct attach.
    let limits = ["--kube-api-qps=5", "--kube-api-burst=10"];
    cluster.replicas[0].restart_sidecar("csi-attacher", &limits);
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
    let mut watch = objects.run(async |_| store.volumes().watch(None));
    let mut admitted = HashSet::new();
    let rounds = if is_short() { 1 } else { ROUNDS };
    let round = |number: usize| {
        let begin = Instant::now();
        for_each(PODS, PARALLEL, |number| {
            let mut pod = pod_object(&name(number), &name(number), None);
            pod["spec"]["nodeName"] = CONSUMERS[number % CONSUMERS.len()].into();
            objects.create(&format!("{USERS}/pods"), &pod);
        });
        objects.run(async |_| wait_for_count(&mut watch, &mut admitted, PODS).await);
        let seconds = begin.elapsed().as_secs_f64();
        if number + 1 < rounds {
            for_each(PODS, PARALLEL, |number| delete_pod(objects, &name(number)));
            objects.run(async |_| wait_for_count(&mut watch, &mut admitted, 0).await);
            objects.wait_for(ATTACHMENTS, "all gone", |listed| {
                listed["items"].as_array()?.is_empty().then_some(())
            });
        }
        seconds
    };
    (0..rounds).map(round).collect()
}

/// Keeps the volumes that a node is admitted to in `admitted`, until there are so many.
async fn wait_for_count(watch: &mut Watch<Volume>, admitted: &mut HashSet<String>, count: usize) {
    while admitted.len() != count {
        let change = tokio::time::timeout(TIMEOUT, watch.next()).await;
        let change = change.unwrap_or_else(|_| panic!("{} admitted, not {count}", admitted.len()));
        if let Change::Stored(volume) = change.unwrap() {
            match volume.status.published_initiators.is_empty() {
                true => admitted.remove(&volume.metadata.name),
                false => admitted.insert(volume.metadata.name.clone()),
            };
        }
    }
}
