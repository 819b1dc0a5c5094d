//! The life of a claim and its volume, and how long each part takes.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use zvolt_lab::install::DRIVER;
use zvolt_lab::quote;

use super::admissions::assert_exported_only_to;
use super::fixture::Cluster;
use super::kubelet::{ATTACHMENTS, Pod};
use crate::cluster::closed::Login;
use crate::fixture::drivers::CHANNEL_DIR;
use crate::fixture::kubernetes::{Attach, driver_objects, in_release};
use crate::fixture::machines::{lab, read_data};
use crate::fixture::objects::{Bound, GROUPS, Objects, SNAPSHOTS, claim_at, volume_at};

const CLASS: &str = "zvolt-immediate";
const GIB: u64 = 1 << 30;

fn property(handle: &str, name: &str) -> String {
    let script = format!("zfs get -H -p -o value {name} tank/csi/block/{handle}");
    let value = lab().vm("storage0").ok(&script).unwrap();
    value.trim().to_owned()
}

fn grow(objects: &Objects, pod: &Pod) {
    let change = json!({"spec": {"resources": {"requests": {"storage": "2Gi"}}}});
    objects.patch(&claim_at(&pod.volume.claim), &change);
    objects.wait_for(&volume_at(&pod.volume.volume), "grown", |volume| {
        (volume["spec"]["capacity"]["storage"] == "2Gi").then_some(())
    });
    let volume = objects.get(&driver_objects(&format!("volumes/{}", pod.volume.handle)));
    assert_eq!(volume["spec"]["capacity"], 2 * GIB);
    assert_eq!(
        property(&pod.volume.handle, "volsize"),
        (2 * GIB).to_string()
    );
    pod.grow("2Gi");
    assert!(pod.bytes() > 3 * GIB / 2, "the filesystem has grown");
}

/// Kubernetes has them since 1.34.
fn has_attributes_classes(objects: &Objects) -> bool {
    let kinds = objects.get("/apis/storage.k8s.io/v1");
    let mut kinds = kinds["resources"].as_array().unwrap().iter();
    kinds.any(|kind| kind["kind"] == "VolumeAttributesClass")
}

/// Changes the VolumeAttributesClass of a claim from `zvolt-throughput` to `zvolt-latency`.
fn modify(objects: &Objects, bound: &Bound) {
    assert_eq!(property(&bound.handle, "logbias"), "throughput");
    assert_eq!(property(&bound.handle, "compression"), "zstd");
    let change = json!({"spec": {"volumeAttributesClassName": "zvolt-latency"}});
    objects.patch(&claim_at(&bound.claim), &change);
    objects.wait_for(&claim_at(&bound.claim), "modified", |claim| {
        let current = &claim["status"]["currentVolumeAttributesClassName"];
        (current == "zvolt-latency").then_some(())
    });
    assert_eq!(property(&bound.handle, "logbias"), "latency");
}

fn wait_until_ready(objects: &Objects, target: &str) {
    objects.wait_for(target, "ready to use", |snapshot| {
        (snapshot["status"]["readyToUse"] == true).then_some(())
    });
}

/// Takes a VolumeSnapshot of a claim, and returns its path once it is ready.
pub(crate) fn snapshot(objects: &Objects, name: &str, claim: &str) -> String {
    let snapshot = json!({
        "apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshot",
        "metadata": {"name": name},
        "spec": {
            "volumeSnapshotClassName": "zvolt",
            "source": {"persistentVolumeClaimName": claim},
        },
    });
    objects.create(SNAPSHOTS, &snapshot);
    let target = format!("{SNAPSHOTS}/{name}");
    wait_until_ready(objects, &target);
    target
}

/// The spec of a claim for a copy.
fn copy_of(group: Option<&str>, kind: &str, name: &str) -> Value {
    let mut source = json!({"kind": kind, "name": name});
    if let Some(group) = group {
        source["apiGroup"] = group.into();
    }
    json!({"dataSource": source, "resources": {"requests": {"storage": "2Gi"}}})
}

/// Kubelet passes this list to the nodes, which connect ahead by it.
fn wait_for_portals(objects: &Objects) {
    let target = format!("{}/zvolt-portals", in_release("/api/v1", "configmaps"));
    let portal = format!("{}:4420\n", lab().vm("storage0").ipv4());
    objects.wait_for(&target, "filled in by the controller", |map| {
        let listed = map["data"]["everywhere"].as_str()?;
        listed.contains(&portal).then_some(())
    });
}

#[test]
fn a_claim_is_served_expanded_modified_copied_and_deleted() {
    let cluster = Cluster::fresh(1);
    assert!(!cluster.is_attach_required, "direct attach is the default");
    live(&cluster);
}

#[test]
fn a_claim_is_served_expanded_modified_copied_and_deleted_with_the_attacher() {
    live(&Cluster::fresh_in(Attach::Attacher, 1));
}

fn live(cluster: &Cluster) {
    let objects = &cluster.objects;
    wait_for_portals(objects);
    let can_modify = has_attributes_classes(objects);
    let class = match can_modify {
        true => json!({"volumeAttributesClassName": "zvolt-throughput"}),
        false => json!({}),
    };
    objects.claim("data", CLASS, class);
    let bound = objects.bound("data");
    let pod = Pod::run(cluster, "data", "node0");
    let first = assert_exported_only_to(&bound.handle, "node0");
    assert!(
        !Login::of(pod.vm()).keys.is_empty(),
        "closed is the default"
    );
    let attachments = objects.items(ATTACHMENTS).len();
    assert_eq!(attachments, usize::from(cluster.is_attach_required));
    let sum = pod.write();
    grow(objects, &pod);
    if can_modify {
        modify(objects, &bound);
    }
    let taken = snapshot(objects, "taken", "data");
    let group = Some("snapshot.storage.k8s.io");
    objects.claim("restored", CLASS, copy_of(group, "VolumeSnapshot", "taken"));
    objects.claim(
        "clone",
        CLASS,
        copy_of(None, "PersistentVolumeClaim", "data"),
    );
    let copies = ["restored", "clone"].map(|name| objects.bound(name));
    for copy in &copies {
        let pod = Pod::run(cluster, &copy.claim, "node1");
        assert_eq!(pod.read(), sum, "{}", copy.claim);
        pod.stop();
    }
    pod.stop();
    let moved = Pod::run(cluster, "data", "node1");
    assert_eq!(moved.read(), sum, "node1 must read what node0 wrote");
    assert_ne!(
        assert_exported_only_to(&bound.handle, "node1"),
        first,
        "each node gets identifiers of its own"
    );
    moved.stop();
    objects.delete_claim(&bound);
    objects.delete_and_wait(&taken);
    for copy in &copies {
        objects.delete_claim(copy);
    }
    cluster.assert_clean();
}

#[test]
fn a_volume_is_attached_by_hand_with_its_volume_attachment() {
    let cluster = Cluster::fresh_in(Attach::Attacher, 1);
    let objects = &cluster.objects;
    objects.claim("data", CLASS, json!({}));
    let bound = objects.bound("data");
    let pod = Pod::run(&cluster, "data", "node0");
    let sum = pod.write();
    pod.unmount();

    let (vm, handle) = (pod.vm(), &bound.handle);
    let attachment = quote(&objects.get(&pod.attachment_at()).to_string());
    let attach = format!("{DRIVER} attach {handle} /mnt --context - --tickets-from {CHANNEL_DIR}");
    vm.ok(&format!("printf %s {attachment} | {attach}"))
        .unwrap();
    assert_eq!(read_data(vm, "/mnt"), sum);
    vm.ok(&format!("{DRIVER} detach {handle} /mnt")).unwrap();

    pod.delete();
    objects.delete_claim(&bound);
    cluster.assert_clean();
}

#[test]
fn a_group_snapshot_of_claims_is_of_one_transaction_group() {
    let cluster = Cluster::fresh(1);
    let objects = &cluster.objects;
    let claims = ["one", "two"];
    for name in claims {
        objects.claim(name, CLASS, json!({}));
    }
    let bound = claims.map(|name| objects.bound(name));
    let group = json!({
        "apiVersion": "groupsnapshot.storage.k8s.io/v1", "kind": "VolumeGroupSnapshot",
        "metadata": {"name": "both"},
        "spec": {
            "volumeGroupSnapshotClassName": "zvolt",
            "source": {"selector": {"matchLabels": {"group": "together"}}},
        },
    });
    objects.create(GROUPS, &group);
    let target = format!("{GROUPS}/both");
    wait_until_ready(objects, &target);
    objects.wait_for(
        SNAPSHOTS,
        "snapshots of both claims that are ready",
        |listed| {
            let items = listed["items"].as_array()?;
            let is_ready = |item: &Value| item["status"]["readyToUse"] == true;
            (items.len() == 2 && items.iter().all(is_ready)).then_some(())
        },
    );
    assert_eq!(
        objects.items(&driver_objects("snapshots")).len(),
        1,
        "the group is one object"
    );
    let list = "zfs list -H -t snapshot -o createtxg -r tank/csi/block";
    let txgs = lab().vm("storage0").ok(list).unwrap();
    let txgs: Vec<&str> = txgs.split_whitespace().collect();
    assert_eq!(txgs.len(), 2);
    assert_eq!(txgs[0], txgs[1], "they are of different transaction groups");
    objects.delete_and_wait(&target);
    objects.wait_for(SNAPSHOTS, "deleted with their group", |listed| {
        listed["items"].as_array()?.is_empty().then_some(())
    });
    for one in &bound {
        objects.delete_claim(one);
    }
    cluster.assert_clean();
}

/// How long each call with this name took, as the driver has recorded it, the first call first.
fn call_durations(cluster: &Cluster, handle: &str, name: &str) -> Vec<Duration> {
    let all = cluster.replicas[0].csi.operations(handle).unwrap();
    let calls = all.iter().filter(|operation| operation.name == name);
    calls
        .map(|call| Duration::from_nanos(call.total_nanos))
        .collect()
}

/// Measures how long a claim takes until its volume is attached to a node.
fn measure(cluster: &Cluster, name: &str) {
    let objects = &cluster.objects;
    let begin = Instant::now();
    objects.claim(name, CLASS, json!({}));
    let volume = objects.bound(name);
    let bound = begin.elapsed();
    let begin = Instant::now();
    let pod = Pod::create(cluster, name, name, "node0");
    pod.publish_context();
    let attached = begin.elapsed();
    let created = call_durations(cluster, &volume.handle, "CreateVolume");
    assert_eq!(created.len(), 1, "external-provisioner must call it once");
    // external-attacher may repeat the call before it has seen its own writes.
    let published = call_durations(cluster, &volume.handle, "ControllerPublishVolume");
    assert!(created[0] < bound && published[0] < attached);
    crate::print_uncaptured(&format!(
        "the claim was bound after {bound:?} (CreateVolume took {:?}), and the pod attached after {attached:?} (ControllerPublishVolume took {published:?})",
        created[0],
    ));
    pod.delete();
    objects.delete_claim(&volume);
}

#[test]
fn a_volume_is_requested_once_and_the_time_in_the_driver_is_measured() {
    let cluster = Cluster::fresh_in(Attach::Attacher, 1);
    for round in 0..5 {
        measure(&cluster, &format!("timed-{round}"));
    }
    cluster.assert_clean();
}
