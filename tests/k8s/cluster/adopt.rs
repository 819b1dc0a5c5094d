//! A cluster is lost, and a new one adopts the volumes of its pools.

use std::fs;

use serde_json::Value;
use zvolt_lab::Vm;
use zvolt_lab::chart::NAMESPACE;
use zvolt_lab::fleet::REMOVE_EXPORTS;

use super::fixture::{Cluster, delete_all_objects, names_of};
use crate::fixture::machines::CERTIFICATE;
use crate::plane::{Api, block_on, plane};

/// The kubeconfig file of an administrator on storage0.
pub(crate) const ADMIN: &str = "/etc/zvolt-admin.kubeconfig";

pub(crate) fn install_admin_kubeconfig(vm: &Vm) {
    let text = fs::read_to_string(plane().kubeconfig("tests")).unwrap();
    let here = plane().certificate();
    let text_for_vm = text.replace(here.to_str().unwrap(), CERTIFICATE);
    assert_ne!(text, text_for_vm);
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), text_for_vm).unwrap();
    vm.put(file.path(), ADMIN).unwrap();
}

fn adopt(vm: &Vm, options: &str) -> Value {
    let command = format!(
        "zvolt adopt --node-id storage0 --namespace {NAMESPACE} --kubeconfig {ADMIN} {options}"
    );
    serde_json::from_str(&vm.ok(&command).unwrap()).unwrap()
}

#[test]
fn a_new_cluster_adopts_the_volumes_of_a_pool() {
    let cluster = Cluster::fresh();
    let volume = cluster.create("pvc-lost");
    volume.attach_and_mount("node0");
    let sum = volume.write("node0");
    volume.unmount_and_detach("node0");

    cluster.agent.stop().unwrap();
    let vm = cluster.agent.vm();
    vm.ok(REMOVE_EXPORTS).unwrap();
    block_on(delete_all_objects());
    assert_eq!(block_on(names_of("volumes")), [""; 0]);
    cluster.agent.start().unwrap();

    install_admin_kubeconfig(vm);
    let adopted = adopt(vm, "--yes --output json");
    assert_eq!(adopted[0]["state"], "adopted", "{adopted}");
    let list = adopt(vm, "--storage-class zvolt --output persistent-volumes");
    let applied = block_on(async {
        Api::new()
            .await
            .apply(&list["items"][0], "&dryRun=All")
            .await
    });
    applied.expect("the API server accepts the printed PersistentVolume");

    let again = cluster.create("pvc-lost");
    again.attach_and_mount("node1");
    assert_eq!(
        again.read("node1"),
        sum,
        "the data of the old cluster must still be there"
    );
    again.unmount_and_detach("node1");
    again.delete();
    vm.ok(&format!("rm {ADMIN}")).unwrap();
    cluster.assert_clean();
}
