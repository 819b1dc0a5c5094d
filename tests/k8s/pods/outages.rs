//! Upgrades and outages while a pod writes.

use serde_json::{Value, json};
use zvolt_lab::durability::Writer;

use super::fixture::Cluster;
use super::machine;
use super::pod::{Pod, PodVolume, container_of, pod_spec};
use super::writer::{finish_writer, run_writer};
use crate::fixture::kubernetes::upgrade;
use crate::fixture::objects::{Bound, USERS, pod_at};

const CLASS: &str = "zvolt-ext4";

/// Starts a pod on node0 that writes to a volume of its own.
fn pod_with_volume<'a>(cluster: &'a Cluster, name: &str) -> (Pod<'a>, Writer<'static>, Bound) {
    let objects = &cluster.objects;
    objects.claim(name, CLASS, json!({}));
    let (pod, writer) = run_writer(objects, name, "node0", name);
    (pod, writer, objects.bound(name))
}

#[test]
fn an_upgrade_of_the_driver_interrupts_no_pod() {
    let cluster = Cluster::fresh();
    let (pod, writer, bound) = pod_with_volume(&cluster, "upgraded");
    let before = cluster.wait_for_drivers(&[]);
    let [node, agent] =
        ["node", "agent"].map(|component| format!("{component}.resources.requests.cpu=15m"));
    upgrade(&["--set", &node, "--set", &agent]);
    cluster.wait_for_drivers(&before);
    finish_writer(writer, &bound);
    // The volume is unmounted and removed by other processes than those that mounted and exported it.
    pod.stop();
    cluster.objects.delete_claim(&bound);
    cluster.assert_clean();
}

#[test]
fn a_pod_writes_on_after_a_power_cut_of_its_storage_host() {
    let cluster = Cluster::fresh();
    let (pod, writer, bound) = pod_with_volume(&cluster, "waiting");
    cluster.cut_power("storage0");
    finish_writer(writer, &bound);
    pod.stop();
    cluster.objects.delete_claim(&bound);
    cluster.assert_clean();
}

/// The pod stays bound to the node, which has to learn of its admission anew.
#[test]
fn a_pod_has_its_data_again_after_a_power_cut_of_its_node() {
    let cluster = Cluster::fresh();
    let objects = &cluster.objects;
    objects.claim("rebooted", CLASS, json!({}));
    let mut spec = pod_spec(Some("node0"), &PodVolume::Claim("rebooted"));
    spec["restartPolicy"] = "Always".into();
    let pod =
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "rebooted"}, "spec": spec});
    objects.create(&format!("{USERS}/pods"), &pod);
    let pod = Pod::wait_until_running(objects, "rebooted", "node0");
    let (bound, before) = (objects.bound("rebooted"), objects.get(&pod_at("rebooted")));
    pod.ok("seq 1000 | dd of=/data/before conv=fsync 2>/dev/null");
    cluster.cut_power("node0");
    objects.wait_for(&pod_at("rebooted"), "running again", |pod| {
        let container = &pod["status"]["containerStatuses"][0];
        let is_new = container_of(pod) != container_of(&before);
        (is_new && container["state"]["running"].is_object()).then_some(())
    });
    let pod = Pod::wait_until_running(objects, "rebooted", "node0");
    pod.ok("seq 1000 | cmp - /data/before");
    pod.write("/data/after");
    pod.stop();
    objects.delete_claim(&bound);
    cluster.assert_clean();
}

/// Kubernetes has lost contact with a node, and an administrator marks it as out of service. The volume then goes to another
/// pod, although the old pod may still run, as it does here.
#[test]
fn rule_04_a_pod_on_a_node_out_of_service_can_write_no_more() {
    let cluster = Cluster::fresh();
    let objects = &cluster.objects;
    let (_, writer, bound) = pod_with_volume(&cluster, "lost");
    machine::stop_kubelet("node0");
    let node = "/api/v1/nodes/node0";
    // The node controller sets this condition only after its grace period.
    let unknown = json!([{"type": "Ready", "status": "Unknown", "reason": "NodeStatusUnknown"}]);
    objects.patch(
        &format!("{node}/status"),
        &json!({"status": {"conditions": unknown}}),
    );
    let taint = json!([{
        "key": "node.kubernetes.io/out-of-service", "value": "nodeshutdown", "effect": "NoExecute",
    }]);
    objects.patch(node, &json!({"spec": {"taints": taint}}));
    let (next, successor) = run_writer(objects, "next", "node1", "lost");
    objects.wait_until_gone(&pod_at("lost"));
    let written = writer.wait_for_failure().unwrap();
    assert!(successor.found().unwrap() >= written.confirmed);
    finish_writer(successor, &bound);
    cluster.cut_power("node0");
    objects.patch(node, &json!({"spec": {"taints": Value::Null}}));
    cluster.wait_for_node("node0");
    objects.wait_for(node, "without the volume of its old pod", |node| {
        node["status"]["volumesInUse"].is_null().then_some(())
    });
    machine::wait_for_no_volumes("node0");
    next.stop();
    objects.delete_claim(&bound);
    cluster.assert_clean();
}
