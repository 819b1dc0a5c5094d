//! What was read of a cluster, and how its objects belong together. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail, ensure};
use serde_json::Value;

use super::lists::{self, Kind, Lists};
use super::objects::{
    Claim, DriverPod, Id, Node, PersistentVolume, Pod, Role, Warning, seconds, text,
};
use crate::model::object::Object;
use crate::model::parameters::Parameters;
use crate::model::pool::Pool;
use crate::model::snapshot::Snapshot;
use crate::model::storage_node::StorageNode;
use crate::model::volume::{Volume, VolumeType};
use crate::model::volume_import::VolumeImport;
use crate::model::{DRIVER_NAME, names};
use crate::store::agents::LEASE_DURATION;

/// The objects of a cluster. Those of a kind that was not read are empty.
#[derive(Debug)]
pub(super) struct Cluster {
    /// The driver's namespace.
    pub(super) namespace: String,
    /// When the objects were read, in seconds since the Unix epoch.
    pub(super) now: i64,
    /// The volumes by their handles.
    pub(super) volumes: BTreeMap<String, Volume>,
    pub(super) snapshots: Vec<Snapshot>,
    pub(super) hosts: Vec<StorageNode>,
    pub(super) pools: Vec<Pool>,
    pub(super) imports: Vec<VolumeImport>,
    pub(super) driver_pods: Vec<DriverPod>,
    pub(super) nodes: BTreeMap<String, Node>,
    /// zvolt's PersistentVolumes by their names.
    pub(super) persistent_volumes: BTreeMap<String, PersistentVolume>,
    /// The claims of all drivers.
    pub(super) claims: BTreeMap<Id, Claim>,
    pub(super) pods: Vec<Pod>,
    /// The VolumeSnapshots by the CSI IDs of their snapshots.
    pub(super) volume_snapshots: BTreeMap<String, Id>,
    /// Why the objects of a kind could not be read.
    pub(super) gaps: BTreeMap<Kind, String>,
    pub(super) unreadable: Vec<Unreadable>,
    /// zvolt's StorageClasses, by name.
    pub(super) classes: BTreeMap<String, Parameters>,
    /// When each agent last renewed its Lease, by the name of the Lease.
    renewals: BTreeMap<String, i64>,
    /// The names of the PersistentVolumes by their handles.
    names_by_handle: BTreeMap<String, String>,
    /// The indices in `pods` of the active pods that use each claim.
    users: BTreeMap<Id, Vec<usize>>,
    /// The warnings by the kind and the name of their objects.
    warnings: BTreeMap<(String, Id), Vec<Warning>>,
}

/// An object of zvolt that does not fit this version's model.
#[derive(Debug)]
pub(super) struct Unreadable {
    /// The resource, such as `volumes`.
    pub(super) plural: &'static str,
    pub(super) name: String,
    pub(super) problem: String,
}

fn name_of(object: &Value) -> String {
    text(object, "/metadata/name")
}

fn parse<T: Object>(objects: &[Value], unreadable: &mut Vec<Unreadable>) -> Vec<T> {
    let mut parsed = Vec::new();
    for object in objects {
        match T::deserialize(object) {
            Ok(object) => parsed.push(object),
            Err(error) => unreadable.push(Unreadable {
                plural: T::PLURAL,
                name: name_of(object),
                problem: error.to_string(),
            }),
        }
    }
    parsed
}

impl Cluster {
    pub(super) fn new(namespace: &str, now: i64, lists: &Lists) -> Self {
        let all = |kind| lists.of(kind).iter();
        let mut unreadable = Vec::new();
        let volumes: Vec<Volume> = parse(lists.of(lists::VOLUMES), &mut unreadable);
        let pods: Vec<Pod> = all(lists::PODS).map(Pod::new).collect();
        let mut users: BTreeMap<Id, Vec<usize>> = BTreeMap::new();
        for (index, pod) in pods.iter().enumerate().filter(|(_, pod)| pod.is_active()) {
            for claim in BTreeSet::from_iter(&pod.claims) {
                users.entry(claim.clone()).or_default().push(index);
            }
        }
        let mut warnings: BTreeMap<_, Vec<Warning>> = BTreeMap::new();
        for event in all(lists::EVENTS) {
            let object = &event["involvedObject"];
            let of_object = warnings.entry((text(object, "/kind"), Id::of(object)));
            of_object.or_default().extend(Warning::new(event));
        }
        let persistent_volumes: BTreeMap<_, _> = all(lists::PERSISTENT_VOLUMES)
            .filter_map(PersistentVolume::new)
            .map(|volume| (volume.name.clone(), volume))
            .collect();
        let renewal = |lease| Some((name_of(lease), seconds(&text(lease, "/spec/renewTime"))?));
        let volume_snapshot = |content: &Value| {
            let snapshot = Id::of(&content["spec"]["volumeSnapshotRef"]);
            (text(content, "/status/snapshotHandle"), snapshot)
        };
        let gaps = lists.0.iter();
        Self {
            namespace: namespace.to_owned(),
            now,
            volumes: volumes
                .into_iter()
                .map(|volume| (volume.metadata.name.clone(), volume))
                .collect(),
            snapshots: parse(lists.of(lists::SNAPSHOTS), &mut unreadable),
            hosts: parse(lists.of(lists::HOSTS), &mut unreadable),
            pools: parse(lists.of(lists::POOLS), &mut unreadable),
            imports: parse(lists.of(lists::IMPORTS), &mut unreadable),
            driver_pods: all(lists::DRIVER_PODS).filter_map(DriverPod::new).collect(),
            nodes: all(lists::NODES)
                .map(|node| (name_of(node), Node::new(node)))
                .collect(),
            names_by_handle: persistent_volumes
                .values()
                .map(|volume| (volume.handle.clone(), volume.name.clone()))
                .collect(),
            persistent_volumes,
            claims: all(lists::CLAIMS)
                .map(|claim| (Id::of(&claim["metadata"]), Claim::new(claim)))
                .collect(),
            pods,
            volume_snapshots: all(lists::SNAPSHOT_CONTENTS)
                .filter(|content| content["spec"]["driver"] == DRIVER_NAME)
                .map(volume_snapshot)
                .collect(),
            gaps: gaps
                .filter_map(|(kind, list)| Some((*kind, list.as_ref().err()?.clone())))
                .collect(),
            unreadable,
            classes: all(lists::CLASSES)
                .filter(|class| class["provisioner"] == DRIVER_NAME)
                .map(|class| (name_of(class), parameters_of(class)))
                .collect(),
            renewals: all(lists::LEASES).filter_map(renewal).collect(),
            users,
            warnings,
        }
    }

    /// Whether an object of this kind that is not here is known not to exist.
    pub(super) fn knows_all(&self, kind: Kind) -> bool {
        !self.gaps.contains_key(&kind) && self.unreadable.iter().all(|u| u.plural != kind.name)
    }

    /// The volumes, for a decision that must miss none.
    pub(super) fn all_volumes(&self) -> Result<impl Iterator<Item = &Volume>> {
        if let Some(why) = self.gaps.get(&lists::VOLUMES) {
            bail!("cannot list the volumes: {why}");
        }
        ensure!(
            self.knows_all(lists::VOLUMES),
            "some volumes cannot be read: see kubectl zvolt status"
        );
        Ok(self.volumes.values())
    }

    /// The seconds since a time; 0 if it is unknown or in the future.
    pub(super) fn since(&self, time: Option<i64>) -> u64 {
        time.map_or(0, |time| (self.now - time).max(0).unsigned_abs())
    }

    pub(super) fn persistent_volume_of(&self, handle: &str) -> Option<&PersistentVolume> {
        self.persistent_volumes
            .get(self.names_by_handle.get(handle)?)
    }

    /// The claim of a volume. The PersistentVolume knows it best, because a retained volume can be given to another claim.
    pub(super) fn claim_of(&self, handle: &str) -> Option<Id> {
        if let Some(volume) = self.persistent_volume_of(handle) {
            return volume.claim.clone();
        }
        let first = self.volumes.get(handle)?.spec.claim.as_ref()?;
        Some(Id::new(&first.namespace, &first.name))
    }

    /// The handle of a claim's volume, if that is one of zvolt's. The Volume exists before the claim is bound.
    pub(super) fn handle_of(&self, claim: &Claim) -> Option<&str> {
        if let Some(volume) = self.persistent_volumes.get(&claim.volume) {
            return Some(&volume.handle);
        }
        // This is the name that external-provisioner gives to the volume.
        let name = match claim.volume.as_str() {
            "" => &format!("pvc-{}", claim.uid),
            name => name,
        };
        Some(&self.volumes.get(name)?.metadata.name)
    }

    /// Whether a claim has a volume of zvolt, or is to get one.
    pub(super) fn is_own_claim(&self, id: &Id) -> bool {
        self.claims.get(id).is_some_and(|claim| {
            let is_of_class = claim.is_requested || self.classes.contains_key(&claim.class);
            self.handle_of(claim).is_some() || is_of_class && claim.phase != "Bound"
        })
    }

    pub(super) fn pods_with_claim(&self, claim: &Id) -> Vec<&Pod> {
        let indices = self.users.get(claim).into_iter().flatten();
        indices.map(|index| &self.pods[*index]).collect()
    }

    /// The pods that use a volume, or wait for it.
    pub(super) fn pods_with_volume(&self, handle: &str) -> Vec<&Pod> {
        let is_current = |id: &Id| {
            let claim = self.claims.get(id);
            claim.is_some_and(|claim| self.handle_of(claim) == Some(handle))
        };
        let claim = self.claim_of(handle).filter(is_current);
        claim.map_or_else(Vec::new, |claim| self.pods_with_claim(&claim))
    }

    /// The newest warning about an object. Those about an earlier object of the same name do not count.
    pub(super) fn last_warning(&self, kind: &str, id: &Id, uid: &str) -> Option<&Warning> {
        let warnings = self.warnings.get(&(kind.to_owned(), id.clone()))?.iter();
        warnings
            .filter(|warning| warning.uid.is_empty() || warning.uid == uid)
            .max_by_key(|warning| warning.time)
    }

    /// The driver's pod in this role on a node. While one replaces another, this is the one that runs.
    pub(super) fn driver_pod(&self, role: Role, node: &str) -> Option<&DriverPod> {
        let pods = self.driver_pods.iter();
        pods.filter(|pod| pod.role == role && pod.node == node)
            .max_by_key(|pod| (pod.is_running(), pod.is_ready))
    }

    /// The seconds since the agent of a storage host has renewed its Lease. Agents of older releases have none.
    pub(super) fn lease_age(&self, node: &str) -> Option<u64> {
        let name = format!("zvolt-agent-{}", names::handle_of(node));
        Some(self.since(Some(*self.renewals.get(&name)?)))
    }

    /// Whether an agent has stopped renewing its Lease. A controller watches the Lease for a while, but a command has to answer at once.
    /// So it compares the clocks of two machines, and allows for a difference.
    pub(super) fn is_agent_down(&self, node: &str) -> bool {
        let age = self.lease_age(node);
        age.is_some_and(|age| age > 2 * LEASE_DURATION.as_secs())
    }

    /// Whether the kubelet of a node has stopped reporting.
    pub(super) fn is_silent(&self, node: &str) -> bool {
        self.nodes.get(node).is_some_and(|node| node.is_silent)
    }
}

/// The valid parameters of a StorageClass. `zvolt check` reports the others.
fn parameters_of(class: &Value) -> Parameters {
    let given = serde_json::from_value(class["parameters"].clone()).unwrap_or_default();
    Parameters::read(&given, VolumeType::Block).0
}
