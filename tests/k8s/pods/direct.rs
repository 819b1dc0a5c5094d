//! Direct attach under pods that write. Nothing but zvolt keeps two nodes from one volume here. Each test has several scenes, because
//! its cluster takes minutes to start.

use std::thread;
use std::time::Duration;

use serde_json::{Value, json};

use super::admissions::{direct_admission, volume_of, wait_for_admissions};
use super::fixture::{Cluster, Mode};
use super::machine;
use super::numbers::{Counter, Numbers};
use crate::fixture::kubernetes::in_release;
use crate::fixture::objects::{Objects, USERS, pod_at};

/// Longer than a node waits for kubelet before it removes a staging mount itself.
const PATIENCE: Duration = Duration::from_secs(15);

fn cluster() -> Cluster {
    Cluster::bare().with_release(Mode::Direct, &[])
}

/// Removes the pod's object at once, while its container still runs.
fn delete_by_force(objects: &Objects, pod: &Counter) {
    let now = json!({"gracePeriodSeconds": 0});
    let deleted = objects.try_send("DELETE", &pod_at(&pod.name), Some(&now));
    deleted.unwrap();
}

/// Waits until a pod is told that another node has its volume. It must not have written, and the holder must go on.
fn assert_held(objects: &Objects, waiting: &Counter, holder: &Counter) {
    let selector = format!(
        "involvedObject.name={},reason=HeldByAnotherNode",
        waiting.name
    );
    let events = format!("{USERS}/events?fieldSelector={selector}");
    let message = objects.wait_for(&events, "told who has the volume", |events| {
        events["items"][0]["message"].as_str().map(str::to_owned)
    });
    assert!(message.contains(holder.node), "{message}");
    holder.wait_for_progress();
    assert_eq!(waiting.acknowledged(), 0);
}

/// Waits until the node's admission is ending, or active. Returns its ID.
fn wait_for_admission(
    objects: &Objects,
    numbers: &Numbers<'_>,
    node: &str,
    is_ending: bool,
) -> Value {
    let volume = volume_of(&numbers.bound());
    objects.wait_for(&volume, &format!("ending: {is_ending}"), |volume| {
        let direct = direct_admission(volume, node)?;
        ((direct["ending"] == true) == is_ending).then(|| direct["id"].clone())
    })
}

/// Replaces the driver's pod on a node, and waits until the new one is ready.
fn replace_driver(cluster: &Cluster, node: &str) {
    let pods = in_release("/api/v1", "pods");
    let selector = format!(
        "labelSelector=app.kubernetes.io/component=node&fieldSelector=spec.nodeName={node}"
    );
    let old = &cluster.objects.items(&format!("{pods}?{selector}"))[0]["metadata"];
    let name = old["name"].as_str().unwrap();
    cluster.objects.delete(&format!("{pods}/{name}"));
    cluster.wait_for_drivers(&[old["uid"].clone()]);
}

/// Two pods on two nodes: the second waits for the first, also when that is deleted by force.
fn take_turns(objects: &Objects, numbers: &mut Numbers<'_>) {
    let first = numbers.run("node0");
    let second = numbers.create("node1");
    assert_held(objects, &second, &first);
    objects.delete(&pod_at(&first.name));
    numbers.wait_until_writing(&second);

    let third = numbers.create("node0");
    assert_held(objects, &third, &second);
    delete_by_force(objects, &second);
    numbers.wait_until_writing(&third);
}

#[test]
fn rule_04_pods_on_two_nodes_take_turns_with_a_block_a_raw_and_a_filesystem_volume() {
    let cluster = cluster();
    let objects = &cluster.objects;
    thread::scope(|scope| {
        for (claim, class, fields) in [
            ("block", "zvolt-ext4", json!({})),
            ("raw", "zvolt-raw", json!({"volumeMode": "Block"})),
            ("shared", "zvolt-shared", json!({})),
        ] {
            scope.spawn(move || {
                let mut numbers = Numbers::new(objects, claim, class, fields);
                take_turns(objects, &mut numbers);
                numbers.finish();
            });
        }
    });
    cluster.assert_clean();
}

#[test]
fn rule_04_a_pod_that_writes_keeps_its_volume_without_its_object_its_kubelet_and_its_driver() {
    let cluster = cluster();
    let objects = &cluster.objects;
    let mut numbers = Numbers::new(objects, "kept", "zvolt-ext4", json!({}));

    // A new driver knows nothing but what the kernel has.
    let first = numbers.run("node0");
    let second = numbers.create("node1");
    replace_driver(&cluster, "node0");
    assert_held(objects, &second, &first);

    // Without its kubelet, nothing stops the pod whose object is gone.
    machine::stop_kubelet("node0");
    delete_by_force(objects, &first);
    wait_for_admission(objects, &numbers, "node0", true);
    thread::sleep(PATIENCE);
    assert_held(objects, &second, &first);
    wait_for_admissions(objects, &numbers.bound(), &["node0"]);

    // kubelet comes back without knowing the pod, and may never call NodeUnstageVolume.
    machine::start_kubelet("node0");
    numbers.wait_until_writing(&second);

    // A pod comes back on the same node as soon as that of a StatefulSet would.
    objects.delete_and_wait(&pod_at(&second.name));
    let third = numbers.run("node1");

    // The same while the release surely is under way. The old pod stops writing, because pods of one node may share the volume.
    third.stop_writing();
    machine::stop_kubelet("node1");
    delete_by_force(objects, &third);
    let ending = wait_for_admission(objects, &numbers, "node1", true);
    let fourth = numbers.create("node1");
    assert_ne!(
        wait_for_admission(objects, &numbers, "node1", false),
        ending
    );
    machine::start_kubelet("node1");
    numbers.wait_until_writing(&fourth);

    // No word about an earlier admission may fence it later.
    thread::sleep(PATIENCE);
    numbers.finish();
    cluster.assert_clean();
}
