//! Claims that wait for their pod, and pools without enough space.

use std::collections::HashMap;

use serde_json::{Value, json};
use zvolt_proto::csi;

use super::fixture::Cluster;
use super::kubelet::{Pod, create_pod};
use crate::fixture::kubernetes::delete_pod;
use crate::fixture::objects::{USERS, claim_at};

const CLASS: &str = "zvolt-ext4";

/// The size in bytes of the largest volume that the controller can create for the class.
fn maximum_volume_size(cluster: &Cluster) -> i64 {
    let csi = &cluster.replicas[0].csi;
    let parameters = [("pool", "tank"), ("csi.storage.k8s.io/fstype", "ext4")];
    let request = csi::GetCapacityRequest {
        parameters: HashMap::from(parameters.map(|(key, value)| (key.into(), value.into()))),
        ..Default::default()
    };
    let capacity = csi.call(csi.controller().get_capacity(csi.request(request)));
    capacity.unwrap().maximum_volume_size.unwrap()
}

#[test]
fn a_claim_too_large_for_every_pool_gets_an_event_and_others_are_served() {
    let cluster = Cluster::fresh(1);
    let objects = &cluster.objects;
    let size = (maximum_volume_size(&cluster) + 1).to_string();
    let request = json!({"resources": {"requests": {"storage": size}}});
    objects.claim("large", CLASS, request);
    create_pod(&cluster, "large", "large", None);
    let events = format!("{USERS}/events");
    objects.wait_for(&events, "about the claim that failed", |listed| {
        let mut events = listed["items"].as_array()?.iter();
        let is_refusal = |event: &Value| {
            let message = event["message"].as_str().unwrap_or_default();
            event["involvedObject"]["name"] == "large"
                && event["reason"] == "ProvisioningFailed"
                && message.contains("ResourceExhausted")
                && message.contains("tank")
        };
        events.any(is_refusal).then_some(())
    });
    let claim = objects.get(&claim_at("large"));
    assert_eq!(claim["status"]["phase"], "Pending");
    delete_pod(objects, "large");
    objects.delete_and_wait(&claim_at("large"));

    objects.claim("small", CLASS, json!({}));
    create_pod(&cluster, "small", "small", Some("node0"));
    let pod = Pod::scheduled(&cluster, "small", "small");
    pod.mount();
    let sum = pod.write();
    assert_eq!(pod.read(), sum);
    let bound = pod.volume.clone();
    pod.stop();
    objects.delete_claim(&bound);
    cluster.assert_clean();
}
