//! The tables of hosts, pools, volumes, attachments and snapshots. Their rows are also the output in JSON. This module does no I/O.

use std::collections::BTreeSet;

use serde::Serialize;

use super::cluster::Cluster;
use super::mounts;
use super::objects::{Id, Role, seconds};
use super::problems::failed_conditions;
use crate::cli::output::{format_size, table};
use crate::model::host_access::{AccessLevel, Gap};
use crate::model::names;
use crate::model::object::Object;
use crate::model::storage_node::{PoolStatus, StorageNode};
use crate::model::volume::copies::{Place, parse_moment};
use crate::model::volume::{MappedInitiator, State, Volume};

/// A row of a view.
pub(super) trait Row: Serialize + Sized {
    /// What the rows are, for messages.
    const PLURAL: &'static str;

    /// The rows of all namespaces.
    fn all(cluster: &Cluster) -> Vec<Self>;
    fn table(rows: &[Self]) -> String;
    /// The namespace by which `--namespace` selects the row.
    fn namespace(&self) -> Option<&str> {
        None
    }
}

/// A time in its largest unit of which it has at least two, as `kubectl get` shows ages.
pub(in crate::cli) fn format_age(seconds: u64) -> String {
    let mut units = [("d", 24 * 60 * 60), ("h", 60 * 60), ("m", 60)].into_iter();
    let (unit, length) = units.find(|(_, n)| seconds >= 2 * n).unwrap_or(("s", 1));
    format!("{}{unit}", seconds / length)
}

/// A size with one decimal, unless it is a round one. The space in a pool hardly ever is.
pub(in crate::cli) fn round_size(bytes: u64) -> String {
    let mut units = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)].into_iter();
    match units.find(|(_, shift)| bytes >= 1 << shift) {
        Some((unit, shift)) if !bytes.is_multiple_of(1 << shift) => {
            format!("{:.1} {unit}", bytes as f64 / (1_u64 << shift) as f64)
        }
        _ => format_size(bytes),
    }
}

/// The cell for any number of values.
fn cell(values: impl IntoIterator<Item = impl ToString>) -> String {
    let values: Vec<_> = values.into_iter().map(|value| value.to_string()).collect();
    match values.is_empty() {
        true => "-".to_owned(),
        false => values.join(","),
    }
}

fn namespace_of(id: &Option<Id>) -> Option<&str> {
    id.as_ref().map(|id| id.namespace.as_str())
}

fn name_cell(id: &Option<Id>) -> String {
    cell(id.as_ref().map(|id| &id.name))
}

/// A storage host.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct HostRow {
    host: String,
    /// `Running`, `Down`, or `Unknown` if it has no Lease.
    agent: &'static str,
    /// The agent's pod. An agent that systemd runs has none.
    pod: Option<String>,
    pools: Vec<String>,
    volumes: usize,
    portals: Vec<String>,
    network_domain: Option<String>,
    access: AccessLevel,
    access_gaps: Vec<Gap>,
}

impl Row for HostRow {
    const PLURAL: &'static str = "storage hosts";

    fn all(cluster: &Cluster) -> Vec<Self> {
        let row = |host: &StorageNode| {
            let (name, status) = (&host.spec.node_name, &host.status);
            let volumes = cluster.volumes.values();
            let pod = cluster.driver_pod(Role::Agent, name);
            let access = status.access.clone().unwrap_or_default();
            Self {
                host: name.clone(),
                agent: match cluster.lease_age(name) {
                    None => "Unknown",
                    Some(_) if cluster.is_agent_down(name) => "Down",
                    Some(_) => "Running",
                },
                pod: pod.map(|pod| pod.name.clone()),
                pools: status.pools.iter().map(|pool| pool.name.clone()).collect(),
                volumes: volumes.filter(|v| v.spec.owner_node == *name).count(),
                portals: status.portals.clone(),
                network_domain: status.network_domain.clone(),
                access: access.mode,
                access_gaps: access.gaps,
            }
        };
        cluster.hosts.iter().map(row).collect()
    }

    fn table(rows: &[Self]) -> String {
        let header = [
            "HOST", "AGENT", "POOLS", "VOLUMES", "PORTALS", "DOMAIN", "POD", "ACCESS", "GAPS",
        ];
        let cells = |row: &Self| {
            [
                row.host.clone(),
                row.agent.to_owned(),
                cell(&row.pools),
                row.volumes.to_string(),
                cell(&row.portals),
                cell(&row.network_domain),
                cell(&row.pod),
                row.access.as_str().to_owned(),
                cell(row.access_gaps.iter().map(|gap| &gap.reason)),
            ]
        };
        table(header, rows.iter().map(cells))
    }
}

/// A pool on a storage host.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PoolRow {
    pool: String,
    guid: String,
    host: String,
    /// As ZFS reports it, or `UNKNOWN` while the agent is down.
    health: String,
    used: u64,
    available: u64,
    volumes: usize,
    /// The sum of the sizes of its volumes. With thin volumes it can exceed the size of the pool.
    provisioned: u64,
    moves_to: Option<String>,
}

impl PoolRow {
    fn new(cluster: &Cluster, host: &str, pool: &PoolStatus) -> Self {
        let is_in_pool =
            |volume: &&Volume| volume.spec.owner_node == host && volume.spec.pool == pool.name;
        let volumes = cluster.volumes.values().filter(is_in_pool);
        let sizes: Vec<u64> = volumes.map(size_of).collect();
        let mut objects = cluster.pools.iter();
        let object = objects.find(|object| object.spec.pool_guid == pool.guid);
        let wanted = object.map(|object| object.spec.owner_node.clone());
        Self {
            pool: pool.name.clone(),
            guid: pool.guid.clone(),
            host: host.to_owned(),
            health: match cluster.is_agent_down(host) {
                true => "UNKNOWN".to_owned(),
                false => pool.health.clone(),
            },
            used: pool.used,
            available: pool.available,
            volumes: sizes.len(),
            provisioned: sizes.into_iter().fold(0, u64::saturating_add),
            moves_to: wanted.filter(|wanted| wanted != host),
        }
    }
}

impl Row for PoolRow {
    const PLURAL: &'static str = "pools";

    fn all(cluster: &Cluster) -> Vec<Self> {
        let mut rows = Vec::new();
        for host in &cluster.hosts {
            let row = |pool| Self::new(cluster, &host.spec.node_name, pool);
            rows.extend(host.status.pools.iter().map(row));
        }
        rows
    }

    fn table(rows: &[Self]) -> String {
        let header = [
            "POOL",
            "HOST",
            "HEALTH",
            "USED",
            "FREE",
            "VOLUMES",
            "PROVISIONED",
        ];
        let cells = |row: &Self| {
            [
                row.pool.clone(),
                match &row.moves_to {
                    Some(next) => format!("{} (moves to {next})", row.host),
                    None => row.host.clone(),
                },
                row.health.clone(),
                round_size(row.used),
                round_size(row.available),
                row.volumes.to_string(),
                round_size(row.provisioned),
            ]
        };
        table(header, rows.iter().map(cells))
    }
}

fn size_of(volume: &Volume) -> u64 {
    volume
        .status
        .actual_capacity
        .unwrap_or(volume.spec.capacity)
}

/// A volume.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct VolumeRow {
    claim: Option<Id>,
    volume: String,
    persistent_volume: Option<String>,
    /// `ext4`, `xfs`, `raw` or `nfs`.
    #[serde(rename = "type")]
    kind: &'static str,
    size: u64,
    host: String,
    pool: String,
    dataset: String,
    /// `Ready`, `Pending`, `Released`, `Deleting`, or the reason of its first problem.
    state: String,
    nodes: Vec<String>,
    /// The age of its replica, in seconds.
    replica_age: Option<u64>,
    moves_to: Option<Place>,
}

impl VolumeRow {
    pub(super) fn new(cluster: &Cluster, volume: &Volume) -> Self {
        let handle = &volume.metadata.name;
        let persistent = cluster.persistent_volume_of(handle);
        let state = match (failed_conditions(volume).first(), volume.status.state) {
            _ if volume.is_deleting() => "Deleting".to_owned(),
            (Some(condition), _) => condition.reason.clone(),
            (None, State::Ready | State::ReadyToPublish) => {
                let is_released = persistent.is_some_and(|volume| volume.is_released);
                let state = if is_released { "Released" } else { "Ready" };
                let failed = mounts::failed(volume).min_by_key(|problem| problem.severity);
                failed.map_or_else(|| state.to_owned(), |problem| problem.reason)
            }
            (None, other) => format!("{other:?}"),
        };
        let nodes = volume.status.mapped_initiators.iter();
        Self {
            claim: cluster.claim_of(handle),
            volume: handle.clone(),
            persistent_volume: persistent.map(|volume| volume.name.clone()),
            kind: match volume.filesystem_on_zvol() {
                Some(filesystem) => filesystem.as_str(),
                None if volume.is_zvol() => "raw",
                None => "nfs",
            },
            size: size_of(volume),
            host: volume.spec.owner_node.clone(),
            pool: volume.spec.pool.clone(),
            dataset: volume.dataset(),
            state,
            nodes: nodes.map(|node| node.node_name.clone()).collect(),
            replica_age: volume
                .status
                .replicated_at
                .as_deref()
                .and_then(parse_moment)
                .map(|millis| cluster.since(Some(millis / 1000))),
            moves_to: volume.relocation().moves_to().cloned(),
        }
    }
}

impl Row for VolumeRow {
    const PLURAL: &'static str = "volumes";

    fn all(cluster: &Cluster) -> Vec<Self> {
        let volumes = cluster.volumes.values();
        let mut rows: Vec<_> = volumes.map(|volume| Self::new(cluster, volume)).collect();
        rows.sort_by(|a, b| a.claim.cmp(&b.claim));
        rows
    }

    fn table(rows: &[Self]) -> String {
        let header = [
            "NAMESPACE",
            "CLAIM",
            "STATE",
            "SIZE",
            "TYPE",
            "HOST",
            "POOL",
            "VOLUME",
        ];
        let cells = |row: &Self| {
            [
                cell(row.namespace()),
                name_cell(&row.claim),
                row.state.clone(),
                round_size(row.size),
                row.kind.to_owned(),
                row.host.clone(),
                match (&row.moves_to, row.replica_age) {
                    (Some(to), _) => format!("{} (moves to {to})", row.pool),
                    (None, Some(age)) => format!("{} (replica {} old)", row.pool, format_age(age)),
                    (None, None) => row.pool.clone(),
                },
                row.volume.clone(),
            ]
        };
        table(header, rows.iter().map(cells))
    }

    fn namespace(&self) -> Option<&str> {
        namespace_of(&self.claim)
    }
}

/// A node that has access to a volume, or has a pod that waits for it.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct AttachmentRow {
    claim: Option<Id>,
    volume: String,
    pub(super) node: String,
    /// `Waiting`, `Admitting`, `Admitted`, `Ending` or `Fencing`.
    admission: &'static str,
    /// `rw` or `ro`; `None` unless the node is meant to have access.
    access: Option<&'static str>,
    /// When the node was admitted.
    since: Option<String>,
    pods: Vec<String>,
}

impl AttachmentRow {
    pub(super) fn of(cluster: &Cluster, volume: &Volume) -> Vec<Self> {
        let (handle, status) = (&volume.metadata.name, &volume.status);
        let pods = cluster.pods_with_volume(handle);
        let unfenced = status.published_initiators.iter();
        let unfenced = unfenced.filter(|host| !volume.is_mapped(host));
        let mut nodes: BTreeSet<&str> = unfenced.map(|host| names::node_of(host)).collect();
        nodes.extend(
            status
                .mapped_initiators
                .iter()
                .map(|m| m.node_name.as_str()),
        );
        nodes.extend(pods.iter().map(|pod| pod.node.as_str()));
        nodes.remove("");
        let row = |node: &str| {
            let mut mapped = status.mapped_initiators.iter();
            let mapped = mapped.find(|mapped| mapped.node_name == node);
            let here = pods.iter().filter(|pod| pod.node == node);
            let pods: Vec<_> = here.map(|pod| pod.id.name.clone()).collect();
            let is_unfenced = volume.is_published(&names::host_nqn(node));
            Self {
                claim: cluster.claim_of(handle),
                volume: handle.clone(),
                node: node.to_owned(),
                admission: match mapped {
                    Some(mapped) => admission_state(volume, mapped),
                    None if is_unfenced || pods.is_empty() => "Fencing",
                    None => "Waiting",
                },
                access: mapped.map(|mapped| if mapped.read_only { "ro" } else { "rw" }),
                since: mapped.map(|mapped| mapped.attached_at.clone()),
                pods,
            }
        };
        nodes.into_iter().map(row).collect()
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.admission == "Waiting"
    }
}

fn admission_state(volume: &Volume, mapped: &MappedInitiator) -> &'static str {
    match &mapped.direct {
        Some(direct) if direct.ending => "Ending",
        _ if volume.is_published(&mapped.initiator_id) => "Admitted",
        _ => "Admitting",
    }
}

impl Row for AttachmentRow {
    const PLURAL: &'static str = "attachments";

    fn all(cluster: &Cluster) -> Vec<Self> {
        let volumes = cluster.volumes.values();
        let mut rows: Vec<_> = volumes
            .flat_map(|volume| Self::of(cluster, volume))
            .collect();
        rows.sort_by(|a, b| a.claim.cmp(&b.claim));
        rows
    }

    fn table(rows: &[Self]) -> String {
        let header = [
            "NAMESPACE",
            "CLAIM",
            "NODE",
            "ADMISSION",
            "ACCESS",
            "PODS",
            "VOLUME",
        ];
        let cells = |row: &Self| {
            [
                cell(row.namespace()),
                name_cell(&row.claim),
                row.node.clone(),
                row.admission.to_owned(),
                cell(row.access),
                cell(&row.pods),
                row.volume.clone(),
            ]
        };
        table(header, rows.iter().map(cells))
    }

    fn namespace(&self) -> Option<&str> {
        namespace_of(&self.claim)
    }
}

/// The snapshot of one volume. A group has a row for each member.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct SnapshotRow {
    volume_snapshot: Option<Id>,
    /// The name of zvolt's Snapshot object.
    snapshot: String,
    claim: Option<Id>,
    volume: String,
    /// The size of the volume when the snapshot was taken.
    size: Option<u64>,
    host: String,
    pool: String,
    state: String,
    created: String,
    #[serde(skip)]
    age: u64,
}

impl Row for SnapshotRow {
    const PLURAL: &'static str = "snapshots";

    fn all(cluster: &Cluster) -> Vec<Self> {
        let mut rows = Vec::new();
        for snapshot in &cluster.snapshots {
            let (metadata, spec) = (&snapshot.metadata, &snapshot.spec);
            for volume in spec.members.iter().map(|member| &member.volume_id) {
                let taken = snapshot.member(volume).and_then(|(_, taken)| taken);
                let known_as = cluster.volume_snapshots.get(&snapshot.member_id(volume));
                rows.push(Self {
                    volume_snapshot: known_as.cloned(),
                    snapshot: metadata.name.clone(),
                    claim: cluster.claim_of(volume),
                    volume: volume.clone(),
                    size: taken.map(|taken| taken.size),
                    host: spec.owner_node.clone(),
                    pool: spec.pool.clone(),
                    state: match snapshot.why_not_ready() {
                        _ if snapshot.is_deleting() => "Deleting".to_owned(),
                        Some((reason, _)) => reason.to_owned(),
                        None => format!("{:?}", snapshot.status.state),
                    },
                    created: metadata.creation_timestamp.clone(),
                    age: cluster.since(seconds(&metadata.creation_timestamp)),
                });
            }
        }
        rows.sort_by(|a, b| (a.namespace(), &a.created).cmp(&(b.namespace(), &b.created)));
        rows
    }

    fn table(rows: &[Self]) -> String {
        let header = [
            "NAMESPACE",
            "NAME",
            "CLAIM",
            "STATE",
            "SIZE",
            "HOST",
            "POOL",
            "AGE",
            "SNAPSHOT",
        ];
        let cells = |row: &Self| {
            [
                cell(row.namespace()),
                name_cell(&row.volume_snapshot),
                name_cell(&row.claim),
                row.state.clone(),
                cell(row.size.map(round_size)),
                row.host.clone(),
                row.pool.clone(),
                format_age(row.age),
                row.snapshot.clone(),
            ]
        };
        table(header, rows.iter().map(cells))
    }

    fn namespace(&self) -> Option<&str> {
        namespace_of(&self.volume_snapshot).or(namespace_of(&self.claim))
    }
}
