//! A pod on each node that mounts the host's `/var/lib`, as log collectors and monitors do.
//!
//! Such a container gets a private copy of each volume's mount that exists at its start. Restarting it for each volume would take an
//! emulated machine too long. So it follows the host's mounts, and makes such a copy whenever there is a new one.

use serde_json::json;

use super::fixture::CONSUMER_LABEL;
use super::pod::{PodVolume, pod_spec};
use crate::fixture::machines::CONSUMERS;
use crate::fixture::objects::Objects;

const SETS: &str = "/apis/apps/v1/namespaces/kube-system/daemonsets";
const PODS: &str = "/api/v1/namespaces/kube-system/pods?labelSelector=app=neighbour";
const SCRIPT: &str = "while sleep 2; do \
    now=`grep 'kubernetes.io.csi' /proc/self/mountinfo`; \
    [ -z \"$now\" -o \"$now\" = \"$before\" ] || { busybox unshare -m --propagation private sleep 1000000 & }; \
    before=$now; done";

pub(super) fn create(objects: &Objects) {
    let mut spec = pod_spec(None, &PodVolume::None);
    spec["restartPolicy"] = "Always".into();
    spec["nodeSelector"] = json!({CONSUMER_LABEL.0: CONSUMER_LABEL.1});
    spec["volumes"] = json!([{"name": "host", "hostPath": {"path": "/var/lib"}}]);
    let container = &mut spec["containers"][0];
    container["command"] = json!(["/usr/bin/sh", "-c", SCRIPT]);
    container["securityContext"] = json!({"capabilities": {"add": ["SYS_ADMIN"]}});
    container["volumeMounts"] = json!([
        {"name": "host", "mountPath": "/host", "readOnly": true, "mountPropagation": "HostToContainer"},
    ]);
    let labels = json!({"app": "neighbour"});
    let set = json!({
        "apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": "neighbour"},
        "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": spec}},
    });
    objects.create(SETS, &set);
}

pub(super) fn wait_until_running(objects: &Objects) {
    objects.wait_for(&format!("{SETS}/neighbour"), "ready", |set| {
        (set["status"]["numberReady"] == CONSUMERS.len()).then_some(())
    });
}

/// Removes them, if they exist. Measurements do so before they begin.
pub(super) fn remove(objects: &Objects) {
    objects.delete(&format!("{SETS}/neighbour"));
    let now = json!({"gracePeriodSeconds": 0});
    let _ = objects.try_send("DELETE", PODS, Some(&now));
}
