//! Finds what is wrong in a cluster, as far as its objects show it. This module does no I/O.

use std::collections::BTreeMap;
use std::fmt::Display;

use serde::Serialize;

use super::cluster::Cluster;
use super::objects::{Claim, DriverPod, Id, Pod, Role, seconds};
use super::views::{format_age, round_size};
use super::{lists, mounts};
use crate::cli::output::{escape_control, wrap};
use crate::model::object::{Condition, Object};
use crate::model::snapshot::SnapshotState;
use crate::model::storage_node::{NEARLY_FULL, PoolStatus};
use crate::model::volume::copies::CopyState;
use crate::model::volume::{State, Volume, reason};
use crate::model::volume_import::ImportState;
use crate::model::{DRIVER_NAME, truncate, write_cache};

/// For how many seconds something may be pending before that alone is a problem.
const PATIENCE: u64 = 120;
/// The most bytes of a message that are shown as text.
const MESSAGE_MAX: usize = 1000;

/// How bad a problem is. Faults sort first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Severity {
    Fault,
    Warning,
}

/// Something that is wrong.
#[derive(Debug, Serialize)]
pub(super) struct Problem {
    pub(super) severity: Severity,
    /// What has the problem: `driver`, `host`, `node`, `pool`, `volume`, `snapshot`, `import`, `class`, `claim`, `pod` or `list`.
    pub(super) kind: &'static str,
    /// Its name. That of a pool is `HOST/POOL`.
    pub(super) name: String,
    /// One word in CamelCase.
    pub(super) reason: String,
    pub(super) message: String,
    /// The command to run next.
    pub(super) next: Option<String>,
}

pub(super) fn fault(
    kind: &'static str,
    name: impl Display,
    reason: &str,
    message: impl Display,
) -> Problem {
    Problem {
        severity: Severity::Fault,
        kind,
        name: name.to_string(),
        reason: reason.to_owned(),
        message: message.to_string(),
        next: None,
    }
}

impl Problem {
    pub(super) fn warning(mut self) -> Self {
        self.severity = Severity::Warning;
        self
    }

    pub(super) fn next(mut self, command: String) -> Self {
        self.next = Some(command);
        self
    }

    /// Formats the problem in the manner of `zvolt doctor`.
    pub(super) fn render(&self) -> String {
        let severity = match self.severity {
            Severity::Fault => "FAULT    ",
            Severity::Warning => "WARNING  ",
        };
        let head = format!("{} {}: {}", self.kind, self.name, self.reason);
        let message = truncate(&self.message, MESSAGE_MAX);
        let mut text = wrap(severity, &head) + &wrap("         ", &message);
        if let Some(next) = &self.next {
            text.push_str(&format!("   next  {}\n", escape_control(next)));
        }
        text + "\n"
    }
}

/// All problems. Faults come first, and causes before their effects: a dead storage host before the pods that wait for it.
pub(super) fn find(cluster: &Cluster) -> Vec<Problem> {
    let parts = [driver, hosts, nodes, volumes, requests, workloads, gaps];
    let mut problems: Vec<Problem> = parts.iter().flat_map(|part| part(cluster)).collect();
    problems.sort_by_key(|problem| problem.severity);
    problems
}

/// The conditions of a volume that report a problem.
pub(super) fn failed_conditions(volume: &Volume) -> Vec<&Condition> {
    let cache = volume.condition(write_cache::CONDITION);
    let conditions = [
        volume.condition("Ready").filter(|c| c.status != "True"),
        volume.condition(write_cache::LOST_CONDITION),
        cache.filter(|c| c.reason == reason::FLUSH_IGNORED),
        volume.refusal(),
    ];
    conditions.into_iter().flatten().collect()
}

fn describe(cluster: &Cluster, plural: &str, name: &str) -> String {
    let namespace = &cluster.namespace;
    format!("kubectl describe -n {namespace} {plural}.{DRIVER_NAME} {name}")
}

fn doctor(node: &str) -> String {
    format!("kubectl zvolt doctor {node}")
}

/// For how long something has gone on, if that is too long.
fn overdue(cluster: &Cluster, since: Option<i64>) -> Option<String> {
    let age = cluster.since(since);
    (age > PATIENCE).then(|| format_age(age))
}

fn driver(cluster: &Cluster) -> Vec<Problem> {
    let (namespace, pods) = (&cluster.namespace, &cluster.driver_pods);
    let mut problems = Vec::new();
    let has_controller = pods.iter().any(|pod| pod.role == Role::Controller);
    if cluster.knows_all(lists::DRIVER_PODS) && !has_controller {
        let message = format!(
            "namespace {namespace} has no pod of zvolt's controller, so no volume can be created or given to a node"
        );
        let next = format!("kubectl get -n {namespace} deployments,daemonsets,events");
        problems.push(fault("driver", "controller", "NoController", message).next(next));
    }
    let not_ready = pods.iter().filter(|pod| !pod.is_ready);
    problems.extend(not_ready.map(|pod| driver_pod(cluster, pod)));
    problems
}

fn driver_pod(cluster: &Cluster, pod: &DriverPod) -> Problem {
    let DriverPod { name, node, .. } = pod;
    let namespace = &cluster.namespace;
    let mut next = format!("kubectl describe -n {namespace} pod {name}");
    let message = match pod.containers.iter().find(|container| !container.is_ready) {
        _ if node.is_empty() => "the pod is not scheduled to a node".to_owned(),
        _ if cluster.is_silent(node) => {
            next = format!("kubectl describe node {node}");
            format!("its node {node} has stopped reporting")
        }
        Some(container) => {
            let logs = format!("kubectl logs -n {namespace} {name} -c {}", container.name);
            if container.is_running {
                next = logs;
            } else if container.has_restarted {
                next = logs + " --previous";
            }
            let message = format!("container {} on {node} is not ready", container.name);
            match container.reason.as_str() {
                "" => message,
                reason => format!("{message}: {reason}"),
            }
        }
        None => format!("the pod on {node} is not ready"),
    };
    let problem = fault("driver", name, "NotReady", message).next(next);
    let mut replicas = cluster.driver_pods.iter();
    let is_replaced = pod.role == Role::Controller
        && replicas.any(|other| other.role == Role::Controller && other.is_ready);
    if is_replaced {
        problem.warning()
    } else {
        problem
    }
}

fn hosts(cluster: &Cluster) -> Vec<Problem> {
    let mut problems = Vec::new();
    if cluster.knows_all(lists::HOSTS) && cluster.hosts.is_empty() {
        let message = "no agent has reported a storage host. Give the nodes that have pools the labels of a set in the chart's value \
                       agent.sets, or start zvolt-agent on a host beside the cluster";
        let next = format!("kubectl get -n {} daemonsets", cluster.namespace);
        problems.push(fault("driver", "agent", "NoStorageHost", message).next(next));
    }
    for host in &cluster.hosts {
        let name = &host.spec.node_name;
        if cluster.is_agent_down(name) {
            let message = format!(
                "its agent has not renewed its Lease for {}: the agent or the host is down, cannot reach the API server, or has \
                 another time than this machine",
                format_age(cluster.lease_age(name).unwrap_or_default())
            );
            problems.push(fault("host", name, "AgentDown", message).next(doctor(name)));
            // What it has last reported of its pools is out of date.
            continue;
        }
        if host.has_reported() && host.status.pools.is_empty() && host.status.standby.is_empty() {
            let problem = fault("host", name, "NoPool", "no pool is imported there");
            problems.push(problem.warning().next(doctor(name)));
        }
        for gap in host.status.access.iter().flat_map(|access| &access.gaps) {
            let problem = fault("host", name, &gap.reason, &gap.message);
            problems.push(problem.warning().next(doctor(name)));
        }
        let pools = host.status.pools.iter();
        problems.extend(pools.filter_map(|status| pool(name, status)));
    }
    for pool in cluster.pools.iter().filter(|p| p.status.node.is_empty()) {
        let name = format!("{}/{}", pool.spec.owner_node, pool.status.name);
        let message = "no storage host has imported the pool";
        let next = describe(cluster, "pools", &pool.metadata.name);
        problems.push(fault("pool", name, reason::POOL_NOT_FOUND, message).next(next));
    }
    problems
}

fn pool(host: &str, pool: &PoolStatus) -> Option<Problem> {
    let name = format!("{host}/{}", pool.name);
    let unhealthy = || {
        let message = format!("the pool is {}", pool.health);
        fault("pool", &name, &pool.health_reason(), message).next(doctor(host))
    };
    let next = format!("kubectl zvolt space {host}");
    Some(if !pool.is_usable() {
        unhealthy()
    } else if pool.available == 0 {
        let message = "the pool is full: writes to its volumes fail until some space is freed";
        fault("pool", &name, "PoolFull", message).next(next)
    } else if pool.health != "ONLINE" {
        unhealthy().warning()
    } else if pool.available <= pool.total().saturating_mul(100 - NEARLY_FULL) / 100 {
        let (free, total) = (round_size(pool.available), round_size(pool.total()));
        let message = format!("only {free} of {total} are free");
        fault("pool", &name, "PoolNearlyFull", message)
            .warning()
            .next(next)
    } else {
        return None;
    })
}

/// Nodes that are down while they have volumes, which other nodes may be waiting for.
fn nodes(cluster: &Cluster) -> Vec<Problem> {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    let volumes = cluster.volumes.values();
    for mapped in volumes.flat_map(|volume| &volume.status.mapped_initiators) {
        *counts.entry(&mapped.node_name).or_default() += 1;
    }
    counts.retain(|name, _| cluster.nodes.get(*name).is_some_and(|node| !node.is_ready));
    let problem = |(name, count): (&str, usize)| {
        let message = format!(
            "the node is not ready, and has access to {count} of zvolt's volumes. If it is shut down, docs/healing.md says how \
             to give them to other nodes"
        );
        fault("node", name, "NodeNotReady", message).next(format!("kubectl describe node {name}"))
    };
    counts.into_iter().map(problem).collect()
}

fn volumes(cluster: &Cluster) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (handle, volume) in &cluster.volumes {
        let mut own = Vec::new();
        for condition in failed_conditions(volume) {
            let problem = fault("volume", handle, &condition.reason, &condition.message);
            let is_usable = ["Applied", write_cache::CONDITION].contains(&&*condition.kind);
            own.push(if is_usable {
                problem.warning()
            } else {
                problem
            });
        }
        if own.is_empty() {
            own.extend(stalled(cluster, volume));
        }
        own.extend(mounts::failed(volume));
        own.extend(copies(volume));
        for mut problem in own {
            if let Some(claim) = cluster.claim_of(handle) {
                problem.message.push_str(&format!(" (claim {claim})"));
            }
            problems.push(problem.next(format!("kubectl zvolt explain volume/{handle}")));
        }
    }
    for volume in cluster.persistent_volumes.values() {
        // The Volume of a released PersistentVolume is deleted just before it.
        let is_missing = !cluster.volumes.contains_key(&volume.handle) && !volume.is_released;
        if is_missing && cluster.knows_all(lists::VOLUMES) {
            let message = format!(
                "PersistentVolume {} has no Volume in namespace {}. If its data is in a pool, run zvolt adopt on that storage \
                 host, as docs/recovery.md describes",
                volume.name, cluster.namespace
            );
            let next = format!("kubectl describe pv {}", volume.name);
            problems.push(fault("volume", &volume.handle, "VolumeMissing", message).next(next));
        }
    }
    problems
}

/// What keeps the replica of a volume from following it, or its move from finishing.
fn copies(volume: &Volume) -> Vec<Problem> {
    let (handle, mut problems) = (&volume.metadata.name, Vec::new());
    for copy in &volume.status.copies {
        let moving = volume
            .relocation()
            .move_status()
            .filter(|m| m.to == copy.place && !m.message.is_empty());
        let (reason, message) = match (copy.state, moving) {
            (CopyState::FailedOver | CopyState::Diverged, _) => (
                "CopyDiverged",
                "it receives nothing until its host has put it into the trash, or until zvolt volume resync",
            ),
            (_, Some(m)) if volume.awaits_detach() => ("MoveAwaitsDetach", m.message.as_str()),
            (_, Some(m)) => ("MoveDelayed", m.message.as_str()),
            _ if copy.message.is_empty() && !copy.obstacle.is_empty() => {
                ("ReplicaUnusable", copy.obstacle.as_str())
            }
            _ if copy.message.is_empty() => continue,
            _ => ("CopyFailed", copy.message.as_str()),
        };
        problems.push(
            fault(
                "volume",
                handle,
                reason,
                format!("its copy in {}: {message}", copy.place),
            )
            .warning(),
        );
    }
    problems
}

/// The problem of a volume whose conditions show none.
fn stalled(cluster: &Cluster, volume: &Volume) -> Option<Problem> {
    let (metadata, host) = (&volume.metadata, &volume.spec.owner_node);
    let (reason, message) = match (&metadata.deletion_timestamp, volume.status.state) {
        (Some(since), _) => {
            let age = overdue(cluster, seconds(since))?;
            ("NotDeleted", format!("{host} has not deleted it for {age}"))
        }
        (None, State::Pending) => {
            let age = overdue(cluster, seconds(&metadata.creation_timestamp))?;
            ("NotCreated", format!("{host} has not created it for {age}"))
        }
        (None, State::Error) => ("Error", "its agent does not say why".to_owned()),
        (None, _) => return None,
    };
    Some(fault("volume", &metadata.name, reason, message))
}

/// Snapshots and imports that have failed, or that no agent works on.
fn requests(cluster: &Cluster) -> Vec<Problem> {
    fn check<T: Object>(
        cluster: &Cluster,
        (kind, object): (&'static str, &T),
        ready: Option<&Condition>,
        is_done: bool,
    ) -> Option<Problem> {
        let metadata = object.metadata();
        let name = &metadata.name;
        let problem = match (
            ready.filter(|c| c.status != "True"),
            &metadata.deletion_timestamp,
        ) {
            (Some(failed), _) => fault(kind, name, &failed.reason, &failed.message),
            (None, Some(since)) => {
                let age = overdue(cluster, seconds(since))?;
                fault(
                    kind,
                    name,
                    "NotDeleted",
                    format!("no agent has deleted it for {age}"),
                )
            }
            (None, None) if is_done => return None,
            (None, None) => {
                let age = overdue(cluster, seconds(&metadata.creation_timestamp))?;
                fault(
                    kind,
                    name,
                    "Pending",
                    format!("no agent has worked on it for {age}"),
                )
            }
        };
        Some(problem.next(describe(cluster, T::PLURAL, name)))
    }
    let snapshots = cluster.snapshots.iter().filter_map(|snapshot| {
        let is_done = snapshot.status.state == SnapshotState::Ready;
        check(
            cluster,
            ("snapshot", snapshot),
            snapshot.ready_condition(),
            is_done,
        )
    });
    let imports = cluster.imports.iter().filter_map(|import| {
        let is_done = import.status.state == ImportState::Ready;
        check(
            cluster,
            ("import", import),
            import.ready_condition(),
            is_done,
        )
    });
    snapshots.chain(imports).collect()
}

fn workloads(cluster: &Cluster) -> Vec<Problem> {
    let claims = cluster.claims.iter();
    let claims = claims.filter(|(id, _)| cluster.is_own_claim(id));
    let pods = cluster.pods.iter().filter(|pod| pod.is_active());
    let pods = pods.filter(|pod| pod.claims.iter().any(|id| cluster.is_own_claim(id)));
    let claims = claims.filter_map(|(id, found)| claim(cluster, id, found));
    let pods = pods.filter_map(|found| pod(cluster, found));
    claims.chain(pods).collect()
}

fn claim(cluster: &Cluster, id: &Id, claim: &Claim) -> Option<Problem> {
    let warning = cluster.last_warning("PersistentVolumeClaim", id, &claim.uid);
    let problem = match (claim.phase.as_str(), warning) {
        ("Bound", _) => return None,
        ("Lost", _) => fault("claim", id, "Lost", "its PersistentVolume no longer exists"),
        (_, Some(warning)) => fault("claim", id, &warning.reason, &warning.message),
        (_, None) if claim.is_requested => {
            let age = overdue(cluster, claim.created)?;
            fault(
                "claim",
                id,
                "Pending",
                format!("it has had no volume for {age}"),
            )
        }
        // The claim waits for its first pod.
        (_, None) => return None,
    };
    Some(problem.next(format!(
        "kubectl describe -n {} pvc {}",
        id.namespace, id.name
    )))
}

fn pod(cluster: &Cluster, pod: &Pod) -> Option<Problem> {
    let Pod { id, node, .. } = pod;
    let lacks_driver = !node.is_empty()
        && cluster.knows_all(lists::DRIVER_PODS)
        && cluster.driver_pod(Role::Node, node).is_none();
    let problem = if pod.deleted.is_some() {
        let age = overdue(cluster, pod.deleted)?;
        let message =
            format!("it should have ended {age} ago, and may still have its volumes on {node}");
        fault("pod", id, "Terminating", message)
    } else if pod.has_volumes {
        return None;
    } else if lacks_driver {
        let message = format!(
            "its node {node} has no pod of zvolt's node driver: check the chart's values node.nodeSelector and node.tolerations"
        );
        let next = format!("kubectl get -n {} daemonsets -o wide", cluster.namespace);
        return Some(fault("pod", id, "NoDriverOnNode", message).next(next));
    } else {
        // The scheduler complains about most pods while their claims are being bound.
        let warning = cluster.last_warning("Pod", id, &pod.uid);
        match warning.filter(|warning| node.is_empty() || warning.reason != "FailedScheduling") {
            Some(warning) => fault("pod", id, &warning.reason, &warning.message),
            None => {
                let age = overdue(cluster, pod.created)?;
                fault(
                    "pod",
                    id,
                    "Pending",
                    format!("it has not started for {age}"),
                )
            }
        }
    };
    Some(problem.next(format!(
        "kubectl zvolt explain -n {} pod/{}",
        id.namespace, id.name
    )))
}

/// What could not be read, so that nobody takes an incomplete answer for a good one.
pub(super) fn gaps(cluster: &Cluster) -> Vec<Problem> {
    let lists = cluster.gaps.iter();
    let lists = lists.map(|(kind, why)| fault("list", kind.name, "NotRead", why));
    let objects = cluster.unreadable.iter().map(|object| {
        let message = format!(
            "{} cannot be read, perhaps because the driver is newer than this plugin: {}",
            object.name, object.problem
        );
        let next = describe(cluster, object.plural, &object.name);
        fault("list", object.plural, "Unreadable", message).next(next)
    });
    lists.chain(objects).map(Problem::warning).collect()
}
