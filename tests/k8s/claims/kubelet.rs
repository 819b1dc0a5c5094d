//! A simulated kubelet. It stages and publishes the volume of a pod with only what is in the PersistentVolume and, if the CSIDriver
//! requires one, in the VolumeAttachment. Each of its steps can be taken alone, so that tests choose their order.

use std::collections::HashMap;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tonic::Status;
use zvolt_lab::Vm;
use zvolt_lab::fleet::{staging_path, target_path};
use zvolt_lab::orchestrator::Csi;
use zvolt_proto::csi;
use zvolt_proto::csi::volume_capability::access_mode::Mode;
use zvolt_proto::csi::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume};

use super::admissions;
use super::fixture::Cluster;
use crate::fixture::kubernetes::{DRIVER, delete_pod};
use crate::fixture::machines::{MACHINES, filesystem_bytes, lab, read_data, write_data};
use crate::fixture::objects::{Bound, Objects, USERS, claim_at, pod_at, volume_at};

pub(super) const ATTACHMENTS: &str = "/apis/storage.k8s.io/v1/volumeattachments";
/// The deadline that kubelet gives its calls.
const DEADLINE: Duration = Duration::from_secs(120);

/// A pod that has a node, and whose claim is bound.
pub(super) struct Pod {
    objects: Objects,
    is_attach_required: bool,
    /// The driver of its node, if that has one.
    driver: Option<Csi>,
    pub(super) name: String,
    pub(super) uid: String,
    pub(super) node: &'static str,
    pub(super) volume: Bound,
    /// The spec of the PersistentVolume.
    spec: Value,
    is_read_only: bool,
}

fn strings(map: &Value) -> HashMap<String, String> {
    serde_json::from_value(map.clone()).unwrap_or_default()
}

/// A pod with a claim, for this node or for any that the scheduler picks.
pub(super) fn pod_object(name: &str, claim: &str, node: Option<&str>) -> Value {
    let mut pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {
            "automountServiceAccountToken": false,
            "containers": [{"name": "main", "image": "none", "volumeMounts": [{"name": "data", "mountPath": "/data"}]}],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}],
        },
    });
    if let Some(node) = node {
        pod["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": node});
    }
    pod
}

/// Creates a [`pod_object`].
pub(super) fn create_pod(cluster: &Cluster, name: &str, claim: &str, node: Option<&str>) {
    let pod = pod_object(name, claim, node);
    cluster.objects.create(&format!("{USERS}/pods"), &pod);
}

impl Pod {
    /// Creates a pod on a node, and mounts its volume there.
    pub(super) fn run(cluster: &Cluster, claim: &str, node: &'static str) -> Self {
        let pod = Self::create(cluster, &format!("{claim}-on-{node}"), claim, node);
        pod.mount();
        pod
    }

    /// Creates a pod on a node.
    pub(super) fn create(cluster: &Cluster, name: &str, claim: &str, node: &str) -> Self {
        create_pod(cluster, name, claim, Some(node));
        Self::scheduled(cluster, name, claim)
    }

    /// The same without the scheduler.
    pub(super) fn placed(cluster: &Cluster, name: &str, claim: &str, node: &str) -> Self {
        let mut pod = pod_object(name, claim, None);
        pod["spec"]["nodeName"] = node.into();
        cluster.objects.create(&format!("{USERS}/pods"), &pod);
        Self::scheduled(cluster, name, claim)
    }

    /// Waits until an existing pod has a node, and its claim a volume.
    pub(super) fn scheduled(cluster: &Cluster, name: &str, claim: &str) -> Self {
        let objects = &cluster.objects;
        let (pod, node) = objects.wait_for(&pod_at(name), "scheduled", |pod| {
            let mut machines = MACHINES.into_iter();
            let node = machines.find(|known| pod["spec"]["nodeName"] == *known)?;
            Some((pod.clone(), node))
        });
        let volume = objects.bound(claim);
        let spec = objects.get(&volume_at(&volume.volume))["spec"].clone();
        assert_eq!(spec["csi"]["driver"], DRIVER);
        let source = &pod["spec"]["volumes"][0]["persistentVolumeClaim"];
        Self {
            objects: objects.clone(),
            is_attach_required: cluster.is_attach_required,
            driver: cluster.nodes.get(node).cloned(),
            name: name.into(),
            uid: pod["metadata"]["uid"].as_str().unwrap().into(),
            node,
            volume,
            is_read_only: source["readOnly"] == true || spec["csi"]["readOnly"] == true,
            spec,
        }
    }

    /// Waits for what external-attacher stores in the VolumeAttachment. With direct attach kubelet has no publish context.
    pub(super) fn publish_context(&self) -> HashMap<String, String> {
        if !self.is_attach_required {
            return HashMap::new();
        }
        let objects = &self.objects;
        objects.wait_for(&self.attachment_at(), "attached", |attachment| {
            let status = &attachment["status"];
            (status["attached"] == true).then(|| strings(&status["attachmentMetadata"]))
        })
    }

    /// The path of the VolumeAttachment. kubelet computes its name, too: with many volumes, lists would keep the API server busy.
    pub(super) fn attachment_at(&self) -> String {
        let digest = Sha256::digest(format!("{}{DRIVER}{}", self.volume.handle, self.node));
        let hex: String = digest.iter().map(|byte| format!("{byte:02x}")).collect();
        format!("{ATTACHMENTS}/csi-{hex}")
    }

    pub(super) fn staging(&self) -> String {
        staging_path(&self.volume.handle)
    }

    pub(super) fn target(&self) -> String {
        target_path(&self.volume.handle, &self.uid)
    }

    pub(super) fn vm(&self) -> &'static Vm {
        lab().vm(self.node)
    }

    fn csi(&self) -> Csi {
        self.driver.as_ref().unwrap().within(DEADLINE)
    }

    /// kubelet takes the first access mode of the PersistentVolume.
    fn capability(&self) -> csi::VolumeCapability {
        let mode = match self.spec["accessModes"][0].as_str().unwrap() {
            "ReadWriteOnce" => Mode::SingleNodeMultiWriter,
            "ReadWriteOncePod" => Mode::SingleNodeSingleWriter,
            "ReadOnlyMany" => Mode::MultiNodeReaderOnly,
            "ReadWriteMany" => Mode::MultiNodeMultiWriter,
            other => panic!("access mode {other}"),
        };
        let access_type = match self.spec["volumeMode"] == "Block" {
            true => AccessType::Block(BlockVolume {}),
            false => AccessType::Mount(MountVolume {
                fs_type: self.spec["csi"]["fsType"].as_str().unwrap_or("").into(),
                ..MountVolume::default()
            }),
        };
        csi::VolumeCapability {
            access_mode: Some(AccessMode { mode: mode.into() }),
            access_type: Some(access_type),
        }
    }

    /// The entries of the Secret that this field of the PersistentVolume names.
    fn secrets(&self, field: &str) -> HashMap<String, String> {
        let named = strings(&self.spec["csi"][field]);
        let (Some(namespace), Some(name)) = (named.get("namespace"), named.get("name")) else {
            return HashMap::new();
        };
        let target = format!("/api/v1/namespaces/{namespace}/secrets/{name}");
        let entries = strings(&self.objects.get(&target)["data"]);
        let decode = |text| String::from_utf8(BASE64_STANDARD.decode(text).unwrap()).unwrap();
        entries.into_iter().map(|(k, v)| (k, decode(v))).collect()
    }

    /// Calls NodeStageVolume and NodePublishVolume.
    pub(super) fn mount(&self) {
        self.stage().unwrap();
        self.publish().unwrap();
    }

    /// Calls NodeStageVolume.
    pub(super) fn stage(&self) -> Result<(), Status> {
        self.stage_within(DEADLINE)
    }

    /// The same with another deadline.
    pub(super) fn stage_within(&self, deadline: Duration) -> Result<(), Status> {
        let request = csi::NodeStageVolumeRequest {
            volume_id: self.volume.handle.clone(),
            publish_context: self.publish_context(),
            staging_target_path: self.staging(),
            volume_capability: Some(self.capability()),
            secrets: self.secrets("nodeStageSecretRef"),
            volume_context: strings(&self.spec["csi"]["volumeAttributes"]),
        };
        self.create_folders();
        self.update_volumes_in_use(|all, name| all.push(name));
        let csi = self.csi().within(deadline);
        csi.call(csi.node().node_stage_volume(csi.request(request)))
            .map(drop)
    }

    /// Calls NodePublishVolume.
    pub(super) fn publish(&self) -> Result<(), Status> {
        let mut volume_context = strings(&self.spec["csi"]["volumeAttributes"]);
        let pod = [
            ("name", self.name.as_str()),
            ("namespace", "default"),
            ("uid", &self.uid),
        ];
        for (key, value) in pod {
            volume_context.insert(format!("csi.storage.k8s.io/pod.{key}"), value.into());
        }
        let request = csi::NodePublishVolumeRequest {
            volume_id: self.volume.handle.clone(),
            publish_context: self.publish_context(),
            staging_target_path: self.staging(),
            target_path: self.target(),
            volume_capability: Some(self.capability()),
            readonly: self.is_read_only,
            secrets: self.secrets("nodePublishSecretRef"),
            volume_context,
        };
        self.create_folders();
        let csi = self.csi();
        csi.call(csi.node().node_publish_volume(csi.request(request)))
            .map(drop)
    }

    fn create_folders(&self) {
        let target = self.target();
        let (parent, _) = target.rsplit_once('/').unwrap();
        let folders = format!("mkdir -p {} {parent}", self.staging());
        self.vm().ok(&folders).unwrap();
    }

    /// Calls NodeUnpublishVolume.
    pub(super) fn unpublish(&self) -> Result<(), Status> {
        self.csi().unpublish(&self.volume.handle, &self.target())
    }

    /// Calls NodeUnstageVolume.
    pub(super) fn unstage(&self) -> Result<(), Status> {
        self.csi().unstage(&self.volume.handle, &self.staging())
    }

    /// Calls NodeUnpublishVolume and NodeUnstageVolume.
    pub(super) fn unmount(&self) {
        self.unpublish().unwrap();
        self.unstage().unwrap();
    }

    /// Calls NodeExpandVolume, and then updates the claim as kubelet does.
    pub(super) fn grow(&self, size: &str) {
        let csi = self.csi();
        let request = csi::NodeExpandVolumeRequest {
            volume_id: self.volume.handle.clone(),
            volume_path: self.target(),
            staging_target_path: self.staging(),
            ..Default::default()
        };
        csi.call(csi.node().node_expand_volume(csi.request(request)))
            .unwrap();
        let status = json!({"status": {
            "capacity": {"storage": size}, "conditions": null,
            "allocatedResourceStatuses": null,
        }});
        let target = format!("{}/status", claim_at(&self.volume.claim));
        self.objects.patch(&target, &status);
    }

    /// Unmounts the volume, deletes the pod, and waits until the node is fenced.
    pub(super) fn stop(self) {
        self.unmount();
        self.delete();
    }

    /// Deletes a pod whose volume is not mounted, and waits until the node is fenced.
    pub(super) fn delete(self) {
        self.remove_object();
        self.update_volumes_in_use(|all, name| all.retain(|other| *other != name));
        self.objects.wait_until_gone(&self.attachment_at());
        admissions::wait_until_fenced(&self.objects, &self.volume.handle, self.node);
    }

    /// Deletes the pod's object, whatever is mounted.
    pub(super) fn remove_object(&self) {
        delete_pod(&self.objects, &self.name);
    }

    pub(super) fn objects(&self) -> &Objects {
        &self.objects
    }

    /// Changes `volumesInUse` of the node. The attach-detach controller detaches no volume that is listed there. kubelet lists only
    /// volumes that are attached.
    fn update_volumes_in_use(&self, change: impl FnOnce(&mut Vec<String>, String)) {
        if !self.is_attach_required {
            return;
        }
        let target = format!("/api/v1/nodes/{}", self.node);
        let node = self.objects.get(&target);
        let mut all: Vec<String> =
            serde_json::from_value(node["status"]["volumesInUse"].clone()).unwrap_or_default();
        let name = format!("kubernetes.io/csi/{DRIVER}^{}", self.volume.handle);
        change(&mut all, name);
        let status = json!({"status": {"volumesInUse": all}});
        self.objects.patch(&format!("{target}/status"), &status);
    }

    /// Writes 8 MiB, synced; returns their checksum.
    pub(super) fn write(&self) -> String {
        write_data(self.vm(), &self.target())
    }

    /// The checksum of what [`Pod::write`] wrote.
    pub(super) fn read(&self) -> String {
        read_data(self.vm(), &self.target())
    }

    /// The size of the filesystem that the pod sees.
    pub(super) fn bytes(&self) -> u64 {
        filesystem_bytes(self.vm(), &self.target())
    }
}
