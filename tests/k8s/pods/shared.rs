//! Filesystem volumes, which pods on several nodes write to.

use serde_json::{Value, json};
use zvolt_lab::container::small_image;

use super::fixture::Cluster;
use super::pod::{DATA, Pod};
use crate::fixture::kubernetes::driver_objects;
use crate::fixture::machines::{CONSUMERS, lab};
use crate::fixture::objects::{USERS, pod_at};

const CLASS: &str = "zvolt-shared";
const USER: u32 = 1000;

/// A Deployment with a pod on each node, which all have this claim and run as an ordinary user.
fn deployment(claim: &str) -> Value {
    let labels = json!({"app": claim});
    let apart = json!([{"labelSelector": {"matchLabels": labels}, "topologyKey": "kubernetes.io/hostname"}]);
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": claim},
        "spec": {
            "replicas": CONSUMERS.len(), "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": {
                "hostNetwork": true, "automountServiceAccountToken": false, "terminationGracePeriodSeconds": 1,
                "securityContext": {"runAsUser": USER, "runAsGroup": USER, "fsGroup": USER},
                "affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": apart}},
                "containers": [{
                    "name": "main", "image": small_image(), "imagePullPolicy": "Never",
                    "command": ["/usr/bin/sleep", "1000000"],
                    "volumeMounts": [{"name": "data", "mountPath": DATA}],
                }],
                "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}],
            }},
        },
    })
}

#[test]
fn the_pods_of_a_deployment_on_two_nodes_write_to_one_filesystem_volume() {
    let cluster = Cluster::fresh();
    let objects = &cluster.objects;
    cluster.use_only_consumers();
    objects.claim("site", CLASS, json!({"accessModes": ["ReadWriteMany"]}));
    let deployments = "/apis/apps/v1/namespaces/default/deployments";
    objects.create(deployments, &deployment("site"));
    let listed = format!("{USERS}/pods?labelSelector=app=site");
    let on_node = |node| {
        let name = objects.wait_for(
            &format!("{listed}&fieldSelector=spec.nodeName={node}"),
            "placed",
            |pods| Some(pods["items"][0]["metadata"]["name"].as_str()?.to_owned()),
        );
        Pod::wait_until_running(objects, &name, node)
    };
    let pods = CONSUMERS.map(on_node);
    let bound = objects.bound("site");
    let sum = pods[0].write("/data/of-first");
    assert_eq!(pods[1].read("/data/of-first"), sum);
    let sum = pods[1].write("/data/of-second");
    assert_eq!(pods[0].read("/data/of-second"), sum);

    // A node whose address is taken from the networks loses the volume. The other one goes on.
    let volume = driver_objects(&format!("volumes/{}", bound.handle));
    let networks = objects.get(&volume)["spec"]["nfsExportCIDRs"].clone();
    let refused = pod_at(pods[1].object()["metadata"]["name"].as_str().unwrap());
    let only = format!("{}/32", lab().vm(CONSUMERS[0]).ipv4());
    objects.patch(&volume, &json!({"spec": {"nfsExportCIDRs": [only]}}));
    pods[1].ok("timeout 60 sh -c 'while touch /data/refused; do sleep 0.1; done' 2>/dev/null");
    let sum = pods[0].write("/data/of-first");
    // Healing deletes the pod with the stale mount. Its successor gets the volume when the address is back.
    objects.wait_until_gone(&refused);
    objects.patch(&volume, &json!({"spec": {"nfsExportCIDRs": networks}}));
    assert_eq!(on_node(CONSUMERS[1]).read("/data/of-first"), sum);

    objects.delete_and_wait(&format!("{deployments}/site"));
    objects.wait_for(&listed, "gone", |pods| {
        pods["items"].as_array()?.is_empty().then_some(())
    });
    objects.delete_claim(&bound);
    cluster.assert_clean();
}
