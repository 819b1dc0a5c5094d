//! The controller's memory in a large cluster.
//!
//! The pods with volumes are on the lab's two nodes, so that the controller tells a real driver about each admission. Their Volumes
//! are copies of a real one, and have no zvols: the agent is stopped. So are Kubernetes' controllers, which have nothing to add.

use std::time::Duration;

use serde_json::{Value, json};
use uuid::Uuid;
use zvolt::model::names::host_nqn;

use super::{crowd, is_short, record};
use crate::claims::admissions::{mapping, volume_of};
use crate::claims::fixture::Cluster;
use crate::claims::kubelet::Pod;
use crate::fixture::kubernetes::{Attach, NODES, delete_pod, driver_objects};
use crate::fixture::machines::CONSUMERS;
use crate::fixture::objects::{Objects, USERS, VOLUMES, claim_at, pod_at, volume_at};
use crate::for_each;

const PODS: usize = 10_000;
/// One pod of so many has a volume.
const ONE_IN: usize = 10;
const PODS_PER_NODE: usize = 100;
/// Requests that are sent at the same time.
const PARALLEL: usize = 8;

#[test]
fn the_memory_of_the_controller_with_ten_thousand_pods() {
    let count = if is_short() { PODS / 10 } else { PODS };
    let mut cluster = Cluster::fresh_in(Attach::Direct, 1);
    cluster.objects = Objects::with_timeout(Duration::from_secs(600));
    let objects = cluster.objects.clone();
    objects.claim("model", "zvolt-immediate", json!({}));
    let model = Model::of(&Pod::run(&cluster, "model", "node0"));
    cluster.agent.stop().unwrap();
    cluster.controllers.clear();

    let node_name = |number: usize| format!("crowd-{number}");
    for_each(count / PODS_PER_NODE, PARALLEL, |number| {
        objects.create(NODES, &crowd::node(&node_name(number)));
    });
    for_each(count, PARALLEL, |number| {
        let name = pod_name(number);
        match node_with_volume(number) {
            Some(node) => model.create_pod_with_volume(&objects, &name, node),
            None => {
                let pod = crowd::pod(&name, &node_name(number / PODS_PER_NODE), None);
                objects.create(&format!("{USERS}/pods"), &pod);
            }
        }
        objects.patch(
            &format!("{}/status", pod_at(&name)),
            &crowd::pod_status(number),
        );
    });
    let size = objects.get(&pod_at(&pod_name(1))).to_string().len();
    crate::print_uncaptured(&format!("{count} pods of {size} bytes"));

    let mut with_volumes = (0..count).rev().filter(|n| node_with_volume(*n).is_some());
    let mut peak = |cluster: &mut Cluster| {
        // When the controller has ended an admission of each node, it has all objects and both connections.
        for number in with_volumes.by_ref().take(CONSUMERS.len()) {
            end_pod(&objects, number);
        }
        cluster.replicas[0].driver().peak_mib()
    };
    let running = peak(&mut cluster);
    cluster.replicas[0].restart_driver(&[]);
    let started = peak(&mut cluster);
    record("memory", "direct", vec![running, started]);

    // One request for all of them would take longer than the API server allows.
    cluster.replicas.clear();
    let now = json!({"gracePeriodSeconds": 0});
    for_each(count, PARALLEL, |number| {
        // Some are gone already.
        let _ = objects.try_send("DELETE", &pod_at(&pod_name(number)), Some(&now));
    });
}

fn pod_name(number: usize) -> String {
    format!("shop-5d8f7c9b64-{number:05}")
}

/// The node of a pod that has a volume.
fn node_with_volume(number: usize) -> Option<&'static str> {
    let node = CONSUMERS[number / ONE_IN % CONSUMERS.len()];
    number.is_multiple_of(ONE_IN).then_some(node)
}

/// Deletes a pod with a volume, and waits until its node has released the admission and the controller has removed it.
fn end_pod(objects: &Objects, number: usize) {
    let (name, node) = (pod_name(number), node_with_volume(number).unwrap());
    let claim = objects.get(&claim_at(&name));
    let target = volume_of(claim["spec"]["volumeName"].as_str().unwrap());
    assert!(mapping(&objects.get(&target), node).is_some());
    delete_pod(objects, &name);
    objects.wait_for(&target, "released", |volume| {
        mapping(volume, node).is_none().then_some(())
    });
}

/// The objects of a real volume that node0 is admitted to.
struct Model {
    handle: String,
    claim: Value,
    persistent_volume: Value,
    volume: Value,
}

impl Model {
    fn of(pod: &Pod) -> Self {
        let get = |target: String| pod.objects().get(&target);
        Self {
            handle: pod.volume.handle.clone(),
            claim: get(claim_at(&pod.volume.claim)),
            persistent_volume: get(volume_at(&pod.volume.volume)),
            volume: get(volume_of(&pod.volume.handle)),
        }
    }

    /// Creates a pod, and a claim of the same name whose volume its node is admitted to.
    fn create_pod_with_volume(&self, objects: &Objects, name: &str, node: &str) {
        let handle = format!("pvc-{}", Uuid::new_v4());
        let copy = |model: &Value, name: &str| {
            let text = model.to_string().replace(&self.handle, &handle);
            let text = text.replace(&host_nqn("node0"), &host_nqn(node));
            let mut copy: Value = serde_json::from_str(&text.replace("node0", node)).unwrap();
            copy["metadata"] =
                json!({"name": name, "annotations": model["metadata"]["annotations"]});
            copy
        };
        let create = |target: &str, object: &Value| {
            let created = objects.create(target, object);
            let name = object["metadata"]["name"].as_str().unwrap();
            let status = json!({"status": object["status"]});
            objects.patch(&format!("{target}/{name}/status"), &status);
            created["metadata"]["uid"].clone()
        };
        let claim = create(
            &format!("{USERS}/persistentvolumeclaims"),
            &copy(&self.claim, name),
        );
        let mut persistent_volume = copy(&self.persistent_volume, &handle);
        persistent_volume["spec"]["claimRef"] =
            json!({"namespace": "default", "name": name, "uid": claim});
        create(VOLUMES, &persistent_volume);
        let pod = objects.create(
            &format!("{USERS}/pods"),
            &crowd::pod(name, node, Some(name)),
        );
        let mut volume = copy(&self.volume, &handle);
        volume["status"]["mappedInitiators"][0]["direct"]["pod"] =
            json!({"namespace": "default", "name": name, "uid": pod["metadata"]["uid"]});
        create(&driver_objects("volumes"), &volume);
    }
}
