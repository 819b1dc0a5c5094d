//! Pods and commands in them.

use std::sync::atomic::{AtomicU64, Ordering};

use serde_json::{Value, json};
use zvolt_lab::container::small_image;
use zvolt_lab::{Vm, quote};

use super::machine::CTR;
use crate::fixture::machines::lab;
use crate::fixture::objects::{Objects, USERS, pod_at};

/// The path of the filesystem volume in a pod.
pub(super) const DATA: &str = "/data";
/// The path of the raw device in a pod.
pub(super) const DEVICE: &str = "/dev/data";

static NEXT: AtomicU64 = AtomicU64::new(0);

/// The volume of a pod.
pub(super) enum PodVolume<'a> {
    /// No volume.
    None,
    /// The filesystem of this claim.
    Claim(&'a str),
    /// The raw device of this claim.
    Device(&'a str),
    /// A generic ephemeral volume of this class.
    Ephemeral(&'a str),
    /// A folder of the node.
    EmptyDir,
}

/// A running pod, whose only program sleeps.
pub(super) struct Pod<'a> {
    objects: &'a Objects,
    name: String,
    node: &'static str,
    container: String,
}

/// Creates a pod for this node, or for any that the scheduler picks, without waiting for it.
pub(super) fn create_pod<'n>(
    objects: &Objects,
    name: &str,
    node: impl Into<Option<&'n str>>,
    volume: &PodVolume<'_>,
) {
    let spec = pod_spec(node.into(), volume);
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
    objects.create(&format!("{USERS}/pods"), &pod);
}

/// The spec of such a pod.
pub(super) fn pod_spec(node: Option<&str>, volume: &PodVolume<'_>) -> Value {
    let mut container = json!({
        "name": "main", "image": small_image(), "imagePullPolicy": "Never",
        "command": ["/usr/bin/sleep", "1000000"],
    });
    let mount = json!([{"name": "data", "mountPath": DATA}]);
    let claimed = |claim| json!([{"name": "data", "persistentVolumeClaim": {"claimName": claim}}]);
    let volumes = match volume {
        PodVolume::None => json!([]),
        PodVolume::Claim(claim) => {
            container["volumeMounts"] = mount;
            claimed(claim)
        }
        PodVolume::Device(claim) => {
            container["volumeDevices"] = json!([{"name": "data", "devicePath": DEVICE}]);
            claimed(claim)
        }
        PodVolume::Ephemeral(class) => {
            container["volumeMounts"] = mount;
            let spec = json!({
                "accessModes": ["ReadWriteOnce"], "storageClassName": class,
                "resources": {"requests": {"storage": "1Gi"}},
            });
            json!([{"name": "data", "ephemeral": {"volumeClaimTemplate": {"spec": spec}}}])
        }
        PodVolume::EmptyDir => {
            container["volumeMounts"] = mount;
            json!([{"name": "data", "emptyDir": {}}])
        }
    };
    let mut spec = json!({
        "hostNetwork": true, "automountServiceAccountToken": false, "enableServiceLinks": false,
        "terminationGracePeriodSeconds": 1, "restartPolicy": "Never",
        "containers": [container], "volumes": volumes,
    });
    if let Some(node) = node {
        spec["nodeSelector"] = json!({"kubernetes.io/hostname": node});
    }
    spec
}

/// The ID of a pod's container, if that is ready.
pub(super) fn container_of(pod: &Value) -> Option<String> {
    id_if_ready(&pod["status"]["containerStatuses"][0])
}

fn id_if_ready(status: &Value) -> Option<String> {
    let id = status["containerID"].as_str()?;
    (status["ready"] == true).then(|| id.trim_start_matches("containerd://").to_owned())
}

impl<'a> Pod<'a> {
    /// Creates a pod on a node, and waits until it runs.
    pub(super) fn run(
        objects: &'a Objects,
        name: &str,
        node: &'static str,
        volume: &PodVolume<'_>,
    ) -> Self {
        create_pod(objects, name, node, volume);
        Self::wait_until_running(objects, name, node)
    }

    /// Waits until an existing pod runs.
    pub(super) fn wait_until_running(objects: &'a Objects, name: &str, node: &'static str) -> Self {
        let container = objects.wait_for(&pod_at(name), "running", |pod| {
            let phase = &pod["status"]["phase"];
            assert!(phase != "Failed" && phase != "Succeeded", "{pod:#}");
            container_of(pod)
        });
        Self {
            objects,
            name: name.into(),
            node,
            container,
        }
    }

    /// The same pod, in which commands run in the container with this name.
    pub(super) fn container(&self, name: &str) -> Self {
        let container = self.objects.wait_for(&pod_at(&self.name), name, |pod| {
            let mut statuses = pod["status"]["containerStatuses"].as_array()?.iter();
            let status = statuses.find(|status| status["name"] == name)?;
            assert!(status["state"]["terminated"].is_null(), "{status:#}");
            id_if_ready(status)
        });
        Self {
            name: self.name.clone(),
            container,
            ..*self
        }
    }

    pub(super) fn object(&self) -> Value {
        self.objects.get(&pod_at(&self.name))
    }

    /// Runs a shell script in the container, which has to succeed. Returns its output.
    pub(super) fn ok(&self, script: &str) -> String {
        self.vm().ok(&self.command(script)).unwrap()
    }

    /// Kills the container without a warning.
    pub(super) fn kill(&self) {
        let command = format!("{CTR} tasks kill --signal KILL {}", self.container);
        self.vm().ok(&command).unwrap();
    }

    /// The machine of the pod.
    pub(super) fn vm(&self) -> &'static Vm {
        lab().vm(self.node)
    }

    /// The command that runs a shell script in the container when it is run on the machine of the pod.
    pub(super) fn command(&self, script: &str) -> String {
        let Self { container, .. } = self;
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        format!(
            "{CTR} tasks exec --exec-id test-{number} {container} /usr/bin/sh -c {}",
            quote(script)
        )
    }

    /// Writes 8 MiB to a file or a device, synced; returns their checksum.
    pub(super) fn write(&self, path: &str) -> String {
        self.ok(&format!(
            "dd if=/dev/urandom of={path} bs=1M count=8 conv=fsync,notrunc 2>/dev/null"
        ));
        self.read(path)
    }

    /// The checksum of what [`Pod::write`] wrote.
    pub(super) fn read(&self, path: &str) -> String {
        self.ok(&format!("head -c 8388608 {path} | sha256sum"))
    }

    /// Deletes the pod, and waits until kubelet has stopped it.
    pub(super) fn stop(self) {
        self.objects.delete_and_wait(&pod_at(&self.name));
    }
}
