//! Mounts that fail, with kubelet's calls in the orders that a real kubelet takes only now and then.

use serde_json::json;
use zvolt::model::healing::ANNOTATION;
use zvolt_lab::earlier::EarlierDriver;
use zvolt_lab::wait::Wait;

use super::{new_claim, run, scenarios, wait_for_event, wait_until_active};
use crate::claims::admissions::volume_of;
use crate::claims::fixture::Cluster;
use crate::claims::kubelet::Pod;
use crate::fixture::machines::lab;
use crate::fixture::objects::pod_at;

#[test]
fn a_mount_that_has_failed_is_replaced_on_the_same_node() {
    run(scenarios![
        a_successor_gets_a_checked_filesystem_with_or_without_an_unstage,
        a_dead_mount_is_found_after_an_upgrade_and_its_pod_is_deleted_once_it_opts_in,
        a_policy_that_refuses_the_deletion_is_named,
    ]);
}

pub(super) fn cause_error(pod: &Pod, reaction: &str) {
    let path = pod.staging();
    let script = format!(
        "mount -o remount,errors={reaction} {path} && echo test > /sys/fs/ext4/$(basename $(findmnt -no SOURCE {path}))/trigger_fs_error"
    );
    pod.vm().ok(&script).unwrap();
}

/// Repeats a call as kubelet does.
fn retry(call: impl Fn() -> Result<(), tonic::Status>) {
    Wait::seconds(120)
        .every_ms(1000)
        .until("the call succeeds", call);
}

fn a_successor_gets_a_checked_filesystem_with_or_without_an_unstage(cluster: &mut Cluster) {
    for (claim, is_unstaged) in [("kept", false), ("unstaged", true)] {
        let volume = new_claim(cluster, claim);
        let old = Pod::run(cluster, claim, "node0");
        let written = old.write();
        let admission = wait_until_active(&old);
        let next = Pod::placed(cluster, &format!("{claim}-next"), claim, "node0");
        cause_error(&old, "continue");
        old.unpublish().unwrap();
        old.remove_object();
        if is_unstaged {
            old.unstage().unwrap();
            retry(|| next.stage());
        }
        retry(|| next.publish());
        assert_ne!(wait_until_active(&next), admission);
        assert_eq!(next.read(), written);
        next.write();
        next.stop();
        cluster.objects.delete_claim(&volume);
    }
}

fn a_dead_mount_is_found_after_an_upgrade_and_its_pod_is_deleted_once_it_opts_in(
    cluster: &mut Cluster,
) {
    let restart_node = |cluster: &mut Cluster| {
        cluster.drivers["node1"].kill().unwrap();
        cluster.start_node("node1");
    };
    let earlier = EarlierDriver::install(lab(), "ab42570").unwrap();
    restart_node(cluster);
    drop(earlier);
    let volume = new_claim(cluster, "dead");
    let old = Pod::run(cluster, "dead", "node1");
    let written = old.write();
    let data = json!({"driverName": zvolt::model::DRIVER_NAME, "volumeHandle": volume.handle});
    let file = format!("$(dirname {})/vol_data.json", old.target());
    old.vm().ok(&format!("echo '{data}' > {file}")).unwrap();
    cause_error(&old, "remount-ro");
    restart_node(cluster);

    let objects = &cluster.objects;
    let old = Pod::scheduled(cluster, &old.name, "dead");
    wait_for_event(&old, "MountDead", &["has shut down"]);
    wait_for_event(&old, "HealingWithheld", &[&old.name, "no controller"]);
    let next = Pod::placed(cluster, "dead-next", "dead", "node1");
    wait_for_event(&next, "NotAdmitted", &[&old.name]);
    objects.patch(
        &pod_at(&old.name),
        &json!({"metadata": {"annotations": {ANNOTATION: "true"}}}),
    );
    wait_for_event(&old, "PodRestarted", &[]);
    assert_eq!(
        objects.get(&pod_at(&old.name))["metadata"]["deletionGracePeriodSeconds"],
        30
    );
    old.unpublish().unwrap();
    old.vm().ok(&format!("rm {file}")).unwrap();
    old.remove_object();
    retry(|| next.publish());
    assert_eq!(next.read(), written);
    next.write();
    assert_eq!(
        objects.get(&volume_of(&volume.handle))["status"]["restarts"]["count"],
        1
    );
    next.stop();
    objects.delete_claim(&volume);
}

fn a_policy_that_refuses_the_deletion_is_named(cluster: &mut Cluster) {
    let group = "admissionregistration.k8s.io/v1";
    let volume = new_claim(cluster, "guarded");
    let objects = &cluster.objects;
    let deletions = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["DELETE"], "resources": ["pods"]});
    let policy = json!({
        "apiVersion": group, "kind": "ValidatingAdmissionPolicy", "metadata": {"name": "keep-pods"},
        "spec": {
            "matchConstraints": {"objectSelector": {"matchLabels": {"guarded": "yes"}}, "resourceRules": [deletions]},
            "validations": [{"expression": "false"}],
        },
    });
    let binding = json!({
        "apiVersion": group, "kind": "ValidatingAdmissionPolicyBinding", "metadata": {"name": "keep-pods"},
        "spec": {"policyName": "keep-pods", "validationActions": ["Deny"]},
    });
    let policies = format!("/apis/{group}/validatingadmissionpolicies");
    let bindings = format!("/apis/{group}/validatingadmissionpolicybindings");
    objects.create(&policies, &policy);
    objects.create(&bindings, &binding);
    let pod = Pod::run(cluster, "guarded", "node0");
    let marks = json!({"labels": {"guarded": "yes"}, "annotations": {ANNOTATION: "true"}});
    objects.patch(&pod_at(&pod.name), &json!({"metadata": marks}));

    cause_error(&pod, "remount-ro");
    wait_for_event(&pod, "HealingWithheld", &["keep-pods"]);
    for collection in [bindings, policies] {
        objects.delete(&format!("{collection}/keep-pods"));
    }
    wait_for_event(&pod, "PodRestarted", &[]);
    pod.stop();
    objects.delete_claim(&volume);
}
