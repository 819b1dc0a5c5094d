//! A restore as Velero's block data mover makes it: it fills a raw claim, and gives that volume a new PersistentVolume in the other mode.

use serde_json::json;

use super::fixture::Cluster;
use super::kubelet::Pod;
use crate::fixture::kubernetes::{Attach, driver_objects};
use crate::fixture::objects::{VOLUMES, claim_at, volume_at};

const CLASS: &str = "zvolt-immediate";

fn restore_and_mount(mode: Attach) {
    let cluster = Cluster::fresh_in(mode, 1);
    let objects = &cluster.objects;
    let size = json!({"requests": {"storage": "64Mi"}});
    objects.claim(
        "mover",
        CLASS,
        json!({"volumeMode": "Block", "resources": size}),
    );
    let mover = Pod::run(&cluster, "mover", "node0");
    let fill = format!(
        "set -e; files=$(mktemp -d); seq 10000 > $files/data; mkfs.ext4 -qF -d $files {} >&2; sha256sum < $files/data; rm -r $files",
        mover.target()
    );
    let sum = mover.vm().ok(&fill).unwrap();

    let old = volume_at(&mover.volume.volume);
    let mut spec = objects.get(&old)["spec"].clone();
    objects.patch(
        &old,
        &json!({"spec": {"persistentVolumeReclaimPolicy": "Retain"}}),
    );
    mover.stop();
    objects.delete_and_wait(&claim_at("mover"));
    objects.delete_and_wait(&old);
    spec["volumeMode"] = "Filesystem".into();
    spec["csi"]["fsType"] = "ext4".into();
    if let Some(attributes) = spec["csi"]["volumeAttributes"].as_object_mut() {
        attributes.remove("storage.kubernetes.io/csiProvisionerIdentity");
    }
    spec["claimRef"] = json!({"namespace": "default", "name": "restored"});
    let new = json!({
        "apiVersion": "v1", "kind": "PersistentVolume",
        "metadata": {"name": "rebound"},
        "spec": spec,
    });
    objects.create(VOLUMES, &new);
    objects.claim(
        "restored",
        CLASS,
        json!({"volumeName": "rebound", "resources": size}),
    );

    let bound = objects.bound("restored");
    for node in ["node0", "node1"] {
        let pod = Pod::run(&cluster, "restored", node);
        assert_eq!(pod.read(), sum);
        pod.stop();
    }
    objects.delete_claim(&bound);
    objects.wait_until_gone(&driver_objects(&format!("volumes/{}", bound.handle)));
    cluster.assert_clean();
}

#[test]
fn a_raw_volume_is_rebound_as_a_filesystem_with_direct_attach() {
    restore_and_mount(Attach::Direct);
}

#[test]
fn a_raw_volume_is_rebound_as_a_filesystem_with_the_attacher() {
    restore_and_mount(Attach::Attacher);
}
