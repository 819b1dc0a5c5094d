//! A pod's volume moves to a second storage host, and fails over from there.

use serde_json::json;
use zvolt::model::volume::copies::parse_moment;

use super::fixture::Cluster;
use super::pod::{Pod, PodVolume};
use super::second_host::SecondHost;
use super::writer::{finish_writer, writer_of, writer_spec};
use crate::copies::WAIT;
use crate::copies::machines::clock;
use crate::fixture::kubernetes::{DRIVER, NAMESPACE, driver_objects};
use crate::fixture::objects::{Objects, pod_at};
use crate::fixture::processes::zvolt_command;

const CLASSES: &str = "/apis/storage.k8s.io/v1/storageclasses";
const SETS: &str = "/apis/apps/v1/namespaces/default/statefulsets";
const POD: &str = "writer-0";
const FILE: &str = "/data/file";

/// A StatefulSet on node0 whose claim `data` has a replica. Dropping the value deletes the set and the class, which would outlive the
/// cluster.
struct Workload<'a>(&'a Objects);

impl<'a> Workload<'a> {
    fn create(objects: &'a Objects) -> Self {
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
        let mut spec = writer_spec("node0", &PodVolume::Claim("data"));
        spec["restartPolicy"] = "Always".into();
        let labels = json!({"app": "writer"});
        let set = json!({
            "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "writer"},
            "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": spec}},
        });
        objects.create(SETS, &set);
        Self(objects)
    }
}

impl Drop for Workload<'_> {
    fn drop(&mut self) {
        self.0.delete(&format!("{SETS}/writer"));
        self.0.delete(&format!("{CLASSES}/replicated"));
    }
}

/// Runs a command that has to succeed, and returns its output.
#[track_caller]
fn run(arguments: &str) -> String {
    crate::print_uncaptured(&format!("zvolt {arguments}"));
    let output = zvolt_command(NAMESPACE, arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn volume_move_under_a_pod_and_a_failover_to_the_replica_after_which_it_restarts() {
    let second = SecondHost::prepare();
    let vm = second.agent.vm();
    let cluster = Cluster::fresh();
    second.start();
    let objects = &cluster.objects;
    let workload = Workload::create(objects);
    let pod = Pod::wait_until_running(objects, POD, "node0");
    let bound = objects.bound("data");
    let volume = driver_objects(&format!("volumes/{}", bound.handle));

    let writer = writer_of(&pod.object(), "node0");
    writer.wait_for_progress().unwrap();
    let said = run("volume move default/data --to depot --timeout 300");
    assert_eq!(objects.get(&volume)["spec"]["ownerNode"], "node1", "{said}");
    finish_writer(writer, &bound);

    let sum = pod.write(FILE);
    let now = clock(vm);
    Objects::new().wait_for(&volume, "replicated at its interval", |v| {
        parse_moment(v["status"]["replicatedAt"].as_str()?).filter(|at| *at >= now)
    });
    let old = pod.object();
    let said = run("volume failover default/data --yes");
    assert!(said.contains("on node0 is deleted"), "{said}");
    // The new pod comes to the same node at once, so kubelet may not unstage the volume in between.
    objects.wait_for(&pod_at(POD), "replaced", |new| {
        (new["metadata"]["uid"] != old["metadata"]["uid"]).then_some(())
    });
    let pod = Pod::wait_until_running(objects, POD, "node0");
    assert_eq!(objects.get(&volume)["spec"]["ownerNode"], "storage0");
    assert_eq!(pod.read(FILE), sum);
    // The old mount could answer a read from its cache, but would fail a write.
    pod.write(FILE);

    drop(workload);
    objects.wait_until_gone(&pod_at(POD));
    objects.delete_claim(&bound);
    WAIT.until("the old copy is destroyed", || {
        vm.ok("zvolt trash purge --all --yes").is_ok()
            && vm.ok("zfs list -Ho name -t volume").unwrap().is_empty()
    });
    cluster.assert_clean();
    // Otherwise the agent would outlive the cluster, and could report its host again.
    second.agent.stop().unwrap();
}
