//! The change of the attach mode under a pod that writes, by the steps of `docs/direct-attach.md`.

use serde_json::{Value, json};

use super::admissions::{direct_admission, volume_of};
use super::fixture::{Cluster, Mode, TIMEOUT};
use super::machine;
use super::numbers::{Counter, Numbers};
use crate::fixture::kubernetes::DRIVER;
use crate::fixture::machines::CONSUMERS;
use crate::fixture::objects::{Bound, Objects};

const ATTACHMENTS: &str = "/apis/storage.k8s.io/v1/volumeattachments";

fn set_mode(cluster: &mut Cluster, mode: &str) {
    cluster.upgrade(&["--set", &format!("attach.mode={mode}")]);
}

fn delete_csi_driver(objects: &Objects) {
    objects.delete_and_wait(&format!("/apis/storage.k8s.io/v1/csidrivers/{DRIVER}"));
}

fn to_direct(cluster: &mut Cluster, bound: &Bound, pod: &Counter) {
    set_mode(cluster, "switching");
    cluster
        .objects
        .wait_for(&volume_of(bound), "adopted", |volume| {
            direct_admission(volume, pod.node).map(drop)
        });
    delete_csi_driver(&cluster.objects);
    set_mode(cluster, "direct");
    let attachments = cluster.objects.items(ATTACHMENTS);
    for attachment in attachments {
        let name = attachment["metadata"]["name"].as_str().unwrap();
        cluster
            .objects
            .delete_and_wait(&format!("{ATTACHMENTS}/{name}"));
    }
}

fn to_attacher(cluster: &mut Cluster, bound: &Bound, pod: &Counter) {
    delete_csi_driver(&cluster.objects);
    set_mode(cluster, "switching");
    let wait_until_in = |field: &str| {
        let node = format!("/api/v1/nodes/{}", pod.node);
        let has = |node: &Value| node["status"][field].to_string().contains(&bound.handle);
        cluster
            .objects
            .wait_for(&node, field, |node| has(node).then_some(()));
    };
    wait_until_in("volumesAttached");
    for node in CONSUMERS {
        machine::stop_kubelet(node);
        machine::start_kubelet(node);
    }
    wait_until_in("volumesInUse");
    set_mode(cluster, "attacher");
}

#[test]
fn rule_04_a_pod_writes_on_while_the_mode_changes_to_direct_and_back() {
    let mut cluster = Cluster::bare().with_release(Mode::Attacher, &[]);
    let objects = Objects::with_timeout(TIMEOUT);
    let mut numbers = Numbers::new(&objects, "switched", "zvolt-ext4", json!({}));
    let first = numbers.run("node0");
    let bound = numbers.bound();

    to_direct(&mut cluster, &bound, &first);
    cluster.assert_mode(Mode::Direct);
    first.wait_for_progress();
    let second = numbers.move_to("node1");
    assert_eq!(objects.items(ATTACHMENTS), [Value::Null; 0]);

    to_attacher(&mut cluster, &bound, &second);
    cluster.assert_mode(Mode::Attacher);
    second.wait_for_progress();
    numbers.move_to("node0");
    assert_eq!(objects.items(ATTACHMENTS).len(), 1);

    numbers.finish();
    cluster.assert_clean();
}
