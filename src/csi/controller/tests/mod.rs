//! Tests of the controller with a real store and a simulated agent.

mod bases;
mod capabilities;
mod change;
mod copies;
mod create;
mod health;
mod hosts_down;
mod lists;
mod parameters;
mod placement;
mod publish;
mod replicas;
mod snapshots;
mod sources;
mod topology;

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tempfile::TempDir;
use zvolt_proto::csi;
use zvolt_proto::csi::volume_capability::access_mode::Mode;
use zvolt_proto::csi::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume};

use super::answers;
use crate::controller::context::{Controller, ControllerConfig, Topology};
use crate::controller::holders::Consumer;
use crate::controller::volumes::plan::wanted::WantedVolume;
use crate::csi::check;
use crate::model::capacity::Range;
use crate::model::error::{Error, ErrorKind};
use crate::model::names;
use crate::model::object::{Metadata, Verdict, set_condition};
use crate::model::publish::Target;
use crate::model::snapshot::{MemberStatus, Snapshot, SnapshotState};
use crate::model::storage_node::{PoolStatus, StorageNode, StorageNodeSpec, StorageNodeStatus};
use crate::model::volume::{Condition, State, Volume, VolumeMode};
use crate::ops::Journal;
use crate::store::dir::DirStore;
use crate::store::{Change, Objects, Store, Watch, time};

pub const GIB: u64 = 1 << 30;
pub const BLOCK: u64 = 16 << 10;

/// What the simulated agent does with new objects and with changed specs.
#[derive(Debug, Clone, Copy)]
pub enum Agent {
    Succeeds,
    /// Fails with this reason in the condition.
    Fails(&'static str),
    /// Does not answer: it is slow or not running.
    Silent,
}

pub struct Cluster {
    pub controller: Arc<Controller<DirStore>>,
    /// What the simulated agent does from now on.
    agent: Arc<Mutex<Agent>>,
    /// The store's directory, removed when the last controller is dropped.
    dir: Arc<TempDir>,
}

impl Cluster {
    pub fn new(agent: Agent) -> Self {
        Self::with_consumers(agent, &[])
    }

    pub fn with_consumers(agent: Agent, consumers: &[&str]) -> Self {
        Self::with_config(
            agent,
            ControllerConfig {
                owner: Some("storage0".into()),
                consumers: consumers.iter().map(|node| (*node).to_owned()).collect(),
                topology: Topology::Flat,
                has_direct_attach: false,
                peers: Vec::new(),
            },
        )
    }

    pub fn with_direct_attach() -> Self {
        let config = ControllerConfig {
            owner: Some("storage0".into()),
            consumers: Default::default(),
            topology: Topology::Flat,
            has_direct_attach: true,
            peers: Vec::new(),
        };
        Self::with_config(Agent::Succeeds, config)
    }

    /// A controller that has no fixed storage host, as in Kubernetes.
    pub fn without_owner(agent: Agent) -> Self {
        Self::in_network(agent, Topology::Flat)
    }

    pub fn in_network(agent: Agent, topology: Topology) -> Self {
        Self::with_config(
            agent,
            ControllerConfig {
                owner: None,
                consumers: Default::default(),
                topology,
                has_direct_attach: false,
                peers: Vec::new(),
            },
        )
    }

    fn with_config(agent: Agent, config: ControllerConfig) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = Arc::new(DirStore::open(dir.path()).unwrap());
        let agent = Arc::new(Mutex::new(agent));
        let watch = store.volumes().watch(None);
        tokio::spawn(simulate_volumes(store.clone(), watch, agent.clone()));
        let watch = store.snapshots().watch(None);
        tokio::spawn(simulate_snapshots(store.clone(), watch, agent.clone()));
        Self {
            controller: Arc::new(Controller::new(store, config, None, Journal::new(64))),
            agent,
            dir: Arc::new(dir),
        }
    }

    pub async fn report_pools(&self, node: &str, pools: Vec<PoolStatus>) {
        self.report_pools_in(None, node, pools).await;
    }

    /// A storage host reports its pools.
    pub async fn report_pools_in(&self, domain: Option<&str>, node: &str, pools: Vec<PoolStatus>) {
        let status = StorageNodeStatus {
            access: None,
            changed_blocks: None,
            failovers: None,
            copies: None,
            pools,
            network_domain: domain.map(str::to_owned),
            controller_range: None,
            portals: Vec::new(),
            standby: Vec::new(),
            progress: Vec::new(),
            observed_at: time::now(),
        };
        let nodes = self.controller.store.storage_nodes();
        let object = StorageNode {
            metadata: Metadata {
                name: node.into(),
                ..Metadata::default()
            },
            spec: StorageNodeSpec {
                node_name: node.into(),
                unschedulable: false,
                drain: None,
                failover_checks: Vec::new(),
            },
            status: Default::default(),
        };
        let made = match nodes.get(node).await.unwrap() {
            Some(there) => there,
            None => nodes.create(object).await.unwrap(),
        };
        nodes
            .update_status(StorageNode { status, ..made })
            .await
            .unwrap();
    }

    pub fn set_agent(&self, agent: Agent) {
        *self.agent.lock().unwrap() = agent;
    }

    pub async fn create(&self, request: &csi::CreateVolumeRequest) -> Result<csi::Volume, Error> {
        let wanted = check::volume(request)?;
        // Box the future, as the server does. A test with a dozen unboxed ones would overflow its stack.
        let answer = Box::pin(answers::create(&self.controller, wanted, deadline())).await?;
        Ok(answer.volume.unwrap())
    }

    /// Creates the default volume `pvc-1`.
    pub async fn create_default(&self) -> csi::Volume {
        self.create(&request()).await.unwrap()
    }

    pub async fn publish_as(
        &self,
        node: &str,
        capability: &csi::VolumeCapability,
        readonly: bool,
    ) -> Result<Target, Error> {
        let capability = check::capability(Some(capability))?;
        let consumer = Consumer::new(node, capability, readonly);
        let context = self
            .controller
            .publish("pvc-1", &consumer, deadline())
            .await?;
        Ok(Target::from_context(&context).unwrap())
    }

    pub async fn publish(&self, node: &str) -> Result<Target, Error> {
        Box::pin(self.publish_as(node, &mount(Mode::SingleNodeWriter), false)).await
    }

    pub async fn unpublish(&self, node: &str) -> Result<(), Error> {
        Box::pin(self.controller.unpublish("pvc-1", Some(node), deadline())).await
    }

    pub async fn delete(&self, name: &str) -> Result<(), Error> {
        Box::pin(self.controller.delete(name, deadline())).await
    }

    pub async fn expand(&self, required: u64, limit: u64) -> Result<u64, Error> {
        self.expand_by(required, limit, deadline()).await
    }

    /// Expands `pvc-1` with this deadline, and returns its new size.
    pub async fn expand_by(
        &self,
        required: u64,
        limit: u64,
        deadline: Instant,
    ) -> Result<u64, Error> {
        let range = Range { required, limit };
        let answer = answers::expand(&self.controller, "pvc-1", range, None, deadline).await?;
        assert!(answer.node_expansion_required);
        Ok(answer.capacity_bytes.unsigned_abs())
    }

    pub async fn snapshot(&self, name: &str, volume: &str) -> Result<csi::Snapshot, Error> {
        self.snapshot_by(name, volume, deadline()).await
    }

    /// Creates a snapshot with this deadline.
    pub async fn snapshot_by(
        &self,
        name: &str,
        volume: &str,
        deadline: Instant,
    ) -> Result<csi::Snapshot, Error> {
        let request = csi::CreateSnapshotRequest {
            source_volume_id: volume.into(),
            name: name.into(),
            ..Default::default()
        };
        let wanted = check::snapshot(&request)?;
        let answer = answers::create_snapshot(&self.controller, wanted, deadline).await?;
        Ok(answer.snapshot.unwrap())
    }

    /// Creates the object of `pvc-1` without an answer from the agent, like a CreateVolume that was interrupted. The agent stays `Silent`.
    pub async fn write_unanswered(&self) {
        self.set_agent(Agent::Silent);
        let wanted = check::volume(&request()).unwrap();
        let timed_out = answers::create(&self.controller, wanted, short_deadline()).await;
        assert_refused(timed_out, ErrorKind::DeadlineExceeded, "pvc-1");
    }

    pub async fn volume(&self) -> Option<Volume> {
        self.controller.store.volumes().get("pvc-1").await.unwrap()
    }

    /// Writes the status as another process would.
    pub async fn edit_status(&self, change: impl Fn(&mut Volume)) {
        loop {
            let mut volume = self.volume().await.unwrap();
            change(&mut volume);
            let volumes = self.controller.store.volumes();
            if volumes.update_status(volume).await.is_ok() {
                return;
            }
        }
    }

    /// The names of the steps of each operation so far.
    pub fn steps(&self) -> Vec<Vec<String>> {
        let operations = self.controller.journal.operations(None);
        operations
            .into_iter()
            .map(|o| o.steps.into_iter().map(|s| s.name.into_owned()).collect())
            .collect()
    }
}

pub fn deadline() -> Instant {
    Instant::now() + Duration::from_secs(10)
}

/// A deadline for calls that should time out while they wait for the agent. It leaves enough time to write an object to a busy disk.
pub fn short_deadline() -> Instant {
    Instant::now() + Duration::from_millis(1500)
}

/// Simulates the agent: makes new volumes ready, admits mapped nodes, fences the others, applies changed specs, and removes the finalizers
/// of deleted volumes.
async fn simulate_volumes(
    store: Arc<DirStore>,
    mut watch: Watch<Volume>,
    agent: Arc<Mutex<Agent>>,
) {
    while let Some(change) = watch.next().await {
        let Change::Stored(volume) = change else {
            continue;
        };
        let mut volume = (*volume).clone();
        let agent = *agent.lock().unwrap();
        if let Agent::Silent = agent {
            continue;
        }
        // Conflicts are ignored: the newer write arrives as a change of its own.
        if volume.is_deleting() {
            volume.metadata.finalizers.clear();
            let _ = store.volumes().update_spec(volume).await;
            continue;
        }
        let generation = volume.metadata.generation;
        let status = &mut volume.status;
        match (status.state, agent) {
            (State::Pending, Agent::Succeeds) => make_ready(&mut volume),
            (State::Pending, Agent::Fails(reason)) => {
                status.state = State::Error;
                status.conditions = vec![ready_is_false(reason, "cannot be made")];
            }
            _ if status.observed_generation < generation => apply_change(&mut volume, agent),
            _ => {
                let mapped = status.mapped_initiators.iter();
                status.published_initiators = mapped.map(|m| m.initiator_id.clone()).collect();
            }
        }
        let _ = store.volumes().update_status(volume).await;
    }
}

/// Writes the status that the agent would report after trying to apply a changed spec.
pub fn apply_change(volume: &mut Volume, agent: Agent) {
    let generation = volume.metadata.generation;
    let status = &mut volume.status;
    status.observed_generation = generation;
    let (verdict, reason, message) = match agent {
        Agent::Fails(reason) => ("False", reason, "ZFS says no"),
        _ => {
            let grown = status.actual_capacity.max(Some(volume.spec.capacity));
            status.actual_capacity = grown;
            ("True", "Reconciled", "all is in ZFS")
        }
    };
    let verdict = Verdict {
        kind: "Applied",
        status: verdict,
        reason,
        message,
    };
    set_condition(&mut status.conditions, verdict, generation, &time::now());
}

/// Simulates the agent for snapshots.
async fn simulate_snapshots(
    store: Arc<DirStore>,
    mut watch: Watch<Snapshot>,
    agent: Arc<Mutex<Agent>>,
) {
    while let Some(change) = watch.next().await {
        let Change::Stored(snapshot) = change else {
            continue;
        };
        let mut snapshot = (*snapshot).clone();
        let agent = *agent.lock().unwrap();
        if let Agent::Silent = agent {
            continue;
        }
        if snapshot.metadata.deletion_timestamp.is_some() {
            snapshot.metadata.finalizers.clear();
            let _ = store.snapshots().update_spec(snapshot).await;
            continue;
        }
        match (snapshot.status.state, agent) {
            (SnapshotState::Pending, Agent::Fails(reason)) => {
                snapshot.status.state = SnapshotState::Error;
                snapshot.status.conditions = vec![ready_is_false(reason, "cannot be taken")];
            }
            (SnapshotState::Pending, _) => make_taken(&mut snapshot),
            _ => continue,
        }
        let _ = store.snapshots().update_status(snapshot).await;
    }
}

/// Sets the status that the agent would report after taking the snapshot.
pub fn make_taken(snapshot: &mut Snapshot) {
    let member = |m: &crate::model::snapshot::MemberSpec| MemberStatus {
        volume_id: m.volume_id.clone(),
        snapshot_path: format!("{}@{}", m.dataset_path, snapshot.metadata.name),
        guid: "7".into(),
        created: 1_767_225_599,
        size: GIB + BLOCK,
    };
    snapshot.status.members = snapshot.spec.members.iter().map(member).collect();
    snapshot.status.state = SnapshotState::Ready;
    snapshot.status.was_ready = true;
}

pub fn make_ready(volume: &mut Volume) {
    let generation = volume.metadata.generation;
    let status = &mut volume.status;
    status.state = State::Ready;
    status.was_ready = true;
    status.observed_generation = generation;
    status.target_nqn = Some(crate::model::subsystem::format1(&volume.metadata.name));
    status.portal = Some("[fd00::1]:4420".into());
    status.device_uuid = Some(uuid::Uuid::from_u128(1));
    status.device_guid = Some("77".repeat(16));
    status.dataset_path = Some(names::zvol(volume.spec.base(), &volume.metadata.name));
    status.pool_guid = Some(guid_of(&volume.spec.pool));
    if volume.spec.volume_mode == VolumeMode::Filesystem {
        status.filesystem_uuid = Some(uuid::Uuid::from_u128(2));
    }
    status.actual_capacity = Some(volume.spec.capacity);
    let verdict = Verdict {
        kind: "Ready",
        status: "True",
        reason: "Reconciled",
        message: "the volume is exported",
    };
    set_condition(&mut status.conditions, verdict, generation, &time::now());
}

/// Derives a GUID from the pool's name.
pub fn guid_of(pool: &str) -> String {
    pool.bytes().map(u64::from).sum::<u64>().to_string()
}

pub fn pool(name: &str, available: u64) -> PoolStatus {
    PoolStatus {
        name: name.into(),
        guid: guid_of(name),
        health: "ONLINE".into(),
        available,
        ..PoolStatus::default()
    }
}

pub fn ready_is_false(reason: &str, message: &str) -> Condition {
    Condition {
        kind: "Ready".into(),
        status: "False".into(),
        reason: reason.into(),
        message: message.into(),
        last_transition_time: "2026-01-01T00:00:00Z".into(),
        observed_generation: 1,
    }
}

pub fn writer(node: &str) -> Consumer {
    let capability = check::capability(Some(&mount(Mode::SingleNodeWriter))).unwrap();
    Consumer::new(node, capability, false)
}

pub fn mount(mode: Mode) -> csi::VolumeCapability {
    csi::VolumeCapability {
        access_mode: Some(AccessMode { mode: mode.into() }),
        access_type: Some(AccessType::Mount(MountVolume::default())),
    }
}

pub fn block(mode: Mode) -> csi::VolumeCapability {
    csi::VolumeCapability {
        access_mode: Some(AccessMode { mode: mode.into() }),
        access_type: Some(AccessType::Block(BlockVolume {})),
    }
}

pub fn request() -> csi::CreateVolumeRequest {
    csi::CreateVolumeRequest {
        name: "pvc-1".into(),
        capacity_range: Some(range((1 << 30) + 1, 0)),
        volume_capabilities: vec![mount(Mode::SingleNodeWriter)],
        parameters: [("pool".to_owned(), "tank".to_owned())].into(),
        ..Default::default()
    }
}

/// The default request with a change.
pub fn request_with(change: impl Fn(&mut csi::CreateVolumeRequest)) -> csi::CreateVolumeRequest {
    let mut request = request();
    change(&mut request);
    request
}

/// The default request with one more parameter.
pub fn request_with_parameter(key: &str, value: &str) -> csi::CreateVolumeRequest {
    request_with(|r| drop(r.parameters.insert(key.into(), value.into())))
}

pub fn range(required_bytes: i64, limit_bytes: i64) -> csi::CapacityRange {
    csi::CapacityRange {
        required_bytes,
        limit_bytes,
    }
}

#[track_caller]
pub fn assert_refused<T: std::fmt::Debug>(outcome: Result<T, Error>, kind: ErrorKind, word: &str) {
    let refusal = outcome.expect_err("must be refused");
    assert_eq!(refusal.kind, kind, "{}", refusal.message);
    assert!(
        refusal.message.contains(word),
        "{word} is missing from {}",
        refusal.message
    );
}
