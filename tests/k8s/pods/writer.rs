//! Pods that run the lab's writer from their first moment.

use serde_json::{Value, json};
use zvolt_lab::durability::{POD_FOLDER, Writer};

use super::pod::{DATA, DEVICE, Pod, PodVolume, pod_spec};
use crate::fixture::machines::lab;
use crate::fixture::objects::{Bound, Objects, USERS};

/// The spec of such a pod. It takes Perl from its node.
pub(super) fn writer_spec(node: &str, volume: &PodVolume<'_>) -> Value {
    let target = match volume {
        PodVolume::Device(_) => DEVICE,
        _ => DATA,
    };
    let script = Writer::pod_script(lab().vm(node), target).unwrap();
    let mut spec = pod_spec(Some(node), volume);
    let container = &mut spec["containers"][0];
    // Kubernetes turns `$$` into `$`, and leaves the rest alone.
    container["command"] = json!(["/usr/bin/sh", "-c", script.replace('$', "$$")]);
    container["env"] =
        json!([{"name": "POD", "valueFrom": {"fieldRef": {"fieldPath": "metadata.uid"}}}]);
    let mounts = container["volumeMounts"].as_array().cloned();
    let more = [
        json!({"name": "notes", "mountPath": POD_FOLDER}),
        json!({"name": "programs", "mountPath": "/usr", "readOnly": true}),
    ];
    container["volumeMounts"] = mounts.into_iter().flatten().chain(more).collect();
    spec["volumes"].as_array_mut().unwrap().extend([
        json!({"name": "notes", "hostPath": {"path": POD_FOLDER}}),
        json!({"name": "programs", "hostPath": {"path": "/usr"}}),
    ]);
    spec
}

/// The writer of such a pod, which need not run yet.
pub(super) fn writer_of(pod: &Value, node: &str) -> Writer<'static> {
    Writer::of_pod(lab().vm(node), pod["metadata"]["uid"].as_str().unwrap())
}

/// Creates such a pod, without waiting for it.
pub(super) fn create_writer(
    objects: &Objects,
    name: &str,
    node: &str,
    volume: &PodVolume<'_>,
) -> Writer<'static> {
    let spec = writer_spec(node, volume);
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
    writer_of(&objects.create(&format!("{USERS}/pods"), &pod), node)
}

/// Creates such a pod, and waits until it writes to the claim's filesystem.
pub(super) fn run_writer<'a>(
    objects: &'a Objects,
    name: &str,
    node: &'static str,
    claim: &str,
) -> (Pod<'a>, Writer<'static>) {
    let writer = create_writer(objects, name, node, &PodVolume::Claim(claim));
    let pod = Pod::wait_until_running(objects, name, node);
    writer.wait_for_progress().unwrap();
    (pod, writer)
}

/// Stops a writer. No write may have failed, and the pool must have all its records.
pub(super) fn finish_writer(writer: Writer<'_>, bound: &Bound) {
    let written = writer.finish().unwrap();
    written.check_in_pool(lab(), &bound.handle).unwrap();
}
