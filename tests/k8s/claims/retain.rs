//! Volumes that outlive their claims.

use serde_json::json;

use super::fixture::Cluster;
use super::kubelet::Pod;
use crate::fixture::kubernetes::driver_objects;
use crate::fixture::machines::lab;
use crate::fixture::objects::{claim_at, volume_at};

#[test]
fn a_retained_volume_serves_another_claim_and_its_zvol_outlives_both() {
    let cluster = Cluster::fresh(1);
    let objects = &cluster.objects;
    objects.claim("kept", "zvolt-kept", json!({}));
    let pod = Pod::run(&cluster, "kept", "node0");
    let bound = pod.volume.clone();
    let sum = pod.write();
    pod.stop();
    objects.delete_and_wait(&claim_at("kept"));
    let volume = volume_at(&bound.volume);
    objects.wait_for(&volume, "released", |volume| {
        (volume["status"]["phase"] == "Released").then_some(())
    });
    // An administrator makes the volume available for another claim.
    objects.patch(&volume, &json!({"spec": {"claimRef": null}}));
    objects.claim("heir", "zvolt-kept", json!({"volumeName": bound.volume}));
    let heir = objects.bound("heir");
    assert_eq!(heir.handle, bound.handle);
    let pod = Pod::run(&cluster, "heir", "node1");
    assert_eq!(pod.read(), sum);
    pod.stop();
    // Kubernetes deletes the volume, but its class tells the driver to keep the data.
    let delete = json!({"spec": {"persistentVolumeReclaimPolicy": "Delete"}});
    objects.patch(&volume, &delete);
    objects.delete_claim(&heir);
    objects.wait_until_gone(&driver_objects(&format!("volumes/{}", bound.handle)));
    let dataset = format!("tank/csi/block/{}", bound.handle);
    let storage = lab().vm("storage0");
    storage
        .ok(&format!("zfs list {dataset} && zfs destroy {dataset}"))
        .expect("the zvol still exists");
    cluster.assert_clean();
}
