//! A simulated kubelet. It stages and publishes the volume of a pod after the attach-detach controller has attached it, with
//! only what is in the PersistentVolume and the VolumeAttachment.

use std::collections::HashMap;

use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use zvolt_lab::fleet::{staging_path, target_path};
use zvolt_proto::csi;
use zvolt_proto::csi::volume_capability::access_mode::Mode;
use zvolt_proto::csi::volume_capability::{AccessMode, AccessType, MountVolume};

use super::fixture::{Cluster, DRIVER};
use super::objects::{Bound, USERS, claim_at, pod_at, volume_at};
use crate::cluster::fixture::{filesystem_bytes, lab, read_data, write_data};

const ATTACHMENTS: &str = "/apis/storage.k8s.io/v1/volumeattachments";

/// A pod whose volume is attached to its node.
pub(super) struct Pod<'a> {
    cluster: &'a Cluster,
    name: String,
    pub(super) node: &'static str,
    pub(super) volume: Bound,
}

fn strings(map: &Value) -> HashMap<String, String> {
    serde_json::from_value(map.clone()).unwrap_or_default()
}

/// Creates a pod with a claim, for this node or for any that the scheduler picks.
pub(super) fn create_pod(cluster: &Cluster, name: &str, claim: &str, node: Option<&str>) {
    let mut pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {
            "automountServiceAccountToken": false,
            "containers": [{"name": "main", "image": "none"}],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}],
        },
    });
    if let Some(node) = node {
        pod["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": node});
    }
    cluster.objects.create(&format!("{USERS}/pods"), &pod);
}

impl<'a> Pod<'a> {
    /// Creates a pod on a node, and mounts its volume there.
    pub(super) fn run(cluster: &'a Cluster, claim: &str, node: &'static str) -> Self {
        let name = format!("{claim}-on-{node}");
        create_pod(cluster, &name, claim, Some(node));
        let mut pod = Self::attached(cluster, &name, claim);
        pod.mount();
        pod
    }

    /// Waits until the volume of an existing pod is attached to the node that the scheduler has picked.
    pub(super) fn attached(cluster: &'a Cluster, name: &str, claim: &str) -> Self {
        let node = cluster.objects.wait_for(&pod_at(name), "scheduled", |pod| {
            let node = pod["spec"]["nodeName"].as_str()?;
            cluster.nodes.keys().find(|known| **known == node).copied()
        });
        let pod = Self {
            cluster,
            name: name.into(),
            node,
            volume: cluster.objects.bound(claim),
        };
        pod.attachment();
        pod
    }

    /// The publish context of ControllerPublishVolume, which external-attacher stores in the VolumeAttachment.
    pub(super) fn attachment(&self) -> HashMap<String, String> {
        let objects = &self.cluster.objects;
        objects.wait_for(&self.attachment_at(), "attached", |attachment| {
            let status = &attachment["status"];
            (status["attached"] == true).then(|| strings(&status["attachmentMetadata"]))
        })
    }

    /// The path of the VolumeAttachment. kubelet computes its name, too: with many volumes, lists would keep the API server busy.
    fn attachment_at(&self) -> String {
        let digest = Sha256::digest(format!("{}{DRIVER}{}", self.volume.handle, self.node));
        format!("{ATTACHMENTS}/csi-{digest:x}")
    }

    fn staging(&self) -> String {
        staging_path(&self.volume.handle)
    }

    fn target(&self) -> String {
        target_path(&self.volume.handle, &self.name)
    }

    fn csi(&self) -> &zvolt_lab::orchestrator::Csi {
        &self.cluster.nodes[self.node]
    }

    /// Calls NodeStageVolume and NodePublishVolume.
    pub(super) fn mount(&mut self) {
        let volume = self.cluster.objects.get(&volume_at(&self.volume.volume));
        let source = &volume["spec"]["csi"];
        assert_eq!(source["driver"], DRIVER);
        let capability = csi::VolumeCapability {
            access_mode: Some(AccessMode {
                mode: Mode::SingleNodeMultiWriter.into(),
            }),
            access_type: Some(AccessType::Mount(MountVolume {
                fs_type: source["fsType"].as_str().unwrap().into(),
                ..MountVolume::default()
            })),
        };
        let publish_context = self.attachment();
        let mut volume_context = strings(&source["volumeAttributes"]);
        let (staging, target) = (self.staging(), self.target());
        let (parent, _) = target.rsplit_once('/').unwrap();
        let vm = lab().vm(self.node);
        vm.ok(&format!("mkdir -p {staging} {parent}")).unwrap();
        self.update_volumes_in_use(|all, name| all.push(name));
        let csi = self.csi();
        let stage = csi::NodeStageVolumeRequest {
            volume_id: self.volume.handle.clone(),
            publish_context: publish_context.clone(),
            staging_target_path: staging.clone(),
            volume_capability: Some(capability.clone()),
            volume_context: volume_context.clone(),
            ..Default::default()
        };
        csi.call(csi.node().node_stage_volume(csi.request(stage)))
            .unwrap();
        for (key, value) in [("name", self.name.as_str()), ("namespace", "default")] {
            volume_context.insert(format!("csi.storage.k8s.io/pod.{key}"), value.into());
        }
        let publish = csi::NodePublishVolumeRequest {
            volume_id: self.volume.handle.clone(),
            publish_context,
            staging_target_path: staging,
            target_path: target,
            volume_capability: Some(capability),
            volume_context,
            ..Default::default()
        };
        csi.call(csi.node().node_publish_volume(csi.request(publish)))
            .unwrap();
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
        self.cluster.objects.patch(&target, &status);
    }

    /// Unmounts the volume, deletes the pod, and waits until the volume is detached.
    pub(super) fn stop(self) {
        let csi = self.csi();
        csi.unpublish(&self.volume.handle, &self.target()).unwrap();
        csi.unstage(&self.volume.handle, &self.staging()).unwrap();
        self.delete();
    }

    /// Deletes a pod whose volume is not mounted, and waits until the volume is detached.
    pub(super) fn delete(self) {
        let now = json!({"gracePeriodSeconds": 0});
        let objects = &self.cluster.objects;
        objects
            .try_send("DELETE", &pod_at(&self.name), Some(&now))
            .unwrap();
        self.update_volumes_in_use(|all, name| all.retain(|other| *other != name));
        objects.wait_until_gone(&self.attachment_at());
    }

    /// Changes `volumesInUse` of the node. The attach-detach controller detaches no volume that is listed there.
    fn update_volumes_in_use(&self, change: impl FnOnce(&mut Vec<String>, String)) {
        let target = format!("/api/v1/nodes/{}", self.node);
        let node = self.cluster.objects.get(&target);
        let mut all: Vec<String> =
            serde_json::from_value(node["status"]["volumesInUse"].clone()).unwrap_or_default();
        let name = format!("kubernetes.io/csi/{DRIVER}^{}", self.volume.handle);
        change(&mut all, name);
        let status = json!({"status": {"volumesInUse": all}});
        self.cluster
            .objects
            .patch(&format!("{target}/status"), &status);
    }

    /// Writes 8 MiB, synced; returns their checksum.
    pub(super) fn write(&self) -> String {
        write_data(lab().vm(self.node), &self.target())
    }

    /// The checksum of what [`Pod::write`] wrote.
    pub(super) fn read(&self) -> String {
        read_data(lab().vm(self.node), &self.target())
    }

    /// The size of the filesystem that the pod sees.
    pub(super) fn bytes(&self) -> u64 {
        filesystem_bytes(lab().vm(self.node), &self.target())
    }
}
