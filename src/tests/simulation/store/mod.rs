//! The Kubernetes API server, and its clients.

mod channel;
mod client;
mod kinds;
mod leases;
mod link;
mod objects;
mod table;
mod tests;
mod workloads;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::Value;
use tokio::sim;
use tokio::sync::watch;

use self::channel::Channel;
pub(crate) use self::client::SimStore;
use self::leases::Lease;
use self::table::{Rows, Table};
use self::workloads::Workloads;
use crate::model::pool::Pool;
use crate::model::snapshot::Snapshot;
use crate::model::storage_node::StorageNode;
use crate::model::volume::Volume;
use crate::model::volume_import::VolumeImport;

/// The namespace of all pods and claims.
pub(crate) const NAMESPACE: &str = "default";
/// The `--bump-revision` of a restore.
const REVISION_BUMP: u64 = 1_000_000_000;

#[derive(Default)]
pub(crate) struct ApiServer {
    revision: AtomicU64,
    volumes: Table<Volume>,
    snapshots: Table<Snapshot>,
    storage_nodes: Table<StorageNode>,
    pools: Table<Pool>,
    imports: Table<VolumeImport>,
    leases: Mutex<BTreeMap<String, Lease>>,
    workloads: Workloads,
    channel: Channel,
    faults: watch::Sender<Faults>,
}

#[derive(Default)]
struct Faults {
    is_away: bool,
    /// By machine.
    lags: BTreeMap<String, Duration>,
    /// By machine.
    answers_to_lose: BTreeMap<String, u32>,
}

/// zvolt's objects at one moment.
#[derive(Clone)]
pub(crate) struct Backup {
    volumes: Rows<Volume>,
    snapshots: Rows<Snapshot>,
    storage_nodes: Rows<StorageNode>,
    pools: Rows<Pool>,
    imports: Rows<VolumeImport>,
    leases: BTreeMap<String, Lease>,
}

impl ApiServer {
    pub(crate) fn new() -> Arc<Self> {
        Arc::default()
    }

    /// A client for one process. That of a storage host has an agent's rights. That of the machine "" always gets through.
    pub(crate) fn client(self: &Arc<Self>, machine: &str) -> Arc<SimStore> {
        Arc::new(SimStore::new(self.clone(), machine))
    }

    pub(crate) fn set_away(&self, is_away: bool) {
        self.faults.send_modify(|faults| faults.is_away = is_away);
    }

    /// Delays the changes that the machine's watches deliver. Reads and lists stay current.
    pub(crate) fn set_lag(&self, machine: &str, lag: Duration) {
        self.faults.send_modify(|faults| {
            faults.lags.insert(machine.to_owned(), lag);
        });
    }

    /// The machine's next `count` writes of objects and pods are carried out, but time out.
    pub(crate) fn lose_answers(&self, machine: &str, count: u32) {
        self.faults.send_modify(|faults| {
            faults.answers_to_lose.insert(machine.to_owned(), count);
        });
    }

    pub(crate) fn backup(&self) -> Backup {
        Backup {
            volumes: self.volumes.rows(),
            snapshots: self.snapshots.rows(),
            storage_nodes: self.storage_nodes.rows(),
            pools: self.pools.rows(),
            imports: self.imports.rows(),
            leases: self.leases.lock().unwrap().clone(),
        }
    }

    /// Like `etcdutl snapshot restore --bump-revision --mark-compacted`: the objects have their old versions again, no version is given
    /// out twice, and all watches list again.
    pub(crate) fn restore(&self, backup: &Backup) {
        self.revision.fetch_add(REVISION_BUMP, Ordering::Relaxed);
        self.volumes.restore(&backup.volumes);
        self.snapshots.restore(&backup.snapshots);
        self.storage_nodes.restore(&backup.storage_nodes);
        self.pools.restore(&backup.pools);
        self.imports.restore(&backup.imports);
        self.leases.lock().unwrap().clone_from(&backup.leases);
        self.workloads.compact();
        self.channel.config_maps.compact();
    }

    pub(crate) fn volumes(&self) -> Vec<Arc<Volume>> {
        self.volumes.all()
    }

    pub(crate) fn volume(&self, handle: &str) -> Option<Arc<Volume>> {
        self.volumes.get(handle)
    }

    pub(crate) fn snapshots(&self) -> Vec<Arc<Snapshot>> {
        self.snapshots.all()
    }

    pub(crate) fn storage_nodes(&self) -> Vec<Arc<StorageNode>> {
        self.storage_nodes.all()
    }

    /// Calls `observer` with the old and the new state after each write, in the writer's process. It may read the server. A restore is
    /// not a write.
    pub(crate) fn on_volume_write(
        &self,
        observer: impl Fn(Option<&Volume>, Option<&Volume>) + Send + Sync + 'static,
    ) {
        self.volumes.observe(Arc::new(observer));
    }

    fn next_version(&self) -> String {
        (self.revision.fetch_add(1, Ordering::Relaxed) + 1).to_string()
    }
}

fn new_uid() -> String {
    uuid::Uuid::from_u64_pair(sim::random(0..u64::MAX), sim::random(0..u64::MAX)).to_string()
}

/// Applies a JSON merge patch (RFC 7386).
fn merge(target: &mut Value, patch: Value) {
    let Value::Object(fields) = patch else {
        *target = patch;
        return;
    };
    if !target.is_object() {
        *target = serde_json::json!({});
    }
    for (name, value) in fields {
        match value {
            Value::Null => drop(target.as_object_mut().unwrap().remove(&name)),
            value => merge(&mut target[name], value),
        }
    }
}
