//! A zvol of another driver becomes a volume of the cluster, with a PersistentVolume for its old claim.

use std::time::Duration;

use serde_json::Value;
use zvolt_lab::chart::NAMESPACE;

use super::adopt::{ADMIN, install_admin_kubeconfig};
use super::fixture::Cluster;
use crate::fixture::objects::Objects;
use crate::plane::{Api, block_on};

const ZVOL: &str = "tank/old/pvc-a";

#[test]
fn an_import_gets_a_persistent_volume_for_its_claim() {
    let cluster = Cluster::fresh();
    let vm = cluster.agent.vm();
    install_admin_kubeconfig(vm);
    vm.ok(&format!(
        "zfs destroy -r tank/old 2>/dev/null; zfs create -p -V 64M {ZVOL} && udevadm settle && mkfs.ext4 -q /dev/zvol/{ZVOL}"
    ))
    .unwrap();
    let command = format!(
        "zvolt import {ZVOL} --claim shop/db --storage-class old --namespace {NAMESPACE} --kubeconfig {ADMIN} --output json"
    );
    let imported: Value = serde_json::from_str(&vm.ok(&command).unwrap()).unwrap();
    let handle = imported["status"]["volumeHandle"].as_str().unwrap();

    let path = format!("/api/v1/persistentvolumes/{handle}");
    let objects = Objects::with_timeout(Duration::from_secs(30));
    let made = objects.wait_for(&path, "created", |found| Some(found.clone()));
    let spec = &made["spec"];
    assert_eq!(spec["csi"]["volumeHandle"], handle);
    assert_eq!(spec["claimRef"]["name"], "db");
    assert_eq!(spec["storageClassName"], "old");
    assert_eq!(spec["persistentVolumeReclaimPolicy"], "Retain");

    let volume = cluster.volume(handle);
    volume.attach_and_mount("node0");
    volume.write("node0");
    volume.unmount_and_detach("node0");
    volume.delete();
    block_on(async { Api::new().await.try_send("DELETE", &path, None).await }).unwrap();
    vm.ok(&format!("zfs destroy -r tank/old; rm {ADMIN}"))
        .unwrap();
    cluster.assert_clean();
}
