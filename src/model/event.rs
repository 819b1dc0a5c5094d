//! Builds the Kubernetes Events that tell users and operators what has happened. The store publishes them.
//!
//! An Event reports a transition: the change that one write made to an object. A retry that fails in the same way changes nothing and
//! is not reported. The conditions of an object hold its current state, so a lost Event does no harm.
//!
//! We put Events on a PVC only after its volume has been Ready, because nothing else reports those problems to the PVC's owner. The
//! Kubernetes sidecars and controllers already report failures of CreateVolume, ControllerExpandVolume and ControllerPublishVolume on
//! PVCs and pods, with the driver's error message.

use uuid::Uuid;

use super::names;
use super::object::{Condition, Object};
use super::pool::Pool;
use super::snapshot::Snapshot;
use super::storage_node::{PoolStatus, StorageNode};
use super::volume::{self, Volume};
use super::volume_import::VolumeImport;
use super::workload::PodRef;
use super::write_cache;

mod copies;
pub mod failover;
pub mod healing;
pub mod kept_data;

pub use self::copies::{of_drain, of_dropped_failover, of_gained_key};

/// Reasons that appear only in Events. All other Events use the reason of a condition.
pub mod reason {
    use crate::model::reason::reasons;

    reasons! {
        /// The problem is solved.
        RECOVERED = "Recovered", on "Volume, claim, Snapshot, VolumeImport",
            remedy "nothing";
        /// ZFS has rejected a larger size. The volume keeps working at its old size.
        EXPANSION_FAILED = "ExpansionFailed", on "Volume",
            remedy "read the message; external-resizer also reports it on the claim";
        /// ZFS has rejected a property change. The volume keeps working with its old properties.
        MODIFICATION_FAILED = "ModificationFailed", on "Volume",
            remedy "read the message; external-resizer also reports it on the claim";
        /// The volume's [write cache mode](guarantees.md#write-caches) has changed, because of a new value of `sync` or an upgrade.
        WRITE_CACHE_CHANGED = "WriteCacheChanged", on "Volume",
            remedy "nothing";
        /// The controller has refused a node, or makes it wait, because another node is using the volume.
        HELD = "HeldByAnotherNode", on "Volume, pod",
            remedy "stop the pod on the other node; without direct attach, check for that node's VolumeAttachment";
        /// A node has no pod for the volume any more, but something there still uses it, or its data is not written yet.
        STILL_HELD = "StillHeld", on "Volume, pod",
            remedy "stop what the message names; a taint would cut it off and lose its data";
        /// With direct attach, a pod is waiting because its node cannot be given access to a volume.
        NOT_ADMITTED = "NotAdmitted", on "pod",
            remedy "read the message";
        /// A node has lost access to the volume, because the controller has revoked it or the volume is being deleted.
        NODE_FENCED = "NodeFenced", on "Volume",
            remedy "nothing; if the node still runs the pod, find out why the volume was detached";
        /// The [failover policy](healing.md#dead-nodes) has deleted the pod, because its node is dead.
        FAILED_OVER = "FailedOver", on "pod",
            remedy "repair the node";
        /// The pod's node is dead, but the failover policy cannot fence all of the pod's volumes.
        FAILOVER_SKIPPED = "FailoverSkipped", on "pod",
            remedy "if the node is shut down, give it the taint `out-of-service`";
        /// So many nodes have failed at once that the failover policy does nothing.
        FAILOVER_WITHHELD = "FailoverWithheld", on "Node",
            remedy "repair the network, or give nodes that are shut down the taint `out-of-service`";
        /// A node's kernel says that its mount of the volume is [dead](healing.md).
        MOUNT_DEAD = "MountDead", on "Volume, claim, pod",
            remedy "nothing, unless `HealingWithheld` follows";
        /// An ext4 has met errors. It takes no new pod, and is checked when its pods have ended.
        FILESYSTEM_ERRORS = "FilesystemErrors", on "Volume, claim, pod",
            remedy "delete its pods when it suits you";
        /// A mount that has failed is not replaced, or not yet.
        HEALING_WITHHELD = "HealingWithheld", on "Volume, claim, pod",
            remedy "read the message";
        /// The controller has deleted the pod, because its mount is dead or its volume has lost its write cache.
        POD_RESTARTED = "PodRestarted", on "pod",
            remedy "nothing";
        /// The ext4 filesystem had errors. It was repaired after the last node stopped using it.
        REPAIRED = "FilesystemMended", on "Volume, claim",
            remedy "check the data, and whether the pool is full or suspended";
        /// This version of zvolt cannot read the object, because another version wrote it or somebody edited it. zvolt skips this
        /// object, and keeps serving all others.
        UNREADABLE = "Unreadable", on "all but claims",
            remedy "run the newer version again, or correct the field named in the message";
        /// The object was deleted by hand, or with its namespace or its definition. Its data is still in the pool.
        DATA_KEPT = "DataKept", on "Volume, Snapshot",
            remedy "[adopt it again](recovery.md#objects-were-deleted)";
        /// A key or its old versions were not deleted, because something may still need them.
        KEY_KEPT = "KeyKept", on "StorageNode",
            remedy "read the message, and see [when a key is deleted](access.md#when-a-key-is-deleted)";
        /// The volume's [replica](replicas.md) cannot be updated. The volume keeps working, and the agent tries again.
        REPLICA_FAILING = "ReplicaFailing", on "Volume, claim",
            remedy "read the message";
        /// The host of the volume's replica [could not serve it](replicas.md#what-is-checked), so a failover would be refused.
        REPLICA_UNUSABLE = "ReplicaUnusable", on "Volume, claim",
            remedy "read the message";
        /// A volume without encryption is copied below an encrypted dataset, whose key it needs once it is served there.
        COPY_GAINS_KEY = "CopyGainsKey", on "Volume, claim",
            remedy "[keep that key outside of its host too](replicas.md#encrypted-volumes), or choose another destination";
        /// A copy may have data that the volume lacks, so it goes to the trash.
        COPY_DIVERGED = "CopyDiverged", on "Volume, claim",
            remedy "restore it from [the trash](space.md#the-trash) if you need that data, or purge it";
        /// The volume has moved to another pool, with all its data.
        MOVED = "VolumeMoved", on "Volume, claim",
            remedy "nothing";
        /// A copy is served in place of the volume. It lacks what was written after its last update.
        VOLUME_FAILED_OVER = "VolumeFailedOver", on "Volume, claim",
            remedy "restart the pods that still use the volume";
        /// The controller has not carried out an [interrupted failover](replicas.md#if-the-command-is-interrupted), because it is outdated.
        FAILOVER_DROPPED = "FailoverDropped", on "Volume",
            remedy "run `zvolt volume failover` again, if you still want it";
        /// A volume, a replica or a snapshot cannot leave a [drained host](replicas.md#moves), or not yet.
        DRAIN_INCOMPLETE = "DrainIncomplete", on "StorageNode",
            remedy "read the message; `zvolt host drain` lists everything that stays";
        /// A storage host with data was cordoned, so it may be about to be [rebooted or removed](maintenance.md#automatic-reboots-and-removals).
        HOST_CORDONED = "StorageHostCordoned", on "Node",
            remedy "nothing for a reboot; before a removal, run `zvolt host drain`";
        /// The [guard](maintenance.md#automatic-reboots-and-removals) of a storage host with data cannot be created.
        HOST_UNGUARDED = "StorageHostUnguarded", on "Node",
            remedy "exempt the pods `zvolt-guard-…` from the quota, policy or webhook that refuses or changes them";
        /// A pool is not imported any more.
        POOL_MISSING = "PoolMissing", on "StorageNode",
            remedy "import it: `zpool import`";
        /// A different pool is imported under the name of a pool that this host had before.
        POOL_REPLACED = "PoolReplaced", on "StorageNode",
            remedy "import the old pool under this name";
        /// A pool is ONLINE again, or was imported.
        POOL_ONLINE = "PoolOnline", on "StorageNode",
            remedy "nothing";
        /// A pool has lost devices, but still works. There is one Event for the pool, not one for each volume.
        POOL_DEGRADED = "PoolDegraded", on "StorageNode",
            remedy "find the failed devices with `zpool status`, and run `zpool replace`";
        /// A pool has lost so many devices that I/O to its volumes is suspended.
        POOL_SUSPENDED = "PoolSuspended", on "StorageNode",
            remedy "bring its devices back, then run `zpool clear`, unless another host has the pool";
        /// A pool cannot be used.
        POOL_FAULTED = "PoolFaulted", on "StorageNode",
            remedy "check `zpool status`";
        /// Too many devices of a pool are missing.
        POOL_UNAVAILABLE = "PoolUnavail", on "StorageNode",
            remedy "check `zpool status`";
        /// A pool has no space left: writes to its volumes fail.
        POOL_FULL = "PoolFull", on "StorageNode",
            remedy "free some space";
        /// A [pool with an address of its own](moving-pools.md) has left this host.
        POOL_MOVED = "PoolMoved", on "StorageNode",
            remedy "nothing; `zvolt pool list` shows its new host";
        /// The pool cannot be released by its host or taken over by another one. Or a host reports that it has the pool, and the
        /// controller does not accept that report.
        POOL_NOT_MOVED = "PoolNotMoved", on "Pool",
            remedy "read the message";
    }
}

/// The type of an Event in Kubernetes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Severity {
    /// For information.
    Normal,
    /// Somebody should look at it.
    Warning,
}

/// The kind of object that an Event is about.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Kind {
    /// A Volume in the store.
    Volume,
    /// A Snapshot in the store.
    Snapshot,
    /// A StorageNode in the store.
    StorageNode,
    /// A Pool in the store.
    Pool,
    /// A VolumeImport in the store.
    VolumeImport,
    /// A PersistentVolumeClaim.
    Claim {
        /// Its namespace.
        namespace: String,
    },
    /// A Node.
    Node,
    /// A pod.
    Pod {
        /// Its namespace.
        namespace: String,
    },
}

/// The object that an Event is about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subject {
    /// The kind of the object.
    pub kind: Kind,
    /// The name of the object.
    pub name: String,
    /// The uid of the object; empty if it is unknown.
    pub uid: String,
}

impl Subject {
    fn of_pod(pod: &PodRef) -> Self {
        Self {
            kind: Kind::Pod {
                namespace: pod.namespace.clone(),
            },
            name: pod.name.clone(),
            uid: pod.uid.clone(),
        }
    }

    fn of(kind: Kind, object: &impl Object) -> Self {
        let metadata = object.metadata();
        Self {
            kind,
            name: metadata.name.clone(),
            uid: metadata.uid.clone(),
        }
    }
}

/// One Event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// Whether somebody should look at it.
    pub severity: Severity,
    /// The reason, machine-readable, in CamelCase.
    pub reason: String,
    /// What the driver was doing, machine-readable, in CamelCase.
    pub action: &'static str,
    /// Human-readable description.
    pub note: String,
    /// The object that it is about.
    pub subject: Subject,
    /// A node that is also involved.
    pub node: Option<String>,
}

impl Event {
    fn warning(action: &'static str, reason: &str, note: String, subject: Subject) -> Self {
        Self {
            severity: Severity::Warning,
            reason: reason.to_owned(),
            action,
            note,
            subject,
            node: None,
        }
    }

    fn normal(action: &'static str, reason: &str, note: String, subject: Subject) -> Self {
        Self {
            severity: Severity::Normal,
            ..Self::warning(action, reason, note, subject)
        }
    }
}

/// The Events for an agent's write of a Volume's status.
pub fn of_volume(before: &Volume, after: &Volume) -> Vec<Event> {
    let subject = || Subject::of(Kind::Volume, after);
    let was = |kind| before.condition(kind);
    let mut events = Vec::new();
    if let Some(event) = ready_event(was("Ready"), after.condition("Ready"), subject()) {
        events.extend(with_claim_event(after, event));
    }
    events.extend(rejection_event(was("Applied"), after));
    events.extend(write_cache_events(before, after));
    events.extend(copies::of_volume(before, after));
    let admitted = &after.status.published_initiators;
    let fenced = before.status.published_initiators.iter();
    for host in fenced.filter(|host| !admitted.contains(host)) {
        let node = names::node_of(host);
        let why = match after.is_deleting() {
            true => "the volume is being deleted",
            false => "the controller has ended its admission",
        };
        let note = format!("node {node} has lost its access to the volume: {why}");
        let event = Event::normal("Fence", reason::NODE_FENCED, note, subject());
        events.push(Event {
            node: Some(node.to_owned()),
            ..event
        });
    }
    events
}

/// The Events for a write cache that was lost, is unsafe because ZFS ignores flushes, or has changed its mode.
fn write_cache_events(before: &Volume, after: &Volume) -> Vec<Event> {
    const ACTION: &str = "Flush";
    let mut events = Vec::new();
    for kind in [write_cache::CONDITION, write_cache::LOST_CONDITION] {
        let was = before.condition(kind).map(|c| &c.message);
        let Some(now) = after.condition(kind).filter(|c| was != Some(&c.message)) else {
            continue;
        };
        let (note, subject) = (now.message.clone(), Subject::of(Kind::Volume, after));
        if kind == write_cache::LOST_CONDITION || now.reason == volume::reason::FLUSH_IGNORED {
            let event = Event::warning(ACTION, &now.reason, note, subject);
            events.extend(with_claim_event(after, event));
        } else if before.status.was_ready {
            events.push(Event::normal(
                ACTION,
                reason::WRITE_CACHE_CHANGED,
                note,
                subject,
            ));
        }
    }
    events
}

/// The Event for a pool that could not be moved.
pub fn pool_not_moved(pool: &Pool, node: &str, why: &str) -> Event {
    let subject = Subject::of(Kind::Pool, pool);
    let note = format!("{node}: {why}");
    Event::warning("MovePool", reason::POOL_NOT_MOVED, note, subject)
}

/// The Events for an agent's write of a Snapshot's status.
pub fn of_snapshot(before: &Snapshot, after: &Snapshot) -> Vec<Event> {
    let subject = Subject::of(Kind::Snapshot, after);
    ready_event(before.ready_condition(), after.ready_condition(), subject)
        .into_iter()
        .collect()
}

/// The Events for an agent's write of a VolumeImport's status.
pub fn of_import(before: &VolumeImport, after: &VolumeImport) -> Vec<Event> {
    let subject = Subject::of(Kind::VolumeImport, after);
    ready_event(before.ready_condition(), after.ready_condition(), subject)
        .into_iter()
        .collect()
}

/// The Events for changes in the pools of a storage host. `before` is `None` if the host had not reported its pools
/// before.
pub fn of_pools(before: Option<&[PoolStatus]>, after: &StorageNode) -> Vec<Event> {
    let node = &after.spec.node_name;
    let warning = |reason: &str, note: String| {
        let subject = Subject::of(Kind::StorageNode, after);
        Event::warning("ObservePool", reason, note, subject)
    };
    let pools = &after.status.pools;
    let old = |name: &str| before.unwrap_or_default().iter().find(|p| p.name == name);
    let mut events = Vec::new();
    for pool in before.unwrap_or_default() {
        let name = &pool.name;
        if pools.iter().any(|p| p.name == *name) {
            continue;
        }
        if pool.address.is_empty() {
            let note = format!(
                "pool {name} is not imported on {node} any more, and its volumes are unavailable: import it (zpool import {name})"
            );
            events.push(warning(reason::POOL_MISSING, note));
        } else {
            let note = format!(
                "pool {name} has left {node}: kubectl get pools.zfs.csi.randomvariable.co.uk says who has it"
            );
            events.push(Event {
                severity: Severity::Normal,
                ..warning(reason::POOL_MOVED, note)
            });
        }
    }
    for pool in pools {
        let (name, was) = (&pool.name, old(&pool.name));
        if was.is_some_and(|was| was.guid != pool.guid) {
            let note = format!(
                "another pool, with GUID {}, is imported as {name} on {node}: the volumes of the old pool are unavailable \
                 until it is imported under this name",
                pool.guid
            );
            events.push(warning(reason::POOL_REPLACED, note));
        }
        let is_online = pool.health == "ONLINE";
        let has_changed = was.map_or(before.is_some() || !is_online, |was| {
            was.health != pool.health
        });
        if has_changed && is_online {
            let note = format!("pool {name} on {node} is ONLINE");
            events.push(Event {
                severity: Severity::Normal,
                ..warning(&pool.health_reason(), note)
            });
        } else if has_changed && pool.health == super::storage_node::LOST {
            let note = format!(
                "pool {name} is still imported on {node}, though another host has taken it over: reset {node}, and do not export \
                 the pool there, which would write to it"
            );
            events.push(warning(&pool.health_reason(), note));
        } else if has_changed && pool.health == super::storage_node::FOREIGN {
            let note = format!(
                "pool {name} on {node} was forgotten, or has volumes of another cluster, and is left alone: if no other cluster needs \
                 it, run zvolt adopt --yes {name} on {node}, with this cluster's --namespace"
            );
            events.push(warning(&pool.health_reason(), note));
        } else if has_changed {
            let note = format!(
                "pool {name} on {node} is {}: repair its devices (zpool status {name})",
                pool.health
            );
            events.push(warning(&pool.health_reason(), note));
        }
        // The space of a pool that is not usable is unknown, and reported as 0.
        let is_full = |pool: &PoolStatus| pool.is_usable() && pool.available == 0;
        if is_full(pool) && was.is_some_and(|was| !is_full(was)) {
            let note = format!(
                "pool {name} on {node} is full: writes to its volumes fail until space is freed (see kubectl zvolt space)"
            );
            events.push(warning(reason::POOL_FULL, note));
        }
    }
    events
}

/// The Event for a node that is denied a volume because another node uses it.
pub fn access_denied(volume: &Volume, node: &str, why: &str) -> Event {
    let note = format!("node {node} is refused: {why}");
    let subject = Subject::of(Kind::Volume, volume);
    Event {
        node: Some(node.to_owned()),
        ..Event::warning("Publish", reason::HELD, note, subject)
    }
}

/// The Events for a node that cannot release a volume, on the Volume and on the pods that wait for it. `why` comes from the node.
pub fn still_held<'a>(
    volume: &Volume,
    node: &str,
    why: &str,
    waiting: impl Iterator<Item = &'a PodRef>,
) -> Vec<Event> {
    let why: String = why.chars().filter(|c| !c.is_control()).take(600).collect();
    let note = format!(
        "node {node} cannot let go of volume {}: {why}",
        volume.metadata.name
    );
    let subjects = waiting
        .map(Subject::of_pod)
        .chain([Subject::of(Kind::Volume, volume)]);
    subjects
        .map(|subject| Event::warning("Release", reason::STILL_HELD, note.clone(), subject))
        .collect()
}

/// The Event for a cordoned Node that has data of the driver in this namespace.
pub fn host_cordoned(node: &str, uid: &str, namespace: &str) -> Event {
    let note = format!(
        "its pools hold volumes, whose pods wait while it is down. Before you remove it, run zvolt host drain {node} --namespace {namespace}"
    );
    guard_warning(node, uid, reason::HOST_CORDONED, note)
}

/// The Event for a Node whose guard the API server has refused.
pub fn host_unguarded(node: &str, uid: &str, refusal: &str) -> Event {
    let note = format!(
        "its pools hold volumes, but the pod that keeps autoscalers and Cluster API from removing it was refused: {refusal}"
    );
    guard_warning(node, uid, reason::HOST_UNGUARDED, note)
}

fn guard_warning(node: &str, uid: &str, reason: &str, note: String) -> Event {
    let subject = Subject {
        kind: Kind::Node,
        name: node.to_owned(),
        uid: uid.to_owned(),
    };
    Event::warning("Guard", reason, note, subject)
}

/// The Event for a pod that waits for a volume, with direct attach.
pub fn pod_waits(pod: &PodRef, reason: &str, note: String) -> Event {
    Event::warning("Admit", reason, note, Subject::of_pod(pod))
}

/// The Events for a repaired filesystem. It is repaired when no node uses the volume any more.
pub fn filesystem_repaired(volume: &Volume) -> Vec<Event> {
    let note = format!(
        "the {} filesystem had errors and was repaired after its last use: check that its data is intact; the log of the \
         agent on {} lists the repairs",
        volume.spec.fs_type.as_str(),
        volume.spec.owner_node
    );
    let subject = Subject::of(Kind::Volume, volume);
    let event = Event::warning("Mend", reason::REPAIRED, note, subject);
    with_claim_event(volume, event)
}

/// The Event for a change of the `Ready` condition: it became false, is false for another reason, or is true again.
fn ready_event(
    before: Option<&Condition>,
    after: Option<&Condition>,
    subject: Subject,
) -> Option<Event> {
    const ACTION: &str = "Reconcile";
    let failed = before.filter(|c| c.status == "False");
    let after = after?;
    match (failed, after.status.as_str()) {
        (Some(failed), "False") if failed.reason == after.reason => None,
        (_, "False") => {
            let note = after.message.clone();
            Some(Event::warning(ACTION, &after.reason, note, subject))
        }
        (Some(failed), "True") => {
            let note = format!("recovered from {}", failed.reason);
            Some(Event::normal(ACTION, reason::RECOVERED, note, subject))
        }
        _ => None,
    }
}

/// The Event for a change of the spec that ZFS has rejected. There is one for each rejected change.
fn rejection_event(before: Option<&Condition>, volume: &Volume) -> Option<Event> {
    let rejected = volume
        .condition("Applied")
        .filter(|c| c.status == "False")?;
    let identity = |c: &Condition| (c.status.clone(), c.reason.clone(), c.observed_generation);
    if before.is_some_and(|before| identity(before) == identity(rejected)) {
        return None;
    }
    let actual = volume.status.actual_capacity;
    let reason = match actual.is_some_and(|actual| volume.spec.capacity > actual) {
        true => reason::EXPANSION_FAILED,
        false => reason::MODIFICATION_FAILED,
    };
    let note = format!("{}: {}", rejected.reason, rejected.message);
    let subject = Subject::of(Kind::Volume, volume);
    Some(Event::warning("Modify", reason, note, subject))
}

/// Returns the Event, preceded by a copy for the volume's PVC. There is a copy only if the PVC is known, and the volume has been Ready
/// and is not being deleted.
fn with_claim_event(volume: &Volume, event: Event) -> Vec<Event> {
    let is_in_use = (volume.status.was_ready || volume.is_restored()) && !volume.is_deleting();
    let Some(claim) = volume.spec.claim.as_ref().filter(|_| is_in_use) else {
        return vec![event];
    };
    // external-provisioner names a volume after the PVC's uid. Set that uid, so that the Event is not shown for a later PVC with the
    // same name.
    let uid = volume.spec.vol_name.strip_prefix("pvc-");
    let uid = uid.filter(|uid| Uuid::try_parse(uid).is_ok());
    let copy = Event {
        subject: Subject {
            kind: Kind::Claim {
                namespace: claim.namespace.clone(),
            },
            name: claim.name.clone(),
            uid: uid.unwrap_or_default().to_owned(),
        },
        ..event.clone()
    };
    vec![copy, event]
}

#[cfg(test)]
mod tests;
