//! A volume goes from one pod to the next, in the orders that kubelet and users can bring about.

use std::thread;
use std::time::Duration;

use serde_json::json;

use super::writer::{finish_writer, last_number, start_writer, write_unsynced};
use super::{
    A_WHILE, PAST_THE_GRACE, assert_stage_waits, assert_stays_with, new_claim, run, scenarios,
    wait_for_event, wait_until_active, wait_until_ending, wait_until_staging_is_removed,
};
use crate::claims::admissions::{assert_exported_only_to, wait_until_fenced};
use crate::claims::fixture::Cluster;
use crate::claims::kubelet::Pod;
use crate::fixture::objects::pod_at;

#[test]
fn rule_04_the_next_node_waits_until_the_last_has_let_go() {
    run(scenarios![
        a_second_node_waits_in_its_stage_and_is_told_who_has_the_volume,
        a_pod_whose_object_is_gone_keeps_its_volume_until_the_unmount,
        a_node_removes_the_staging_mount_that_kubelet_forgets,
        a_filesystem_that_is_in_use_without_a_mount_point_is_not_released,
        an_admission_lasts_until_the_last_pod_of_its_node_has_ended,
    ]);
}

#[test]
fn rule_04_a_pod_that_comes_back_during_the_release_is_not_fenced() {
    run(scenarios![
        back_while_the_volume_is_staged,
        back_while_the_nodes_word_is_on_its_way,
        back_after_the_fence_with_a_kubelet_that_does_not_stage,
        back_at_any_moment_after_the_unstage,
    ]);
}

fn a_second_node_waits_in_its_stage_and_is_told_who_has_the_volume(cluster: &mut Cluster) {
    let volume = new_claim(cluster, "wanted");
    let first = Pod::run(cluster, "wanted", "node0");
    let writer = start_writer(&first);
    let uuid = assert_exported_only_to(&volume.handle, "node0");
    let impatient = Pod::create(cluster, "impatient", "wanted", "node1");
    assert_stage_waits(&impatient);
    impatient.remove_object();

    let second = Pod::create(cluster, "second", "wanted", "node1");
    let last = thread::scope(|scope| {
        let stage = scope.spawn(|| second.stage());
        let holder = format!("default/{}", first.name);
        wait_for_event(&second, "HeldByAnotherNode", &["node0", &holder]);
        assert_eq!(assert_exported_only_to(&volume.handle, "node0"), uuid);
        let last = writer.finish().unwrap().confirmed;
        assert!(!stage.is_finished());
        first.stop();
        stage.join().unwrap().expect("the same call succeeds");
        last
    });
    second.publish().unwrap();
    assert_eq!(last_number(&second), last);
    assert_ne!(assert_exported_only_to(&volume.handle, "node1"), uuid);
    let traced = cluster.nodes["node1"].operations(&volume.handle).unwrap();
    let mut waits = traced.iter().filter(|op| op.name == "node.await-admission");
    assert!(waits.any(|wait| wait.error.is_empty()), "{traced:#?}");
    second.stop();
    cluster.objects.delete_claim(&volume);
}

/// `kubectl delete --force` removes the object while the containers run.
fn a_pod_whose_object_is_gone_keeps_its_volume_until_the_unmount(cluster: &mut Cluster) {
    let volume = new_claim(cluster, "forced");
    let first = Pod::run(cluster, "forced", "node0");
    let writer = start_writer(&first);
    first.remove_object();
    let next = Pod::create(cluster, "next", "forced", "node1");
    wait_until_ending(&first);
    assert_stays_with(&cluster.objects, &volume, &["node0"], PAST_THE_GRACE);
    wait_for_event(&next, "HeldByAnotherNode", &["node0", "let go"]);
    writer.finish().unwrap();
    let last = write_unsynced(&first);
    first.unmount();
    next.mount();
    assert_eq!(last_number(&next), last);
    next.stop();
    cluster.objects.delete_claim(&volume);
}

/// After a restart, kubelet may never call NodeUnstageVolume.
fn a_node_removes_the_staging_mount_that_kubelet_forgets(cluster: &mut Cluster) {
    let volume = new_claim(cluster, "forgotten");
    let first = Pod::run(cluster, "forgotten", "node0");
    let last = write_unsynced(&first);
    first.unpublish().unwrap();
    first.remove_object();
    let next = Pod::run(cluster, "forgotten", "node1");
    assert_eq!(last_number(&next), last);
    wait_until_staging_is_removed(&first);
    let writer = start_writer(&next);
    first.unstage().expect("a late call succeeds");
    writer.finish().unwrap();
    next.stop();
    cluster.objects.delete_claim(&volume);
}

/// A container has mounts of its own, which the driver does not see.
fn a_filesystem_that_is_in_use_without_a_mount_point_is_not_released(cluster: &mut Cluster) {
    let volume = new_claim(cluster, "hidden");
    let first = Pod::run(cluster, "hidden", "node0");
    let writer = start_writer(&first);
    let detach = format!("umount --lazy {} {}", first.target(), first.staging());
    first.vm().ok(&detach).unwrap();
    first.remove_object();
    let next = Pod::create(cluster, "after-hidden", "hidden", "node1");
    wait_until_ending(&first);
    assert_stays_with(&cluster.objects, &volume, &["node0"], PAST_THE_GRACE);
    let last = writer.finish().unwrap().confirmed;
    next.mount();
    assert_eq!(last_number(&next), last);
    first.unmount();
    next.stop();
    cluster.objects.delete_claim(&volume);
}

fn an_admission_lasts_until_the_last_pod_of_its_node_has_ended(cluster: &mut Cluster) {
    let objects = &cluster.objects;
    let volume = new_claim(cluster, "common");
    let first = Pod::run(cluster, "common", "node0");
    let id = wait_until_active(&first);
    let other = Pod::create(cluster, "other", "common", "node0");
    other.publish().unwrap();
    first.unpublish().unwrap();
    first.remove_object();
    // A pod that is terminating still runs.
    objects.delete(&pod_at(&other.name));
    assert_stays_with(objects, &volume, &["node0"], A_WHILE);
    assert_eq!(wait_until_active(&other), id);

    // The object of a pod that has ended stays, as that of a Job does.
    other.unmount();
    let ended = json!({"status": {"phase": "Succeeded"}});
    objects.patch(&format!("{}/status", pod_at(&other.name)), &ended);
    wait_until_fenced(objects, &volume.handle, "node0");
    other.remove_object();
    objects.delete_claim(&volume);
}

/// Runs a pod that leaves data in the page cache, and ends it up to the NodeUnstageVolume that kubelet would call next. Returns the
/// last number, and the ID of the ending admission.
fn leave_staged(pod: &Pod) -> (u64, String) {
    let last = write_unsynced(pod);
    pod.unpublish().unwrap();
    pod.remove_object();
    (last, wait_until_ending(pod))
}

fn back_while_the_volume_is_staged(cluster: &mut Cluster) {
    let volume = new_claim(cluster, "staged");
    let first = Pod::run(cluster, "staged", "node0");
    let uuid = assert_exported_only_to(&volume.handle, "node0");
    let (last, ending) = leave_staged(&first);
    let back = Pod::create(cluster, "back-staged", "staged", "node0");
    assert_ne!(wait_until_active(&back), ending);
    // The node must not remove the staging mount now, however long kubelet takes.
    assert_stays_with(&cluster.objects, &volume, &["node0"], PAST_THE_GRACE);
    let is_staged = format!("mountpoint {}", back.staging());
    back.vm().ok(&is_staged).unwrap();
    back.publish().unwrap();
    assert_eq!(last_number(&back), last);
    finish_writer(start_writer(&back), &back);
    assert_eq!(assert_exported_only_to(&volume.handle, "node0"), uuid);
    back.stop();
    cluster.objects.delete_claim(&volume);
}

/// The node has removed the staging mount and released the admission, but that arrives only after the pod is back.
fn back_while_the_nodes_word_is_on_its_way(cluster: &mut Cluster) {
    let volume = new_claim(cluster, "crossed");
    let first = Pod::run(cluster, "crossed", "node0");
    let uuid = assert_exported_only_to(&volume.handle, "node0");
    let (last, ending) = leave_staged(&first);
    // By then the node knows of the end.
    thread::sleep(A_WHILE);
    cluster.channel.cut("node0");
    wait_until_staging_is_removed(&first);
    let back = Pod::placed(cluster, "back-crossed", "crossed", "node0");
    let id = wait_until_active(&back);
    assert_ne!(id, ending);
    // The node knows only the admission that it has released.
    assert_stage_waits(&back);
    cluster.channel.restore("node0");
    // kubelet believes that the volume is staged.
    back.publish().unwrap();
    assert_eq!(last_number(&back), last);
    let writer = start_writer(&back);
    assert_stays_with(&cluster.objects, &volume, &["node0"], A_WHILE);
    writer.finish().unwrap();
    assert_eq!(wait_until_active(&back), id);
    assert_eq!(assert_exported_only_to(&volume.handle, "node0"), uuid);
    back.stop();
    cluster.objects.delete_claim(&volume);
}

fn back_after_the_fence_with_a_kubelet_that_does_not_stage(cluster: &mut Cluster) {
    let volume = new_claim(cluster, "late");
    let first = Pod::run(cluster, "late", "node0");
    let uuid = assert_exported_only_to(&volume.handle, "node0");
    let (last, _) = leave_staged(&first);
    wait_until_fenced(&cluster.objects, &volume.handle, "node0");
    let back = Pod::create(cluster, "back-late", "late", "node0");
    back.publish().unwrap();
    assert_eq!(last_number(&back), last);
    start_writer(&back).finish().unwrap();
    assert_ne!(assert_exported_only_to(&volume.handle, "node0"), uuid);
    back.stop();
    cluster.objects.delete_claim(&volume);
}

/// As the pod of a StatefulSet does. The pauses let it meet each part of the release.
fn back_at_any_moment_after_the_unstage(cluster: &mut Cluster) {
    let volume = new_claim(cluster, "racing");
    let mut pod = Pod::run(cluster, "racing", "node0");
    for pause in [0, 10, 25, 50, 100, 200, 400, 800] {
        let last = start_writer(&pod).finish().unwrap().confirmed;
        pod.unmount();
        pod.remove_object();
        thread::sleep(Duration::from_millis(pause));
        pod = Pod::placed(cluster, &pod.name, "racing", "node0");
        pod.mount();
        assert_eq!(last_number(&pod), last, "after {pause} ms");
    }
    start_writer(&pod).finish().unwrap();
    pod.stop();
    cluster.objects.delete_claim(&volume);
}
