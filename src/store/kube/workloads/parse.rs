//! The few fields of Kubernetes' objects that direct attach reads. All others are skipped while parsing, so that a cluster with many
//! pods needs little memory.

use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use crate::model::DRIVER_NAME;
use crate::model::workload::{
    Claim, Loss, Node, OUT_OF_SERVICE, PersistentVolume, Pod, PodClaim, PodRef, VolumeSummary,
};
use crate::model::write_cache::LOST_CONDITION;
use crate::store::time;

/// An object as the API server sends it.
pub(super) trait ApiObject:
    AsRef<Metadata> + DeserializeOwned + Clone + Send + 'static
{
    type Summary;
    /// The kind, for the log.
    const KIND: &'static str;

    /// The key by which other objects refer to this one.
    fn key(&self) -> String {
        self.as_ref().name.clone()
    }
    /// Extracts the fields that the driver needs; `None` if the object is irrelevant to the driver.
    fn summarize(self) -> Option<Self::Summary>;
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Object<Spec, Status = IgnoredAny> {
    metadata: Metadata,
    spec: Spec,
    status: Status,
}

impl<Spec, Status> AsRef<Metadata> for Object<Spec, Status> {
    fn as_ref(&self) -> &Metadata {
        &self.metadata
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Metadata {
    namespace: String,
    name: String,
    uid: String,
    pub(super) resource_version: String,
    creation_timestamp: Option<String>,
    deletion_timestamp: Option<String>,
    deletion_grace_period_seconds: Option<i64>,
    owner_references: Vec<Owner>,
    annotations: Annotations,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct Annotations {
    #[serde(rename = "zfs.csi.randomvariable.co.uk/heal")]
    heal: Option<String>,
}

impl Metadata {
    fn namespaced_name(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Owner {
    api_version: String,
    kind: String,
    uid: String,
    controller: bool,
}

impl Owner {
    /// The kind with its group, because many projects have a `Cluster` or a `StatefulSet` of their own.
    fn qualified_kind(&self) -> String {
        match self.api_version.split_once('/') {
            Some((group, _)) => format!("{}.{group}", self.kind),
            None => self.kind.clone(),
        }
    }
}

pub(super) type ApiPod = Object<PodSpec, PodStatus>;

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PodSpec {
    node_name: String,
    volumes: Vec<PodVolume>,
    containers: Vec<Container>,
    init_containers: Vec<Container>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Container {
    volume_mounts: Vec<VolumeUse>,
    volume_devices: Vec<VolumeUse>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct VolumeUse {
    name: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodVolume {
    name: String,
    persistent_volume_claim: Option<ClaimSource>,
    ephemeral: Option<IgnoredAny>,
    /// Any inline network storage. A pod volume has only one source, so all these source types can share this field.
    #[serde(
        alias = "awsElasticBlockStore",
        alias = "azureDisk",
        alias = "azureFile",
        alias = "cephfs"
    )]
    #[serde(
        alias = "cinder",
        alias = "fc",
        alias = "flexVolume",
        alias = "gcePersistentDisk"
    )]
    #[serde(
        alias = "iscsi",
        alias = "nfs",
        alias = "portworxVolume",
        alias = "rbd",
        alias = "vsphereVolume"
    )]
    csi: Option<InlineSource>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct InlineSource {
    read_only: bool,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ClaimSource {
    claim_name: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct PodStatus {
    phase: String,
}

impl ApiObject for ApiPod {
    type Summary = Pod;
    const KIND: &'static str = "pod";

    fn key(&self) -> String {
        self.metadata.namespaced_name()
    }

    /// `None` for a pod that uses no PVC, is not scheduled yet, or has ended.
    fn summarize(self) -> Option<Pod> {
        let Self { metadata, spec, .. } = self;
        let mut inline = spec.volumes.iter().filter_map(|volume| volume.csi.as_ref());
        let has_inline_storage = inline.any(|source| !source.read_only);
        let claim_of = |volume: PodVolume| {
            let name = match (volume.persistent_volume_claim, volume.ephemeral) {
                (Some(source), _) => source.claim_name,
                // This is the name that Kubernetes gives the PVC of an ephemeral volume.
                (None, Some(_)) => format!("{}-{}", metadata.name, volume.name),
                (None, None) => return None,
            };
            let containers = spec.containers.iter().chain(&spec.init_containers);
            let mut uses = containers.flat_map(|c| c.volume_mounts.iter().chain(&c.volume_devices));
            Some(PodClaim {
                key: format!("{}/{name}", metadata.namespace),
                is_ephemeral: volume.ephemeral.is_some(),
                is_mounted: uses.any(|used| used.name == volume.name),
            })
        };
        let claims: Vec<_> = spec.volumes.into_iter().filter_map(claim_of).collect();
        let has_ended = matches!(self.status.phase.as_str(), "Succeeded" | "Failed");
        (!claims.is_empty() && !spec.node_name.is_empty() && !has_ended).then(|| Pod {
            id: PodRef {
                namespace: metadata.namespace,
                name: metadata.name,
                uid: metadata.uid,
            },
            node: spec.node_name,
            created: metadata.creation_timestamp.unwrap_or_default(),
            is_terminating: metadata.deletion_timestamp.is_some(),
            is_deleted_by_force: metadata.deletion_grace_period_seconds == Some(0),
            has_inline_storage,
            owner_kind: metadata
                .owner_references
                .iter()
                .find(|o| o.controller)
                .map(Owner::qualified_kind),
            allows_healing: metadata.annotations.heal.map(|value| value == "true"),
            claims,
        })
    }
}

pub(super) type ApiClaim = Object<ClaimSpec>;

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ClaimSpec {
    volume_name: String,
}

impl ApiObject for ApiClaim {
    type Summary = Claim;
    const KIND: &'static str = "claim";

    fn key(&self) -> String {
        self.metadata.namespaced_name()
    }

    fn summarize(self) -> Option<Claim> {
        let mut owners = self.metadata.owner_references.into_iter();
        (!self.spec.volume_name.is_empty()).then(|| Claim {
            uid: self.metadata.uid,
            volume: self.spec.volume_name,
            owner: owners.find(|owner| owner.controller).map(|owner| owner.uid),
        })
    }
}

pub(super) type ApiPersistentVolume = Object<PersistentVolumeSpec>;

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PersistentVolumeSpec {
    access_modes: Vec<String>,
    claim_ref: Option<Metadata>,
    csi: Option<CsiSource>,
    mount_options: Vec<String>,
    volume_mode: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct CsiSource {
    driver: String,
    volume_handle: String,
    fs_type: String,
    read_only: bool,
}

impl ApiObject for ApiPersistentVolume {
    type Summary = PersistentVolume;
    const KIND: &'static str = "persistent volume";

    fn summarize(self) -> Option<PersistentVolume> {
        let spec = self.spec;
        let csi = spec.csi.filter(|csi| csi.driver == DRIVER_NAME)?;
        let claim = spec.claim_ref?;
        Some(PersistentVolume {
            handle: csi.volume_handle,
            claim: claim.namespaced_name(),
            claim_uid: claim.uid,
            access_modes: spec.access_modes,
            is_raw: spec.volume_mode == "Block",
            fs_type: csi.fs_type,
            mount_options: spec.mount_options,
            is_read_only: csi.read_only,
        })
    }
}

pub(super) type ApiNode = Object<NodeSpec, NodeStatus>;

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct NodeSpec {
    taints: Vec<Taint>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct Taint {
    key: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct NodeStatus {
    conditions: Vec<Condition>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Condition {
    last_transition_time: Option<String>,
    r#type: String,
    status: String,
}

impl ApiObject for ApiNode {
    type Summary = Node;
    const KIND: &'static str = "node";

    fn summarize(self) -> Option<Node> {
        let mut conditions = self.status.conditions.iter();
        let ready = conditions.find(|c| c.r#type == "Ready");
        Some(Node {
            is_ready: ready.is_some_and(|c| c.status == "True"),
            ready_changed: ready.and_then(|c| time::seconds(c.last_transition_time.as_ref()?)),
            is_out_of_service: self.spec.taints.iter().any(|t| t.key == OUT_OF_SERVICE),
        })
    }
}

/// These fields count even if the rest of a Volume cannot be parsed.
pub(super) type ApiVolume = Object<VolumeSpec, VolumeStatus>;

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct VolumeSpec {
    owner_node: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct VolumeStatus {
    mapped_initiators: Vec<Mapping>,
    conditions: Vec<Condition>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Mapping {
    node_name: String,
    read_only: bool,
    direct: Option<Direct>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct Direct {
    ending: bool,
}

impl ApiVolume {
    pub(super) fn summary(self) -> VolumeSummary {
        let host = self.spec.owner_node;
        let nodes = |matches: &dyn Fn(&Mapping) -> bool| {
            let mappings = self.status.mapped_initiators.iter().filter(|m| matches(m));
            mappings.map(|m| m.node_name.clone()).collect()
        };
        let mut conditions = self.status.conditions.iter();
        let lost = conditions.find(|c| c.r#type == LOST_CONDITION);
        let loss = lost.map(|condition| Loss {
            found: condition.last_transition_time.clone().unwrap_or_default(),
            writers: nodes(&|m| !m.read_only && m.node_name != host),
        });
        VolumeSummary {
            version: self.metadata.resource_version,
            nodes: nodes(&|m| m.direct.is_some()),
            ending: nodes(&|m| m.direct.as_ref().is_some_and(|direct| direct.ending)),
            other_nodes: nodes(&|m| m.direct.is_none()),
            host,
            loss,
        }
    }
}

pub(crate) fn summary_of(volume: &crate::model::volume::Volume) -> VolumeSummary {
    let mappings = volume.status.mapped_initiators.iter().map(|m| Mapping {
        node_name: m.node_name.clone(),
        read_only: m.read_only,
        direct: m.direct.as_ref().map(|d| Direct { ending: d.ending }),
    });
    let conditions = volume.status.conditions.iter().map(|c| Condition {
        last_transition_time: Some(c.last_transition_time.clone()),
        r#type: c.kind.clone(),
        status: c.status.clone(),
    });
    let object = ApiVolume {
        metadata: Metadata {
            resource_version: volume.metadata.resource_version.clone(),
            ..Metadata::default()
        },
        spec: VolumeSpec {
            owner_node: volume.spec.owner_node.clone(),
        },
        status: VolumeStatus {
            mapped_initiators: mappings.collect(),
            conditions: conditions.collect(),
        },
    };
    object.summary()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn summary<T: ApiObject>(object: &Value) -> Option<T::Summary> {
        T::deserialize(object).unwrap().summarize()
    }

    #[test]
    fn a_pod_is_tracked_while_it_has_a_node_and_claims_and_has_not_ended() {
        let pod = json!({
            "metadata": {"namespace": "shop", "name": "db", "uid": "1", "creationTimestamp": null},
            "spec": {"nodeName": "a", "volumes": [
                {"name": "token", "projected": {}},
                {"name": "data", "persistentVolumeClaim": {"claimName": "orders"}},
                {"name": "scratch", "ephemeral": {"volumeClaimTemplate": {}}},
            ]},
            "status": {"phase": "Pending"},
        });
        let claims = summary::<ApiPod>(&pod).unwrap().claims;
        let claims: Vec<_> = claims.iter().map(|c| (&*c.key, c.is_ephemeral)).collect();
        assert_eq!(claims, [("shop/orders", false), ("shop/db-scratch", true)]);
        for (field, value) in [
            ("/status/phase", json!("Succeeded")),
            ("/status/phase", json!("Failed")),
            ("/spec/nodeName", json!("")),
            ("/spec/volumes", json!([{"name": "a", "emptyDir": {}}])),
        ] {
            let mut other = pod.clone();
            *other.pointer_mut(field).unwrap() = value;
            assert_eq!(summary::<ApiPod>(&other), None, "{other}");
        }
    }

    #[test]
    fn a_pod_says_who_controls_it_and_whether_it_allows_healing() {
        use crate::model::healing::ANNOTATION;

        for (value, allows) in [("true", true), ("false", false), ("never", false)] {
            let pod = summary::<ApiPod>(&json!({
                "metadata": {"annotations": {ANNOTATION: value, "other": "x"}, "ownerReferences": [
                    {"apiVersion": "apps/v1", "kind": "StatefulSet"},
                    {"apiVersion": "batch/v1", "kind": "Job", "controller": true},
                ]},
                "spec": {"nodeName": "a", "volumes": [{"persistentVolumeClaim": {}}]},
            }));
            let pod = pod.unwrap();
            assert_eq!(pod.owner_kind.as_deref(), Some("Job.batch"));
            assert_eq!(pod.allows_healing, Some(allows));
        }
    }

    #[test]
    fn only_writable_inline_storage_is_reported() {
        for (volume, counts) in [
            (json!({"nfs": {"server": "s"}}), true),
            (json!({"csi": {"driver": "d"}}), true),
            (json!({"csi": {"readOnly": true}}), false),
            (json!({"emptyDir": {}}), false),
        ] {
            let pod = json!({"spec": {"nodeName": "a", "volumes": [volume, {"persistentVolumeClaim": {}}]}});
            assert_eq!(summary::<ApiPod>(&pod).unwrap().has_inline_storage, counts);
        }
    }

    #[test]
    fn a_lost_write_cache_affects_only_nodes_that_write_over_the_network() {
        let volume = ApiVolume::deserialize(&json!({"spec": {"ownerNode": "s"}, "status": {
            "conditions": [{"type": "Ready"}, {"type": "WritesLost", "lastTransitionTime": "then"}],
            "mappedInitiators": [
                {"nodeName": "a", "direct": {}}, {"nodeName": "s", "direct": {}}, {"nodeName": "b", "readOnly": true},
            ],
        }}));
        let volume = volume.unwrap().summary();
        assert!(volume.nodes == ["a", "s"] && volume.other_nodes == ["b"]);
        let (found, writers) = ("then".into(), vec!["a".into()]);
        assert_eq!(volume.loss, Some(Loss { found, writers }));
    }

    #[test]
    fn persistent_volumes_of_other_drivers_are_left_out() {
        let of = |driver: &str| {
            summary::<ApiPersistentVolume>(&json!({"spec": {
                "csi": {"driver": driver, "volumeHandle": "pvc-1"},
                "claimRef": {"namespace": "shop", "name": "orders", "uid": "2"},
            }}))
        };
        assert_eq!(of("other.example"), None);
        assert_eq!(of(DRIVER_NAME).unwrap().claim, "shop/orders");
    }
}
