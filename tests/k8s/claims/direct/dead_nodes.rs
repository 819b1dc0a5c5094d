//! Fences without the node's word. The node only seems dead: its pod writes on, as it would behind a broken network.

use std::time::Duration;

use serde_json::{Value, json};
use zvolt_lab::durability::Writer;

use super::writer::{assert_fenced, last_number, start_writer, write_unsynced};
use super::{
    A_WHILE, assert_stays_with, new_claim, run, scenarios, wait_for_event, wait_until_ending,
};
use crate::claims::admissions::assert_exported_only_to;
use crate::claims::fixture::Cluster;
use crate::claims::kubelet::{Pod, pod_object};
use crate::fixture::drivers::prepare_node;
use crate::fixture::kubernetes::{NODES, create_node, in_release};
use crate::fixture::machines::lab;
use crate::fixture::objects::{USERS, pod_at};

const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

#[test]
fn rule_04_only_the_taint_or_its_deletion_fences_a_node_that_does_not_answer() {
    run(scenarios![
        a_node_that_is_not_ready_is_fenced_only_by_the_taint,
        a_pod_on_a_tainted_node_is_fenced_once_it_is_terminating,
        a_deleted_node_that_is_alive_has_time_to_let_go,
        a_deleted_node_is_fenced_once_its_pod_is_gone,
    ]);
}

fn set_ready(cluster: &Cluster, status: &str) {
    let change = json!({"status": {"conditions": [{"type": "Ready", "status": status}]}});
    let target = format!("{NODES}/node0/status");
    cluster.objects.patch(&target, &change);
}

/// Creates the Node again, with a new pod for its driver. The controller would delete the old one, and no kubelet is there to finish that.
fn register_again(cluster: &Cluster) {
    let pods = in_release("/api/v1", "pods");
    cluster.objects.delete(&format!(
        "{pods}?labelSelector=app.kubernetes.io/component=node&fieldSelector=spec.nodeName=node0&gracePeriodSeconds=0"
    ));
    create_node(&cluster.objects, "node0");
    prepare_node(&cluster.objects, "node0");
}

pub(super) fn set_taints(cluster: &Cluster, taints: &Value) {
    let change = json!({"spec": {"taints": taints}});
    cluster.objects.patch(&format!("{NODES}/node0"), &change);
}

pub(super) fn taint(cluster: &Cluster) {
    let taint = json!({"key": OUT_OF_SERVICE, "value": "nodeshutdown", "effect": "NoExecute"});
    set_taints(cluster, &json!([taint]));
}

/// Runs a pod on node0 that no taint evicts, lets the node seem dead, and creates a pod for the same claim on node1.
fn lose_node(cluster: &Cluster, claim: &str) -> (Pod, Writer<'static>, Pod) {
    new_claim(cluster, claim);
    let mut object = pod_object(claim, claim, Some("node0"));
    object["spec"]["tolerations"] = json!([{"operator": "Exists"}]);
    cluster.objects.create(&format!("{USERS}/pods"), &object);
    let lost = Pod::scheduled(cluster, claim, claim);
    lost.mount();
    let writer = start_writer(&lost);
    cluster.channel.cut("node0");
    set_ready(cluster, "Unknown");
    let next = Pod::create(cluster, &format!("after-{claim}"), claim, "node1");
    (lost, writer, next)
}

/// The next pod gets all that was acknowledged, and the lost one can write no more.
fn assert_taken_over(lost: &Pod, writer: Writer<'_>, next: &Pod) {
    next.mount();
    assert_exported_only_to(&lost.volume.handle, "node1");
    assert_fenced(&writer, last_number(next));
}

/// The node comes back, and its kubelet cleans up while the next pod writes.
fn bring_back(cluster: &Cluster, lost: &Pod, next: Pod) {
    let writer = start_writer(&next);
    set_taints(cluster, &Value::Null);
    set_ready(cluster, "True");
    cluster.channel.restore("node0");
    lost.unmount();
    let written = writer.finish().unwrap();
    written.check_in_pool(lab(), &next.volume.handle).unwrap();
    next.stop();
    cluster.objects.delete_and_wait(&pod_at(&lost.name));
    cluster.objects.delete_claim(&lost.volume);
}

fn a_node_that_is_not_ready_is_fenced_only_by_the_taint(cluster: &mut Cluster) {
    let (lost, writer, next) = lose_node(cluster, "silent");
    lost.remove_object();
    wait_until_ending(&lost);
    wait_for_event(&next, "HeldByAnotherNode", &["node0", OUT_OF_SERVICE]);
    // Long enough for both ends of the channel to give up their connection.
    assert_stays_with(&cluster.objects, &lost.volume, &["node0"], 12 * A_WHILE);
    writer.wait_for_progress().unwrap();
    taint(cluster);
    assert_taken_over(&lost, writer, &next);
    // The agent still hears this node, so only the controller knows that the node may hold writes.
    let agent = cluster.agent.csi().unwrap();
    let traced = agent.operations(&lost.volume.handle).unwrap();
    let mut steps = traced.iter().flat_map(|operation| &operation.steps);
    assert!(steps.any(|step| step.name == "fence.record"), "{traced:#?}");
    bring_back(cluster, &lost, next);
}

fn a_pod_on_a_tainted_node_is_fenced_once_it_is_terminating(cluster: &mut Cluster) {
    let (lost, writer, next) = lose_node(cluster, "tainted");
    // Kubernetes would remove the object within 20 s, and the fence must not wait for that.
    let finalizers = |all: Value| {
        let change = json!({"metadata": {"finalizers": all}});
        cluster.objects.patch(&pod_at(&lost.name), &change)
    };
    finalizers(json!(["example.com/kept"]));
    taint(cluster);
    assert_stays_with(&cluster.objects, &lost.volume, &["node0"], A_WHILE);
    writer.wait_for_progress().unwrap();
    cluster.objects.delete(&pod_at(&lost.name));
    assert_taken_over(&lost, writer, &next);
    lost.remove_object();
    finalizers(Value::Null);
    bring_back(cluster, &lost, next);
}

/// `kubectl drain` does not wait for the unmount of a Job's pod that has just completed.
fn a_deleted_node_that_is_alive_has_time_to_let_go(cluster: &mut Cluster) {
    let volume = new_claim(cluster, "drained");
    let job = Pod::run(cluster, "drained", "node0");
    let next = Pod::create(cluster, "after-drained", "drained", "node1");
    let last = write_unsynced(&job);
    job.remove_object();
    cluster.objects.delete(&format!("{NODES}/node0"));
    wait_until_ending(&job);
    wait_for_event(&next, "HeldByAnotherNode", &["the deleted node node0"]);
    assert_stays_with(&cluster.objects, &volume, &["node0"], A_WHILE);
    job.unmount();
    next.mount();
    assert_eq!(last_number(&next), last);
    register_again(cluster);
    next.stop();
    cluster.objects.delete_claim(&volume);
}

fn a_deleted_node_is_fenced_once_its_pod_is_gone(cluster: &mut Cluster) {
    let (lost, writer, next) = lose_node(cluster, "deleted");
    cluster.objects.delete(&format!("{NODES}/node0"));
    // The controller manager removes the pod after 40 s or more. The node's own minute begins only then.
    wait_until_ending(&lost);
    assert_stays_with(
        &cluster.objects,
        &lost.volume,
        &["node0"],
        Duration::from_secs(45),
    );
    assert_taken_over(&lost, writer, &next);
    register_again(cluster);
    bring_back(cluster, &lost, next);
}
