//! What direct attach needs to know about Kubernetes' own objects: which pod uses which volume, and on which node.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The taint by which an administrator says that a node is shut down.
pub const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// Identifies a pod.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PodRef {
    /// Its namespace.
    #[cfg_attr(test, schemars(length(max = 63)))]
    pub namespace: String,
    /// Its name.
    #[cfg_attr(test, schemars(length(max = 253)))]
    pub name: String,
    /// Its UID. Earlier and later pods with this name have other ones.
    #[cfg_attr(test, schemars(length(max = 64)))]
    pub uid: String,
}

impl fmt::Display for PodRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// A pod that uses PVCs, is bound to a node, and has neither succeeded nor failed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pod {
    /// Which pod it is.
    pub id: PodRef,
    /// The name of its node.
    pub node: String,
    /// When it was created, RFC 3339, UTC.
    pub created: String,
    /// Whether its deletion has been requested. Its containers may still run.
    pub is_terminating: bool,
    /// Whether it was deleted without a grace period, and only a finalizer keeps it.
    pub is_deleted_by_force: bool,
    /// The kind of the object that controls the pod, with its API group: `StatefulSet.apps`.
    pub owner_kind: Option<String>,
    /// What its [annotation](super::healing::ANNOTATION) says, if it has it.
    pub allows_healing: Option<bool>,
    /// Whether the pod's spec has an inline volume (one without a PVC) on writable network storage.
    pub has_inline_storage: bool,
    /// The claims of its volumes.
    pub claims: Vec<PodClaim>,
}

/// How a pod is deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Deletion {
    /// The pod remains until kubelet has stopped its containers.
    Graceful,
    /// It is removed at once.
    Forced,
}

/// A claim that a pod uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodClaim {
    /// `namespace/name`.
    pub key: String,
    /// Whether the PVC belongs to a generic ephemeral volume. Such a PVC is used only if the pod owns it.
    pub is_ephemeral: bool,
    /// Whether a container uses it. If none does, kubelet starts the pod without it.
    pub is_mounted: bool,
}

/// A PersistentVolumeClaim that names its PersistentVolume.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Claim {
    /// Its uid.
    pub uid: String,
    /// The name of the PersistentVolume.
    pub volume: String,
    /// The uid of the object that controls it.
    pub owner: Option<String>,
}

/// A PersistentVolume of this driver that is bound to a claim.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PersistentVolume {
    /// The volume's handle.
    pub handle: String,
    /// The claim, as `namespace/name`.
    pub claim: String,
    /// The uid of the PVC. A retained PersistentVolume still names its deleted PVC, and a new PVC may have the same name.
    pub claim_uid: String,
    /// The access modes, by their names in Kubernetes.
    pub access_modes: Vec<String>,
    /// Whether pods get the raw device.
    pub is_raw: bool,
    /// The filesystem's type; empty if none is named.
    pub fs_type: String,
    /// Mount options.
    pub mount_options: Vec<String>,
    /// Whether nodes may only read.
    pub is_read_only: bool,
}

/// A Node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Node {
    /// Whether its condition Ready is true.
    pub is_ready: bool,
    /// When the Ready condition last changed, in seconds since 1970. It is only compared with earlier values of this field, never with
    /// a clock.
    pub ready_changed: Option<i64>,
    /// Whether it has the taint [`OUT_OF_SERVICE`].
    pub is_out_of_service: bool,
}

impl Pod {
    /// Whether the pod may still be using its volumes. This is false only for a terminating pod on a node that is shut down: no kubelet
    /// is left to stop that pod, and Kubernetes removes it within 20 seconds.
    pub fn is_live_on(&self, node: Option<Node>) -> bool {
        let is_shut_down = node.is_some_and(|node| node.is_out_of_service && !node.is_ready);
        !(self.is_terminating && is_shut_down)
    }
}

/// The fields of a Volume that the controller watches continuously.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VolumeSummary {
    /// Its resource version.
    pub version: String,
    /// The nodes that were admitted by direct attach.
    pub nodes: Vec<String>,
    /// Those of them whose admission is ending.
    pub ending: Vec<String>,
    /// The nodes that were admitted in another way.
    pub other_nodes: Vec<String>,
    /// Its storage host.
    pub host: String,
    /// Set while it has the condition `WritesLost`.
    pub loss: Option<Loss>,
}

impl VolumeSummary {
    /// The nodes with an admission that is not ending.
    pub fn holders(&self) -> impl Iterator<Item = &String> {
        let admitted = self.nodes.iter().chain(&self.other_nodes);
        admitted.filter(|node| !self.ending.contains(node))
    }
}

/// The loss of a volume's write cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Loss {
    /// When the storage host detected the loss, RFC 3339, UTC.
    pub found: String,
    /// The nodes that may write to the volume over the network.
    pub writers: Vec<String>,
}

/// An update from the watch on one kind of object. The key is `namespace/name` for pods and PVCs, and the name for other kinds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Update<T> {
    /// The complete list of objects.
    All(Vec<(String, T)>),
    /// The newest state of one object; `None` if it was deleted or is irrelevant to the driver.
    One(String, Option<T>),
}

/// An update from any of the cluster watches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClusterUpdate {
    /// About pods.
    Pods(Update<Pod>),
    /// About PersistentVolumeClaims.
    Claims(Update<Claim>),
    /// About PersistentVolumes.
    PersistentVolumes(Update<PersistentVolume>),
    /// About Nodes.
    Nodes(Update<Node>),
    /// About the driver's Volumes.
    Volumes(Update<VolumeSummary>),
}
