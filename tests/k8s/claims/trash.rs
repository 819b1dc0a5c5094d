//! A deleted claim comes back from the trash.

use serde_json::json;
use zvolt_lab::wait::Wait;

use super::fixture::Cluster;
use super::kubelet::Pod;
use crate::cluster::adopt::{ADMIN, install_admin_kubeconfig};
use crate::fixture::kubernetes::{DRIVER, NAMESPACE};
use crate::fixture::machines::lab;

const CLASSES: &str = "/apis/storage.k8s.io/v1/storageclasses";

#[test]
fn trash_brings_a_deleted_claim_back_bound() {
    let cluster = Cluster::fresh(1);
    let objects = &cluster.objects;
    let class = json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "zvolt-trash"}, "provisioner": DRIVER,
        "parameters": {"pool": "tank", "keepDeleted": "7d"},
    });
    objects.create(CLASSES, &class);
    objects.claim("undone", "zvolt-trash", json!({}));
    let pod = Pod::run(&cluster, "undone", "node0");
    let sum = pod.write();
    pod.stop();
    objects.delete_claim(&objects.bound("undone"));

    let storage = lab().vm("storage0");
    install_admin_kubeconfig(storage);
    storage.ok(&format!("zvolt trash restore default/undone --namespace {NAMESPACE} --kubeconfig {ADMIN} && rm {ADMIN}")).unwrap();
    let pod = Pod::run(&cluster, "undone", "node1");
    assert_eq!(pod.read(), sum);
    pod.stop();

    objects.delete_claim(&objects.bound("undone"));
    objects.delete(&format!("{CLASSES}/zvolt-trash"));
    storage
        .ok("zvolt trash purge default/undone --yes")
        .unwrap();
    Wait::seconds(90).until("the trash is empty", || {
        storage.ok("zvolt trash list -o json").unwrap().trim() == "[]"
    });
    cluster.assert_clean();
}
