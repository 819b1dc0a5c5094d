//! What users do with pods and claims.

use serde_json::{Value, json};

use super::fixture::Cluster;
use super::machine::KUBELET_ACCESS;
use super::pod::{DATA, DEVICE, Pod, PodVolume, create_pod};
use crate::fixture::objects::{Bound, USERS, claim_at, pod_at, volume_at};

const CLASS: &str = "zvolt-ext4";
const RAW: &str = "zvolt-raw";
const FILE: &str = "/data/file";
const GIB: u64 = 1 << 30;
/// The driver that is installed on the machines, outside of the pods.
const DRIVER_PROGRAM: &str = "/usr/local/bin/zvolt";

#[test]
fn a_kubelet_runs_a_pod() {
    let cluster = Cluster::bare();
    for node in ["node0", "node1"] {
        let pod = Pod::run(&cluster.objects, "plain", node, &PodVolume::None);
        assert_eq!(pod.ok("id -u").trim(), "0");
        assert_eq!(pod.object()["spec"]["nodeName"], node);
        pod.stop();
    }
}

#[test]
fn a_pod_on_another_node_reads_what_the_first_pod_wrote() {
    let cluster = Cluster::fresh();
    let objects = &cluster.objects;
    for name in ["first", "second"] {
        objects.claim(name, CLASS, json!({}));
        let writer = Pod::run(
            objects,
            &format!("{name}-writer"),
            "node0",
            &PodVolume::Claim(name),
        );
        let bound = objects.bound(name);
        assert_explained(&writer, &bound);
        let sum = writer.write(FILE);
        writer.stop();
        let reader = Pod::run(
            objects,
            &format!("{name}-reader"),
            "node1",
            &PodVolume::Claim(name),
        );
        assert_eq!(reader.read(FILE), sum);
        reader.stop();
        objects.delete_claim(&bound);
    }
    cluster.assert_clean();
}

/// On the node, `zvolt explain` finds the volume of a claim by the API server.
fn assert_explained(pod: &Pod<'_>, bound: &Bound) {
    let command = format!(
        "{DRIVER_PROGRAM} explain default/{} --kubeconfig {KUBELET_ACCESS}",
        bound.claim
    );
    let output = pod.vm().ok(&command).unwrap();
    assert!(output.contains(&bound.handle), "{output}");
}

/// The size of the filesystem that a pod sees.
fn filesystem_bytes(pod: &Pod<'_>) -> u64 {
    let output = pod.ok(&format!("stat -f -c '%b %S' {DATA}"));
    let numbers: Vec<u64> = output
        .split_whitespace()
        .map(|n| n.parse().unwrap())
        .collect();
    numbers[0] * numbers[1]
}

#[test]
fn a_pod_sees_its_volume_grow() {
    let cluster = Cluster::fresh();
    let objects = &cluster.objects;
    objects.claim("growing", CLASS, json!({}));
    let pod = Pod::run(objects, "growing", "node0", &PodVolume::Claim("growing"));
    let bound = objects.bound("growing");
    let sum = pod.write(FILE);
    assert!(filesystem_bytes(&pod) < GIB);
    let change = json!({"spec": {"resources": {"requests": {"storage": "2Gi"}}}});
    objects.patch(&claim_at("growing"), &change);
    // kubelet updates the claim after NodeExpandVolume.
    objects.wait_for(&claim_at("growing"), "grown", |claim| {
        (claim["status"]["capacity"]["storage"] == "2Gi").then_some(())
    });
    assert!(filesystem_bytes(&pod) > 3 * GIB / 2);
    assert_eq!(pod.read(FILE), sum);
    pod.stop();
    objects.delete_claim(&bound);
    cluster.assert_clean();
}

#[test]
fn a_pod_has_a_raw_device() {
    let cluster = Cluster::fresh();
    let objects = &cluster.objects;
    objects.claim("raw", RAW, json!({"volumeMode": "Block"}));
    let writer = Pod::run(objects, "raw-writer", "node0", &PodVolume::Device("raw"));
    let bound = objects.bound("raw");
    let size = writer.ok(&format!("blockdev --getsize64 {DEVICE}"));
    assert_eq!(size.trim(), GIB.to_string());
    let sum = writer.write(DEVICE);
    writer.stop();
    let reader = Pod::run(objects, "raw-reader", "node1", &PodVolume::Device("raw"));
    assert_eq!(reader.read(DEVICE), sum);
    reader.stop();
    objects.delete_claim(&bound);
    cluster.assert_clean();
}

#[test]
fn rule_04_a_read_write_once_pod_claim_refuses_a_second_pod() {
    let cluster = Cluster::fresh();
    let objects = &cluster.objects;
    let access = json!({"accessModes": ["ReadWriteOncePod"]});
    objects.claim("single", CLASS, access);
    let first = Pod::run(objects, "first", "node0", &PodVolume::Claim("single"));
    let bound = objects.bound("single");
    let sum = first.write(FILE);
    for node in ["node0", "node1"] {
        create_pod(objects, "second", node, &PodVolume::Claim("single"));
        objects.wait_for(&pod_at("second"), "refused by the scheduler", |pod| {
            let mut conditions = pod["status"]["conditions"].as_array()?.iter();
            let is_refusal = |c: &Value| {
                let message = c["message"].as_str().unwrap_or_default();
                c["type"] == "PodScheduled"
                    && c["status"] == "False"
                    && message.contains("ReadWriteOncePod")
            };
            conditions.any(is_refusal).then_some(())
        });
        if node == "node0" {
            objects.delete_and_wait(&pod_at("second"));
        }
    }
    assert_eq!(first.read(FILE), sum);
    first.stop();
    // The second pod can start once the first has ended.
    let second = Pod::wait_until_running(objects, "second", "node1");
    assert_eq!(second.read(FILE), sum);
    second.stop();
    objects.delete_claim(&bound);
    cluster.assert_clean();
}

#[test]
fn an_ephemeral_volume_is_created_and_deleted_with_its_pod() {
    let cluster = Cluster::fresh();
    let objects = &cluster.objects;
    let pod = Pod::run(objects, "short", "node1", &PodVolume::Ephemeral(CLASS));
    let bound = objects.bound("short-data");
    let claim = objects.get(&claim_at("short-data"));
    assert_eq!(claim["metadata"]["ownerReferences"][0]["name"], "short");
    pod.write(FILE);
    pod.stop();
    objects.wait_until_gone(&claim_at("short-data"));
    objects.wait_until_gone(&volume_at(&bound.volume));
    let claims = format!("{USERS}/persistentvolumeclaims");
    assert!(objects.items(&claims).is_empty());
    cluster.assert_clean();
}
