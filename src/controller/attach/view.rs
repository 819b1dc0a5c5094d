//! A cache of the cluster's objects, filled by the watches, with indexes from a volume to its pods and back. Pure.
//!
//! The cache may be stale, so it only suggests changes. Before `reconcile` writes a change, it reads the relevant objects again.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::mem::{Discriminant, discriminant};

use super::order;
use crate::controller::facts::User;
use crate::model::names::is_handle;
use crate::model::workload::{
    Claim, ClusterUpdate, Node, PersistentVolume, Pod, PodClaim, PodRef, Update, VolumeSummary,
};

/// How many kinds of objects are watched.
const KINDS: usize = 5;

#[derive(Debug, Default)]
pub(super) struct View {
    pods: BTreeMap<String, Pod>,
    claims: BTreeMap<String, Claim>,
    persistent_volumes: BTreeMap<String, PersistentVolume>,
    nodes: BTreeMap<String, Node>,
    volumes: BTreeMap<String, VolumeSummary>,
    pods_by_claim: Index,
    persistent_volumes_by_handle: Index,
    /// The kinds that have been listed.
    listed: HashSet<Discriminant<ClusterUpdate>>,
}

impl View {
    /// Whether every kind has been listed once.
    pub(super) fn is_complete(&self) -> bool {
        self.listed.len() == KINDS
    }

    /// Applies an update, and returns the handles of the affected volumes.
    pub(super) fn apply(&mut self, update: ClusterUpdate) -> BTreeSet<String> {
        // The first update of each kind is always a full list.
        self.listed.insert(discriminant(&update));
        let mut handles = BTreeSet::new();
        match update {
            ClusterUpdate::Pods(update) => {
                for (key, before) in merge(&mut self.pods, update) {
                    for claim in before.iter().flat_map(|pod| &pod.claims) {
                        self.pods_by_claim.remove(&claim.key, &key);
                    }
                    for claim in self.pods.get(&key).iter().flat_map(|pod| &pod.claims) {
                        self.pods_by_claim.insert(&claim.key, &key);
                    }
                    let both = before.iter().chain(self.pods.get(&key));
                    handles.extend(both.flat_map(|pod| self.volumes_of_pod(pod)));
                }
            }
            ClusterUpdate::Claims(update) => {
                for (key, before) in merge(&mut self.claims, update) {
                    let both = before.iter().chain(self.claims.get(&key));
                    handles.extend(both.filter_map(|claim| self.handle_of(claim)));
                }
            }
            ClusterUpdate::PersistentVolumes(update) => {
                for (name, before) in merge(&mut self.persistent_volumes, update) {
                    let index = &mut self.persistent_volumes_by_handle;
                    if let Some(before) = before {
                        index.remove(&before.handle, &name);
                        handles.insert(before.handle);
                    }
                    if let Some(now) = self.persistent_volumes.get(&name) {
                        index.insert(&now.handle, &name);
                        handles.insert(now.handle.clone());
                    }
                }
            }
            ClusterUpdate::Nodes(update) => {
                for (name, _) in merge(&mut self.nodes, update) {
                    handles.extend(self.admitted_to(&name));
                }
            }
            ClusterUpdate::Volumes(update) => {
                for (handle, before) in merge(&mut self.volumes, update) {
                    let now = self
                        .volume(&handle)
                        .into_iter()
                        .flat_map(VolumeSummary::holders);
                    if !now.eq(before.iter().flat_map(VolumeSummary::holders)) {
                        for user in self.users(&handle) {
                            handles.extend(order::next_volume(self, &user.pod).map(str::to_owned));
                        }
                    }
                    handles.insert(handle);
                }
            }
        }
        // Drop invalid handles, since anyone who may write a PersistentVolume can put any string there.
        handles.retain(|handle| is_handle(handle));
        handles
    }

    /// The live pods that use a volume. The oldest comes first.
    pub(super) fn users(&self, handle: &str) -> Vec<User> {
        let mut users = Vec::new();
        for name in self.persistent_volumes_by_handle.get(handle) {
            let Some(source) = self.persistent_volumes.get(name) else {
                continue;
            };
            // The PV and the PVC must be bound to each other.
            let claim = self.claims.get(&source.claim);
            let Some(claim) = claim.filter(|c| c.uid == source.claim_uid && c.volume == name)
            else {
                continue;
            };
            // As in kubelet, a pod may use the PVC of an ephemeral volume only if it owns that PVC.
            let may_use = |pod: &&Pod| {
                let is_owner = claim.owner.as_ref() == Some(&pod.id.uid);
                let mut uses = pod.claims.iter().filter(|used| used.key == source.claim);
                uses.any(|used| is_owner || !used.is_ephemeral)
                    && pod.is_live_on(self.node(&pod.node))
            };
            let pods = self.pods_by_claim.get(&source.claim);
            let pods = pods.filter_map(|key| self.pods.get(key)).filter(may_use);
            users.extend(pods.map(|pod| User {
                pod: pod.clone(),
                source: source.clone(),
            }));
        }
        users.sort_by(|a, b| a.pod.created.cmp(&b.pod.created));
        users
    }

    pub(super) fn node(&self, name: &str) -> Option<Node> {
        self.nodes.get(name).copied()
    }

    pub(super) fn are_all_nodes_ready(&self) -> bool {
        self.nodes.values().all(|node| node.is_ready)
    }

    pub(super) fn volume(&self, handle: &str) -> Option<&VolumeSummary> {
        self.volumes.get(handle)
    }

    pub(super) fn volumes(&self) -> impl Iterator<Item = (&String, &VolumeSummary)> {
        self.volumes.iter()
    }

    pub(super) fn has_pod(&self, id: &PodRef) -> bool {
        self.pods
            .get(&id.to_string())
            .is_some_and(|pod| pod.id == *id)
    }

    pub(super) fn pods_on(&self, node: &str) -> impl Iterator<Item = &Pod> {
        self.pods.values().filter(move |pod| pod.node == node)
    }

    /// The handle of the PVC's volume, if the PVC is bound to a volume of this driver.
    pub(super) fn volume_of_claim(&self, claim: &PodClaim) -> Option<&str> {
        Some(&self.source_of_claim(claim)?.handle)
    }

    /// The PersistentVolume of such a PVC.
    pub(super) fn source_of_claim(&self, claim: &PodClaim) -> Option<&PersistentVolume> {
        self.persistent_volumes
            .get(&self.claims.get(&claim.key)?.volume)
    }

    /// Whether direct attach has admitted any node to the volume.
    pub(super) fn has_admissions(&self, handle: &str) -> bool {
        self.volumes
            .get(handle)
            .is_some_and(|volume| !volume.nodes.is_empty())
    }

    /// The volumes that a node is admitted to, or that one of its pods refers to.
    pub(super) fn volumes_of_node(&self, node: &str) -> BTreeSet<String> {
        let named = self.pods_on(node).flat_map(|pod| self.volumes_of_pod(pod));
        let all = named.chain(self.admitted_to(node));
        all.filter(|handle| is_handle(handle)).collect()
    }

    /// The volumes that direct attach has admitted any node to.
    pub(super) fn admitted(&self) -> BTreeSet<String> {
        let handles = self.volumes.keys();
        handles
            .filter(|h| self.has_admissions(h))
            .cloned()
            .collect()
    }

    fn admitted_to(&self, node: &str) -> impl Iterator<Item = String> {
        let volumes = self.volumes.iter();
        volumes
            .filter(move |(_, volume)| volume.nodes.iter().any(|admitted| admitted == node))
            .map(|(handle, _)| handle.clone())
    }

    fn volumes_of_pod(&self, pod: &Pod) -> impl Iterator<Item = String> {
        let claims = pod.claims.iter().filter_map(|c| self.claims.get(&c.key));
        claims.filter_map(|claim| self.handle_of(claim))
    }

    fn handle_of(&self, claim: &Claim) -> Option<String> {
        let found = self.persistent_volumes.get(&claim.volume);
        found.map(|source| source.handle.clone())
    }
}

/// Applies an update, and returns the keys whose objects have changed, each with its earlier state.
fn merge<T: PartialEq>(
    objects: &mut BTreeMap<String, T>,
    update: Update<T>,
) -> Vec<(String, Option<T>)> {
    let mut changed = Vec::new();
    match update {
        Update::One(key, object) => {
            if objects.get(&key) != object.as_ref() {
                changed.push((key.clone(), objects.remove(&key)));
                objects.extend(object.map(|object| (key, object)));
            }
        }
        Update::All(all) => {
            let mut before = std::mem::replace(objects, all.into_iter().collect());
            for (key, object) in objects.iter() {
                let earlier = before.remove(key);
                if earlier.as_ref() != Some(object) {
                    changed.push((key.clone(), earlier));
                }
            }
            changed.extend(before.into_iter().map(|(key, gone)| (key, Some(gone))));
        }
    }
    changed
}

/// A multimap from one key to several other keys.
#[derive(Debug, Default)]
struct Index(BTreeSet<(String, String)>);

impl Index {
    fn insert(&mut self, key: &str, other: &str) {
        self.0.insert((key.to_owned(), other.to_owned()));
    }

    fn remove(&mut self, key: &str, other: &str) {
        self.0.remove(&(key.to_owned(), other.to_owned()));
    }

    fn get(&self, key: &str) -> impl Iterator<Item = &str> {
        let from = self.0.range((key.to_owned(), String::new())..);
        from.take_while(move |(found, _)| found == key)
            .map(|(_, other)| other.as_str())
    }
}
