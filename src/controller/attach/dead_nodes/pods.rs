//! Pure functions for failover. They find the nodes that are not Ready, and decide which pods to delete and which volumes to fence when the
//! policy gives up on a node.

use std::collections::{BTreeMap, BTreeSet};

use super::super::view::View;
use super::policy::{Nodes, NotReadyNode};
use crate::model::workload::{Node, Pod, PodRef};

/// Why a pod is outside [`Scope::EvictedPods`].
pub(super) const NOT_EVICTED: &str = "Kubernetes has not evicted it";

/// Which pods of a dead node the policy may delete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    AllPods,
    /// Only terminating ones. So a pod's tolerations hold, and so do Kubernetes' own limits on evictions.
    EvictedPods,
}

/// Collects the nodes that use volumes over the network. Local volumes are ignored, since a storage host cannot report its own death.
pub(super) fn nodes(view: &View) -> Nodes {
    if view.are_all_nodes_ready() {
        return Nodes::default();
    }
    let (mut all, mut absent) = (BTreeSet::new(), BTreeMap::new());
    for (_, volume) in view.volumes() {
        let admitted = volume.nodes.iter().chain(&volume.other_nodes);
        for name in admitted.filter(|name| **name != volume.host) {
            all.insert(name);
            if let Some(node) = view.node(name).filter(|node| !node.is_ready) {
                let found = absent.entry(name.clone()).or_insert(NotReadyNode {
                    episode: node.ready_changed,
                    hosts: BTreeSet::new(),
                });
                found.hosts.insert(volume.host.clone());
            }
        }
    }
    let count = all.len();
    Nodes { count, absent }
}

/// Whether the freshly read `node` is still not Ready, and has not been Ready at any time since the verdict.
pub(super) fn is_still_absent(judged: &NotReadyNode, node: Option<Node>) -> bool {
    node.is_some_and(|node| !node.is_ready && node.ready_changed == judged.episode)
}

/// The volumes and pods that failover takes away from a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in super::super) struct GivenUp {
    /// The [`NotReadyNode::episode`] in which the node was given up.
    episode: Option<i64>,
    /// The volumes from which the node is fenced once its pods are deleted.
    volumes: BTreeSet<String>,
    /// The UIDs of the pods that were on the node when it was given up. Later pods are left alone. They have never run there, and deleting
    /// them could loop forever, because a DaemonSet that tolerates all taints recreates its pod.
    pods: BTreeSet<String>,
}

impl GivenUp {
    /// Whether the node is still given up. Deleted pods cannot be brought back, so the fence must follow even if a report is missing or a
    /// storage host hears from the node again. Only if the node has been Ready in the meantime does it release its volumes itself.
    pub(super) fn lasts(&self, node: Option<&NotReadyNode>) -> bool {
        node.is_some_and(|node| node.episode == self.episode)
    }

    /// Whether the node is to be fenced from the volume.
    pub(in super::super) fn has_volume(&self, handle: &str) -> bool {
        self.volumes.contains(handle)
    }

    /// Whether the fence still has to wait for the deletion of this pod. It does not wait for a force-deleted pod, which a finalizer may
    /// keep in the API.
    pub(in super::super) fn waits_for(&self, pod: &Pod) -> bool {
        self.pods.contains(&pod.id.uid) && !pod.is_deleted_by_force
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) given_up: GivenUp,
    /// The pods to delete by force.
    pub(super) deleted: Vec<PodRef>,
    /// The pods that use this driver's volumes but are not deleted, each with the reason.
    pub(super) left: Vec<(PodRef, String)>,
}

/// Plans the failover of `node`. A pod is deleted only if the node can then be fenced from all of the pod's volumes. Otherwise the pod
/// could keep writing alongside its replacement.
pub(super) fn plan(view: &View, node: &str, earlier: Option<&GivenUp>, scope: Scope) -> Plan {
    let is_old = |pod: &&Pod| earlier.is_none_or(|earlier| earlier.pods.contains(&pod.id.uid));
    let all: Vec<&Pod> = view.pods_on(node).filter(is_old).collect();
    let handles = |pod: &'_ Pod| -> Vec<&str> {
        let claims = pod.claims.iter();
        claims.filter_map(|c| view.volume_of_claim(c)).collect()
    };
    let mut deletable: Vec<&Pod> = all.clone();
    deletable.retain(|pod| !pod.is_deleted_by_force && !handles(pod).is_empty());
    deletable.sort_by(|a, b| a.id.uid.cmp(&b.id.uid));
    let evicted = deletable.iter().filter(|pod| pod.is_terminating);
    let of_evicted: Vec<&str> = evicted.flat_map(|pod| handles(pod)).collect();
    // Kubernetes never evicts the pod of a DaemonSet, so it would keep every pod with which it shares a volume.
    let is_in_the_way = |pod: &Pod| {
        pod.owner_kind.as_deref() == Some("DaemonSet.apps")
            && handles(pod).iter().any(|h| of_evicted.contains(h))
    };
    let is_spared =
        |pod: &Pod| scope == Scope::EvictedPods && !pod.is_terminating && !is_in_the_way(pod);
    // The volumes that must not be fenced, each with a remaining pod that uses it. A pod that shares one of them must remain too, so repeat
    // until no more pods are affected.
    let mut kept = BTreeMap::<&str, &PodRef>::new();
    let mut left = Vec::new();
    loop {
        let shares = |pod: &Pod| {
            let keeper = handles(pod).into_iter().find_map(|h| kept.get(h))?;
            Some(format!("it shares a volume with pod {keeper}, which stays"))
        };
        let why_left = |pod: &Pod| {
            let spared = is_spared(pod).then(|| NOT_EVICTED.to_owned());
            obstacle(view, pod).or(spared).or(shares(pod))
        };
        let mut each = deletable.iter().enumerate();
        let next = each.find_map(|(at, pod)| Some((at, why_left(pod)?)));
        let Some((at, why)) = next else {
            break;
        };
        let pod = deletable.remove(at);
        kept.extend(handles(pod).into_iter().map(|handle| (handle, &pod.id)));
        left.push((pod.id.clone(), why));
    }
    let mut volumes = view.volumes_of_node(node);
    let is_remote = |handle: &str| view.volume(handle).is_some_and(|v| v.host != node);
    volumes.retain(|handle| is_remote(handle) && !kept.contains_key(handle.as_str()));
    let pods = all.iter().map(|pod| pod.id.uid.clone()).collect();
    Plan {
        given_up: GivenUp {
            episode: view.node(node).and_then(|node| node.ready_changed),
            volumes,
            pods,
        },
        deleted: deletable.into_iter().map(|pod| pod.id.clone()).collect(),
        left,
    }
}

/// Why the node cannot be fenced from all of this pod's volumes; `None` if it can.
fn obstacle(view: &View, pod: &Pod) -> Option<String> {
    if pod.has_inline_storage {
        return Some("it has a volume of another driver".into());
    }
    pod.claims.iter().find_map(|claim| {
        let key = &claim.key;
        let Some(handle) = view.volume_of_claim(claim) else {
            return Some(format!("claim {key} has no volume of this driver"));
        };
        let volume = view.volume(handle)?;
        if volume.host == pod.node {
            return Some(format!("the node is the storage host of claim {key}"));
        }
        let is_attached = volume.other_nodes.contains(&pod.node);
        is_attached.then(|| format!("claim {key} was attached without direct attach"))
    })
}
