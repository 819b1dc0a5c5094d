//! A pod's volume moves to a second storage host, and fails over from there. That host is node1, whose agent runs outside a pod.

use std::thread;

use serde_json::json;
use zvolt::model::volume::copies::parse_moment;
use zvolt_lab::fleet::Member;

use super::fixture::Cluster;
use super::machine::KUBELET_ACCESS;
use super::pod::{Pod, PodVolume};
use super::writer::Writer;
use crate::claims::fixture::{DRIVER, NAMESPACE, driver_objects};
use crate::claims::objects::Objects;
use crate::cluster::fixture::lab;
use crate::cluster::two_pools::zvolt_command;
use crate::copies::machines::{clock, create_second_pool, remove_second_pool};
use crate::copies::wait_until;

const CLASSES: &str = "/apis/storage.k8s.io/v1/storageclasses";
const FILE: &str = "/data/file";

/// Dropping the value makes the machine a plain node again.
struct SecondHost(Member<'static>);

impl Drop for SecondHost {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!(
                "--- the agent of node1\n{}",
                self.0.log().unwrap_or_default()
            );
        }
        let _ = remove_second_pool(self.0.vm());
    }
}

#[track_caller]
fn run(arguments: &str) {
    crate::print_uncaptured(&format!("zvolt {arguments}"));
    let output = zvolt_command(NAMESPACE, arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn volume_move_under_a_pod_and_a_failover_to_the_replica_after_which_it_restarts() {
    let agent =
        Member::agent(lab(), "node1", NAMESPACE, KUBELET_ACCESS).with_access(Some("closed"));
    let second = SecondHost(agent.with_options("--copy-port 4418"));
    let vm = second.0.vm();
    remove_second_pool(vm).unwrap();
    let cluster = Cluster::fresh();
    create_second_pool(vm);
    second.0.start().unwrap();
    let objects = &cluster.objects;
    let class = json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "replicated"}, "provisioner": DRIVER,
        "parameters": {"pool": "tank", "csi.storage.k8s.io/fstype": "ext4", "replicaPool": "depot", "replicaInterval": "30s"},
    });
    objects
        .run(async |api| api.apply(&class, "").await)
        .unwrap();
    objects.claim(
        "data",
        "replicated",
        json!({"resources": {"requests": {"storage": "64Mi"}}}),
    );
    let pod = Pod::run(objects, "before", "node0", &PodVolume::Claim("data"));
    let bound = objects.bound("data");
    let volume = driver_objects(&format!("volumes/{}", bound.handle));

    let writer = Writer::start(&pod);
    run("volume move default/data --to depot --timeout 180");
    assert_eq!(objects.get(&volume)["spec"]["ownerNode"], "node1");
    writer.wait_for_progress();
    writer.finish();

    let sum = pod.write(FILE);
    let now = clock(vm);
    Objects::new().wait_for(&volume, "replicated at its interval", |v| {
        parse_moment(v["status"]["replicatedAt"].as_str()?).filter(|at| *at >= now)
    });
    let writer = Writer::start(&pod);
    run("volume failover default/data --yes");
    writer.wait_for_failure();
    pod.stop();
    let pod = Pod::run(objects, "after", "node0", &PodVolume::Claim("data"));
    assert_eq!(objects.get(&volume)["spec"]["ownerNode"], "storage0");
    assert_eq!(pod.read(FILE), sum);
    pod.stop();

    objects.delete_claim(&bound);
    objects.delete(&format!("{CLASSES}/replicated"));
    wait_until("the old copy is destroyed", || {
        vm.ok("zfs list -Ho name -t volume").unwrap().is_empty()
    });
    cluster.assert_clean();
}
