//! Which nodes the policy has to judge, and what becomes of the pods and volumes of one that it has given up. Pure.

use std::collections::{BTreeMap, BTreeSet};

use super::super::view::View;
use super::policy::{Absent, Nodes};
use crate::model::workload::{Node, Pod, PodRef};

/// The nodes that have volumes over the network. A storage host cannot report that it has lost itself.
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
                let found = absent.entry(name.clone()).or_insert(Absent {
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

/// Whether a Node that was just read has not been Ready since it was judged.
pub(super) fn is_still_absent(judged: &Absent, node: Option<Node>) -> bool {
    node.is_some_and(|node| !node.is_ready && node.ready_changed == judged.episode)
}

/// What a node loses that is given up.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in super::super) struct GivenUp {
    /// [`Absent::episode`].
    episode: Option<i64>,
    /// The volumes from which it is fenced once its pods are deleted.
    volumes: BTreeSet<String>,
    /// The uids of the pods that it had when it was given up. A later one has never run there. Deleting it might never end: a
    /// DaemonSet that tolerates everything makes it again.
    pods: BTreeSet<String>,
}

impl GivenUp {
    /// Whether this still holds. Pods that were deleted cannot be brought back, so their fence must follow even if a report is
    /// missing or the node is heard again. Only a node that has been Ready since releases its volumes itself.
    pub(super) fn lasts(&self, node: Option<&Absent>) -> bool {
        node.is_some_and(|node| node.episode == self.episode)
    }

    /// Whether the node is to be fenced from the volume.
    pub(in super::super) fn has_volume(&self, handle: &str) -> bool {
        self.volumes.contains(handle)
    }

    /// Whether this pod of the node still keeps it from being fenced. A finalizer can keep a pod that was deleted by force.
    pub(in super::super) fn waits_for(&self, pod: &Pod) -> bool {
        self.pods.contains(&pod.id.uid) && !pod.is_deleted_by_force
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) given_up: GivenUp,
    /// The pods to delete by force.
    pub(super) deleted: Vec<PodRef>,
    /// The pods with the driver's volumes that stay, and why.
    pub(super) left: Vec<(PodRef, String)>,
}

/// A pod is deleted only if the node is then fenced from all its volumes. Otherwise it could write beside its successor.
pub(super) fn plan(view: &View, node: &str, earlier: Option<&GivenUp>) -> Plan {
    let is_old = |pod: &&Pod| earlier.is_none_or(|earlier| earlier.pods.contains(&pod.id.uid));
    let all: Vec<&Pod> = view.pods_on(node).filter(is_old).collect();
    let handles = |pod: &'_ Pod| -> Vec<&str> {
        let claims = pod.claims.iter();
        claims.filter_map(|c| view.volume_of_claim(c)).collect()
    };
    let mut open: Vec<&Pod> = all.clone();
    open.retain(|pod| !pod.is_deleted_by_force && !handles(pod).is_empty());
    open.sort_by(|a, b| a.id.uid.cmp(&b.id.uid));
    // The volumes that stay, each with a pod that keeps it.
    let mut kept = BTreeMap::<&str, &PodRef>::new();
    let mut left = Vec::new();
    loop {
        let shares = |pod: &Pod| {
            let keeper = handles(pod).into_iter().find_map(|h| kept.get(h))?;
            Some(format!("it shares a volume with pod {keeper}, which stays"))
        };
        let mut each = open.iter().enumerate();
        let next = each.find_map(|(at, pod)| Some((at, obstacle(view, pod).or(shares(pod))?)));
        let Some((at, why)) = next else {
            break;
        };
        let pod = open.remove(at);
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
        deleted: open.into_iter().map(|pod| pod.id.clone()).collect(),
        left,
    }
}

/// Why the policy cannot take one of its volumes from the pod.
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
