//! A cluster in which not every node reaches the storage host.

use serde_json::{Value, json};

use super::fixture::Cluster;
use super::pod::{Pod, PodVolume, create_pod};
use crate::fixture::kubernetes::{DRIVER, in_release};

const CLASS: &str = "zvolt-ext4";

/// Values by which only node0 reaches the storage host.
fn values() -> [String; 2] {
    let domain = |name: &str, node: &str| json!({"name": name, "nodeSelector": {"kubernetes.io/hostname": node}});
    let domains = json!([domain("near", "node0"), domain("far", "node1")]);
    let label = format!("{DRIVER}/storage");
    let hosts =
        json!([{"name": "default", "nodeSelector": {label: "true"}, "networkDomain": "near"}]);
    [
        format!("node.networkDomains={domains}"),
        format!("agent.sets={hosts}"),
    ]
}

#[test]
fn a_pod_is_scheduled_where_its_network_domain_has_capacity() {
    let [domains, hosts] = values();
    let cluster = Cluster::fresh_with(&["--set-json", &domains, "--set-json", &hosts]);
    let objects = &cluster.objects;
    let capacities = in_release("/apis/storage.k8s.io/v1", "csistoragecapacities");
    let of_domain = |listed: &Value, domain: &str| {
        let mut items = listed["items"].as_array()?.iter();
        let labels = json!({format!("topology.{DRIVER}/network"): domain});
        items
            .find(|item| {
                item["storageClassName"] == CLASS && item["nodeTopology"]["matchLabels"] == labels
            })
            .cloned()
    };
    let near = objects.wait_for(&capacities, "published for both domains", |listed| {
        let far = of_domain(listed, "far")?;
        assert_eq!(far["capacity"], "0");
        of_domain(listed, "near")
    });
    assert_ne!(near["capacity"], "0");
    let owner = &near["metadata"]["ownerReferences"][0];
    assert_eq!(
        owner["kind"], "Deployment",
        "it must be deleted with the release"
    );

    objects.claim("placed", CLASS, json!({}));
    create_pod(objects, "placed", None, &PodVolume::Claim("placed"));
    let pod = Pod::wait_until_running(objects, "placed", "node0");
    assert_eq!(pod.object()["spec"]["nodeName"], "node0");
    let bound = objects.bound("placed");
    pod.write("/data/file");
    pod.stop();
    objects.delete_claim(&bound);
    let still =
        of_domain(&objects.get(&capacities), "near").expect("the capacity is still published");
    assert_eq!(
        still["metadata"]["uid"], near["metadata"]["uid"],
        "the object must not have been replaced"
    );
    cluster.assert_clean();
}
