//! Every kind of volume and of claim.

use serde_json::{Value, json};
use zvolt_lab::durability::Writer;
use zvolt_lab::quote;

use super::writer::{finish_writer, last_number, start_writer, write_unsynced};
use super::{
    A_WHILE, assert_stays_with, new_claim, new_claim_of, run_on, scenarios, wait_until_ending,
};
use crate::claims::admissions::{exports, mapping, volume_of, wait_until_fenced};
use crate::claims::fixture::Cluster;
use crate::claims::kubelet::{Pod, pod_object};
use crate::fixture::kubernetes::{
    Attach, DRIVER, NAMESPACE, delete_pod, driver_objects, in_release,
};
use crate::fixture::machines::lab;
use crate::fixture::objects::{Bound, USERS, claim_at, volume_at};
use crate::fixture::processes::zvolt_command;

/// The Secret by which nodes authenticate.
const SECRET: &str = "zvolt-claims-nodes";
const SECRET_ENTRY: (&str, &str) = ("first", "a secret of more than 32 bytes, for tests");
/// The folder on storage0 for keys and secrets.
const KEYS: &str = "/etc/zvolt-claims";

pub(super) fn cluster() -> Cluster {
    let class = |name: &str, mut parameters: Value| {
        parameters["pool"] = "tank".into();
        json!({"name": name, "volumeBindingMode": "Immediate", "parameters": parameters})
    };
    let mut retained = class("retained", json!({}));
    retained["reclaimPolicy"] = "Retain".into();
    // The scenario that needs this pool creates it.
    let mut hung = class("hung", json!({}));
    hung["parameters"]["pool"] = "hung".into();
    let classes = json!([
        class("zvolt-immediate", json!({})),
        class("per-volume", json!({"attach": "per-volume"})),
        class(
            "shared",
            json!({"type": "filesystem", "nfsExportCIDRs": "10.77.0.0/24"})
        ),
        class(
            "private",
            json!({"type": "filesystem", "nfsExportCIDRs": "10.77.0.0/24", "uid": "1000", "mode": "0700"})
        ),
        class(
            "group",
            json!({"type": "filesystem", "nfsExportCIDRs": "10.77.0.0/24", "gid": "1000", "mode": "2770"})
        ),
        class("encrypted", json!({"encryption": "file/first"})),
        // It names the Secret, like a class from before the installation was closed.
        class(
            "authenticated",
            json!({
                "authentication": "chap",
                "csi.storage.k8s.io/node-stage-secret-name": SECRET, "csi.storage.k8s.io/node-stage-secret-namespace": NAMESPACE,
                "csi.storage.k8s.io/node-publish-secret-name": SECRET, "csi.storage.k8s.io/node-publish-secret-namespace": NAMESPACE,
            })
        ),
        retained,
        hung,
    ]);
    let classes = format!("storageClasses={classes}");
    let secret = format!("authentication.secret={SECRET}");
    let values = ["--set-json", &classes, "--set", &secret];
    Cluster::fresh_with(Attach::Direct, 1, &values)
}

#[test]
fn every_kind_of_volume_is_admitted_and_released() {
    let all = scenarios![
        a_raw_device_is_kept_while_it_is_published,
        two_nodes_write_over_nfs_and_one_leaves,
        two_nodes_read_a_read_only_claim,
        a_claim_for_one_pod_moves,
        a_volume_with_a_subsystem_of_its_own_moves,
        an_ephemeral_volume_outlives_its_pod_until_the_unmount,
        a_claim_that_only_has_the_name_of_an_ephemeral_one_is_not_admitted,
        a_retained_volume_is_not_admitted_for_a_later_claim_of_the_same_name,
        an_imported_volume_moves,
        a_promoted_volume_keeps_its_claim,
        volumes_with_a_key_and_with_authentication_move,
        a_pod_on_a_node_without_the_driver_gets_no_admission,
        the_storage_host_uses_a_zvol_itself,
    ];
    run_on(cluster(), all);
}

/// Lets a pod write, and hands the volume to one that waits on another node. The first pod's object is gone before its unmount.
fn hand_over(cluster: &Cluster, first: &Pod, next_node: &str) {
    let writer = start_writer(first);
    let name = format!("after-{}", first.name);
    let next = Pod::create(cluster, &name, &first.volume.claim, next_node);
    first.remove_object();
    wait_until_ending(first);
    assert_stays_with(&cluster.objects, &first.volume, &[first.node], A_WHILE);
    writer.finish().unwrap();
    let last = write_unsynced(first);
    first.unmount();
    next.mount();
    assert_eq!(last_number(&next), last);
    next.stop();
}

fn mapping_of(pod: &Pod) -> Value {
    let volume = pod.objects().get(&volume_of(&pod.volume.handle));
    mapping(&volume, pod.node).unwrap().clone()
}

fn a_raw_device_is_kept_while_it_is_published(cluster: &mut Cluster) {
    let raw = json!({"volumeMode": "Block"});
    let volume = new_claim_of(cluster, "raw", "zvolt-immediate", raw);
    let first = Pod::run(cluster, "raw", "node0");
    let next = Pod::create(cluster, "after-raw", "raw", "node1");
    first.remove_object();
    wait_until_ending(&first);
    // Nothing has the device open, but a container that runs may open it at any time.
    assert_stays_with(&cluster.objects, &volume, &["node0"], A_WHILE);
    let write = format!("test -b {0} && seq 100000 > {0}", first.target());
    first.vm().ok(&write).unwrap();
    first.unmount();
    next.mount();
    let read = format!("cmp <(seq 100000) <(head -n 100000 {})", next.target());
    next.vm().ok(&read).unwrap();
    next.stop();
    cluster.objects.delete_claim(&volume);
}

fn two_nodes_write_over_nfs_and_one_leaves(cluster: &mut Cluster) {
    let many = json!({"accessModes": ["ReadWriteMany"]});
    let volume = new_claim_of(cluster, "shared", "shared", many);
    let [leaving, staying] = ["node0", "node1"].map(|node| Pod::run(cluster, "shared", node));
    let folder = format!("{}/other", staying.target());
    staying.vm().ok(&format!("mkdir {folder}")).unwrap();
    let other = Writer::resume(staying.vm(), "other", &folder).unwrap();
    let writer = start_writer(&leaving);
    leaving.remove_object();
    wait_until_ending(&leaving);
    assert_stays_with(&cluster.objects, &volume, &["node0", "node1"], A_WHILE);
    let last = writer.finish().unwrap().confirmed;
    // Without NodeUnstageVolume.
    leaving.unpublish().unwrap();
    wait_until_fenced(&cluster.objects, &volume.handle, "node0");
    let written = other.finish().unwrap();
    assert_eq!(last_number(&staying), last);
    staying.stop();
    let reader = Pod::run(cluster, "shared", "node0");
    let folder = format!("{}/other", reader.target());
    written.check(reader.vm(), &folder).unwrap();
    reader.stop();
    cluster.objects.delete_claim(&volume);
}

fn two_nodes_read_a_read_only_claim(cluster: &mut Cluster) {
    let source = new_claim(cluster, "source");
    let pod = Pod::run(cluster, "source", "node0");
    let last = write_unsynced(&pod);
    pod.stop();
    let copy = json!({
        "accessModes": ["ReadOnlyMany"],
        "dataSource": {"kind": "PersistentVolumeClaim", "name": "source"},
    });
    let copy = new_claim_of(cluster, "readers", "zvolt-immediate", copy);
    // The pods do not ask for a read-only mount: the access mode alone must protect the volume (rule 5).
    let readers = ["node0", "node1"].map(|node| Pod::run(cluster, "readers", node));
    for reader in &readers {
        assert_eq!(mapping_of(reader)["readOnly"], true);
        assert_eq!(last_number(reader), last);
        let write = format!("touch {}/new", reader.target());
        let refused = reader.vm().run(&write).unwrap();
        assert!(refused.stderr.contains("Read-only"), "{refused:?}");
    }
    for reader in readers {
        reader.stop();
    }
    cluster.objects.delete_claim(&copy);
    cluster.objects.delete_claim(&source);
}

/// The scheduler places the next pod as soon as the object of the first is gone.
fn a_claim_for_one_pod_moves(cluster: &mut Cluster) {
    let one = json!({"accessModes": ["ReadWriteOncePod"]});
    let volume = new_claim_of(cluster, "single", "zvolt-immediate", one);
    let first = Pod::run(cluster, "single", "node0");
    let mode = &mapping_of(&first)["accessMode"];
    assert_eq!(mode, "SingleNodeSingleWriter");
    let last = write_unsynced(&first);
    first.remove_object();
    let next = Pod::create(cluster, "after-single", "single", "node1");
    assert_stays_with(&cluster.objects, &volume, &["node0"], A_WHILE);
    first.unmount();
    next.mount();
    assert_eq!(last_number(&next), last);
    next.stop();
    cluster.objects.delete_claim(&volume);
}

fn a_volume_with_a_subsystem_of_its_own_moves(cluster: &mut Cluster) {
    let volume = new_claim_of(cluster, "own", "per-volume", json!({}));
    hand_over(cluster, &Pod::run(cluster, "own", "node0"), "node1");
    cluster.objects.delete_claim(&volume);
}

/// Creates a pod on node0 with a generic ephemeral volume, whose claim has the name `<pod>-data`.
fn create_ephemeral_pod(cluster: &Cluster, name: &str) {
    let mut pod = pod_object(name, "", None);
    pod["spec"]["nodeName"] = "node0".into();
    pod["spec"]["volumes"][0] = json!({"name": "data", "ephemeral": {"volumeClaimTemplate": {"spec": {
        "accessModes": ["ReadWriteOnce"], "storageClassName": "zvolt-immediate",
        "resources": {"requests": {"storage": "64Mi"}},
    }}}});
    cluster.objects.create(&format!("{USERS}/pods"), &pod);
}

/// Kubernetes deletes the claim with its pod, and no VolumeAttachment holds the provisioner back.
fn an_ephemeral_volume_outlives_its_pod_until_the_unmount(cluster: &mut Cluster) {
    let objects = &cluster.objects;
    create_ephemeral_pod(cluster, "brief");
    let pod = Pod::scheduled(cluster, "brief", "brief-data");
    pod.mount();
    let writer = start_writer(&pod);
    pod.remove_object();
    objects.wait_until_gone(&claim_at("brief-data"));
    let refusals = format!(
        "/api/v1/events?fieldSelector=involvedObject.name={}",
        pod.volume.volume
    );
    objects.wait_for(&refusals, "about a deletion that has failed", |listed| {
        let mut events = listed["items"].as_array()?.iter();
        events
            .any(|e| e["reason"] == "VolumeFailedDelete")
            .then_some(())
    });
    assert_stays_with(objects, &pod.volume, &["node0"], A_WHILE);
    finish_writer(writer, &pod);
    pod.unmount();
    objects.wait_until_gone(&volume_at(&pod.volume.volume));
    objects.wait_until_gone(&volume_of(&pod.volume.handle));
}

fn a_claim_that_only_has_the_name_of_an_ephemeral_one_is_not_admitted(cluster: &mut Cluster) {
    let volume = new_claim(cluster, "namesake-data");
    create_ephemeral_pod(cluster, "namesake");
    assert_stays_with(&cluster.objects, &volume, &[], A_WHILE);
    delete_pod(&cluster.objects, "namesake");
    cluster.objects.delete_claim(&volume);
}

fn a_retained_volume_is_not_admitted_for_a_later_claim_of_the_same_name(cluster: &mut Cluster) {
    let objects = &cluster.objects;
    let old = new_claim_of(cluster, "again", "retained", json!({}));
    objects.delete_and_wait(&claim_at("again"));

    // The PersistentVolume still names this claim, and the claim names it, but Kubernetes does not bind them.
    objects.claim("again", "retained", json!({"volumeName": old.volume}));
    let mut pod = pod_object("unbound", "again", None);
    pod["spec"]["nodeName"] = "node0".into();
    objects.create(&format!("{USERS}/pods"), &pod);
    assert_stays_with(objects, &old, &[], A_WHILE);
    delete_pod(objects, "unbound");
    objects.delete_and_wait(&claim_at("again"));

    let new = new_claim(cluster, "again");
    assert_ne!(new.handle, old.handle);
    let pod = Pod::run(cluster, "again", "node0");
    assert_stays_with(objects, &old, &[], A_WHILE);
    pod.stop();
    objects.delete_claim(&new);
    let delete = json!({"spec": {"persistentVolumeReclaimPolicy": "Delete"}});
    objects.patch(&volume_at(&old.volume), &delete);
    objects.wait_until_gone(&volume_at(&old.volume));
}

fn imported_claim(cluster: &Cluster, class: &str) -> Bound {
    const ZVOL: &str = "tank/old/imported";
    let (objects, storage) = (&cluster.objects, lab().vm("storage0"));
    let make = format!(
        "zfs destroy -r tank/old 2>/dev/null; zfs create -p -V 64M {ZVOL} && udevadm settle && mkfs.ext4 -q /dev/zvol/{ZVOL} && \
         udevadm settle"
    );
    storage.ok(&make).unwrap();
    let import = json!({
        "apiVersion": format!("{DRIVER}/v1alpha1"), "kind": "VolumeImport", "metadata": {"name": "imported"},
        "spec": {
            "backendPath": ZVOL, "ownerNode": "storage0", "storageClassName": class,
            "claim": {"namespace": "default", "name": "imported"},
        },
    });
    objects.create(&driver_objects("volumeimports"), &import);
    let handle = objects.wait_for(
        &driver_objects("volumeimports/imported"),
        "Ready",
        |found| {
            found["status"]
                .get("volumeHandle")
                .filter(|handle| *handle != "")
                .cloned()
        },
    );
    new_claim_of(cluster, "imported", class, json!({"volumeName": handle}))
}

fn a_promoted_volume_keeps_its_claim(cluster: &mut Cluster) {
    let objects = &cluster.objects;
    let old = imported_claim(cluster, "per-volume");
    let uid = || objects.get(&claim_at("imported"))["metadata"]["uid"].clone();
    let before = uid();
    let pod = Pod::run(cluster, "imported", "node0");
    let sum = pod.write();
    pod.stop();
    for _ in 0..2 {
        let output = zvolt_command(NAMESPACE, "volume promote default/imported")
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    let new = objects.bound("imported");
    assert_eq!((uid(), &new.volume), (before, &old.volume));
    assert_eq!(objects.find(&volume_of(&old.handle)), None);
    let spec = &objects.get(&volume_of(&new.handle))["spec"];
    assert_eq!(
        [&spec["provenance"], &spec["attach"]],
        ["Dynamic", "per-volume"]
    );
    let source = json!({"dataSource": {"kind": "PersistentVolumeClaim", "name": "imported"}});
    let clone = new_claim_of(cluster, "clone", "per-volume", source);
    for claim in ["imported", "clone"] {
        let pod = Pod::run(cluster, claim, "node1");
        assert_eq!(pod.read(), sum);
        pod.stop();
    }
    objects.delete_claim(&clone);
    let delete = json!({"spec": {"persistentVolumeReclaimPolicy": "Delete"}});
    objects.patch(&volume_at(&new.volume), &delete);
    objects.delete_claim(&new);
    lab().vm("storage0").ok("zfs destroy tank/old").unwrap();
}

fn an_imported_volume_moves(cluster: &mut Cluster) {
    let objects = &cluster.objects;
    let storage = lab().vm("storage0");
    let Bound { volume, handle, .. } = imported_claim(cluster, "old");
    hand_over(cluster, &Pod::run(cluster, "imported", "node0"), "node1");
    for target in [
        claim_at("imported"),
        driver_objects("volumeimports/imported"),
        volume_at(&volume),
        volume_of(&handle),
    ] {
        objects.delete_and_wait(&target);
    }
    // The agent closes the zvol in the background, and udev may read it then.
    let destroy = "for _ in {1..30}; do zfs destroy -r tank/old && exit; sleep 1; done; exit 1";
    storage.ok(destroy).unwrap();
}

fn volumes_with_a_key_and_with_authentication_move(cluster: &mut Cluster) {
    let (entry, text) = SECRET_ENTRY;
    let files = format!(
        "mkdir -p {KEYS}/keys {KEYS}/nodes && echo {} > {KEYS}/keys/first && echo {} > {KEYS}/nodes/{entry}",
        "5a".repeat(32),
        quote(text)
    );
    cluster.agent.vm().ok(&files).unwrap();
    cluster.agent.stop().unwrap();
    let agent = cluster
        .agent
        .clone()
        .with_key_files(&format!("{KEYS}/keys"));
    cluster.agent = agent.with_node_secrets(&format!("{KEYS}/nodes"));
    cluster.agent.start().unwrap();
    let secrets = in_release("/api/v1", "secrets");
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": {"name": SECRET}, "stringData": {entry: text},
    });
    cluster.objects.delete(&format!("{secrets}/{SECRET}"));
    cluster.objects.create(&secrets, &secret);
    for (class, field) in [
        ("encrypted", "encryptionKeyRef"),
        ("authenticated", "authentication"),
    ] {
        let volume = new_claim_of(cluster, class, class, json!({}));
        let spec = &cluster.objects.get(&volume_of(&volume.handle))["spec"];
        assert!(spec[field].is_string(), "{spec:#}");
        hand_over(cluster, &Pod::run(cluster, class, "node0"), "node1");
        cluster.objects.delete_claim(&volume);
    }
    cluster.objects.delete(&format!("{secrets}/{SECRET}"));
}

/// Such a node could never say that it has let go.
fn a_pod_on_a_node_without_the_driver_gets_no_admission(cluster: &mut Cluster) {
    let volume = new_claim(cluster, "astray");
    let astray = Pod::placed(cluster, "astray", "astray", "storage0");
    assert_stays_with(&cluster.objects, &volume, &[], A_WHILE);
    // Nor does it keep the volume from a younger pod.
    Pod::run(cluster, "astray", "node0").stop();
    astray.remove_object();
    assert_stays_with(&cluster.objects, &volume, &[], A_WHILE);
    cluster.objects.delete_claim(&volume);
}

/// No target stands between this node and the zvol, so only its word keeps the next one from a second writer.
fn the_storage_host_uses_a_zvol_itself(cluster: &mut Cluster) {
    cluster.start_node("storage0");
    let volume = new_claim(cluster, "local");
    let pod = Pod::run(cluster, "local", "storage0");
    let source = format!("findmnt --noheadings --output SOURCE {}", pod.target());
    let source = pod.vm().ok(&source).unwrap();
    assert!(source.starts_with("/dev/zd"), "{source}");
    hand_over(cluster, &pod, "node0");

    // The same without NodeUnstageVolume.
    let pod = Pod::run(cluster, "local", "storage0");
    let last = write_unsynced(&pod);
    pod.unpublish().unwrap();
    pod.remove_object();
    let next = Pod::run(cluster, "local", "node1");
    assert_eq!(last_number(&next), last);
    next.stop();
    assert_eq!(exports(&volume.handle), []);
    cluster.objects.delete_claim(&volume);
}
