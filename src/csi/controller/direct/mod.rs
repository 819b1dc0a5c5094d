//! The controller's side of direct attach. It admits a node as soon as a pod is bound to it, and fences the node once it has released the
//! volume.
//!
//! Every replica does this, without a leader. Each replica admits only the nodes that are connected to it, and a write fails if the Volume
//! has changed since it was read.

mod bindings;
mod failover;
mod plan;
mod reconcile;
mod service;
#[cfg(test)]
mod tests;
mod view;

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout};

use self::bindings::Bindings;
pub use self::failover::Failover;
use self::failover::GivenUp;
use self::plan::{Facts, NodeFacts};
use self::service::Connection;
use self::view::View;
use crate::channel::{self, ServerKey};
use crate::model::volume::Volume;
use crate::model::workload::ClusterUpdate;
use crate::ops::Journal;
use crate::ops::Locked as _;
use crate::store::Store as _;
use crate::store::agents::Agents;
use crate::store::kube::KubeStore;

/// How many volumes are reconciled at a time. Each needs a connection to the API server.
const PARALLEL_VOLUMES: usize = 24;
/// How often the channel's key and address are synced with the Secret, the Service and the ConfigMap.
const PUBLISH_PERIOD: Duration = Duration::from_secs(60);
/// The pause before a failed sync is retried.
const PUBLISH_AGAIN: Duration = Duration::from_secs(2);
/// If the agents' Leases stay unreadable for this long, the controller considers itself cut off from the API server.
const CUT_OFF: Duration = Duration::from_secs(25);

/// Serves the channel on `listener`, and admits and fences nodes. Only returns if the server fails.
pub async fn serve_direct_attach(
    store: Arc<KubeStore>,
    listener: TcpListener,
    consumers: Vec<String>,
    failover: Option<Failover>,
    journal: Journal,
) -> Result<()> {
    let direct = Arc::new(DirectAttach {
        store: store.clone(),
        consumers: consumers.into_iter().collect(),
        journal,
        state: Mutex::default(),
        is_complete: watch::Sender::new(false),
        view_changes: watch::Sender::new(()),
        turns: Semaphore::new(PARALLEL_VOLUMES),
    });
    let (key, newest_key) = watch::channel(None);
    let serving = channel::server()
        .add_service(service::server(direct.clone()))
        .serve_with_incoming(channel::accept(listener, newest_key));
    let follower = direct.clone();
    let background = async {
        tokio::join!(
            store.follow_workloads(move |update| follower.take_note(update)),
            publish_key(&store, key),
            async {
                if let Some(failover) = failover {
                    failover.run(direct.clone()).await;
                }
            },
            direct.disconnect_while_cut_off(),
        )
    };
    tokio::select! {
        served = serving => served.context("serve the channel"),
        _ = background => Ok(()),
    }
}

/// Periodically loads the controllers' shared key into `key`, and publishes its public key in the ConfigMap.
async fn publish_key(store: &KubeStore, key: watch::Sender<Option<ServerKey>>) {
    let mut has_warned = false;
    loop {
        let pause = match publish_key_once(store, &key).await {
            Ok(()) => {
                has_warned = false;
                PUBLISH_PERIOD
            }
            Err(error) => {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(
                        error = format!("{error:#}"),
                        "nodes may not find the channel; this is tried again"
                    );
                }
                PUBLISH_AGAIN
            }
        };
        sleep_until(Instant::now() + pause).await;
    }
}

async fn publish_key_once(store: &KubeStore, key: &watch::Sender<Option<ServerKey>>) -> Result<()> {
    // Offer the current key if there is one, so that an emptied Secret gets back the key that the nodes already know.
    let known = key.borrow().clone();
    let offer = known.map_or_else(ServerKey::generate, Ok)?;
    let stored = ServerKey::parse(&store.channel_key(offer.private()).await?)
        .context("the Secret of the channel has no Ed25519 key: remove its entry `key`")?;
    let public = stored.public().to_string();
    key.send_replace(Some(stored));
    Ok(store.publish_channel(&public).await?)
}

struct DirectAttach {
    store: Arc<KubeStore>,
    /// The nodes that may use volumes; empty allows every node.
    consumers: BTreeSet<String>,
    journal: Journal,
    state: Mutex<State>,
    /// Becomes true once every kind of object in the view has been listed.
    is_complete: watch::Sender<bool>,
    /// Notified when a Node or a Volume has changed.
    view_changes: watch::Sender<()>,
    /// Limits how many volumes are reconciled at a time.
    turns: Semaphore,
}

#[derive(Default)]
struct State {
    view: View,
    bindings: Bindings,
    /// The nodes that are connected to this controller, by name.
    connections: HashMap<String, Connection>,
    /// The number of connections so far. It also serves to number them.
    connections_made: u64,
    /// The channel that triggers each volume's reconcile task. A volume has a task only while something is in progress.
    tasks: HashMap<String, mpsc::Sender<()>>,
    /// The nodes that the failover policy has given up.
    given_up: HashMap<String, GivenUp>,
}

impl State {
    /// The connected nodes that have a current notice about the volume.
    fn notified_nodes(&self, handle: &str) -> impl Iterator<Item = &String> {
        let connections = self.connections.iter();
        connections.filter_map(move |(node, c)| c.knows(handle).then_some(node))
    }

    /// Whether this controller may have to change the volume's admissions, or send a node a notice about it.
    fn is_concerned(&self, handle: &str) -> bool {
        let is_connected = |user: &view::User| self.connections.contains_key(&user.pod.node);
        self.view.has_admissions(handle)
            || self.view.users(handle).iter().any(is_connected)
            || self.notified_nodes(handle).next().is_some()
    }
}

impl DirectAttach {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.locked()
    }

    /// Applies an update from the watches to the view, and schedules the affected volumes.
    fn take_note(self: &Arc<Self>, update: ClusterUpdate) {
        let mut state = self.lock();
        if let ClusterUpdate::Pods(pods) = &update {
            state.bindings.take_note(pods, Instant::now().into_std());
        }
        if matches!(update, ClusterUpdate::Nodes(_) | ClusterUpdate::Volumes(_)) {
            self.view_changes.send_replace(());
        }
        let mut handles = state.view.apply(update);
        // Do nothing until the view is complete. In a partial view, live pods would seem to be gone.
        if !state.view.is_complete() {
            return;
        }
        if !*self.is_complete.borrow() {
            handles = state.view.admitted();
            self.is_complete.send_replace(true);
        }
        for handle in handles {
            self.wake(&mut state, handle);
        }
    }

    /// Schedules a reconcile of the volume, and starts a task for it if needed.
    fn wake(self: &Arc<Self>, state: &mut State, handle: String) {
        // If the channel is full, a reconcile is already pending. If it is closed, the task has panicked and is replaced.
        if let Some(task) = state.tasks.get(&handle).filter(|task| !task.is_closed()) {
            let _ = task.try_send(());
        } else if state.is_concerned(&handle) {
            let (task, wake_ups) = mpsc::channel(1);
            state.tasks.insert(handle.clone(), task);
            tokio::spawn(reconcile::run(self.clone(), handle, wake_ups));
        }
    }

    fn facts(&self, handle: &str, volume: Option<&Volume>) -> Facts {
        let state = self.lock();
        let given_up = |node: &str| state.given_up.get(node).filter(|g| g.has_volume(handle));
        let mut users = state.view.users(handle);
        users.retain(|user| given_up(&user.pod.node).is_none_or(|g| g.waits_for(&user.pod)));
        let mapped = volume.iter().flat_map(|v| &v.status.mapped_initiators);
        let names = (users.iter().map(|user| &user.pod.node))
            .chain(mapped.map(|mapping| &mapping.node_name))
            .chain(state.notified_nodes(handle));
        let facts_of = |name: &String| {
            let connection = state.connections.get(name);
            let facts = NodeFacts {
                object: state.view.node(name),
                is_connected: connection.is_some(),
                is_consumer: self.consumers.is_empty() || self.consumers.contains(name),
                is_given_up: given_up(name).is_some(),
                addresses: connection.map(|c| c.addresses.clone()).unwrap_or_default(),
                released: connection.and_then(|c| c.released(handle)),
            };
            (name.clone(), facts)
        };
        let nodes = names.map(facts_of).collect();
        Facts { users, nodes }
    }

    /// Disconnects all nodes while this controller cannot reach the API server, since another replica may still reach it. The nodes cannot
    /// reconnect to a replica that is cut off, because it cannot verify their tokens.
    async fn disconnect_while_cut_off(&self) {
        let mut agents = self.store.agents();
        while agents.wait_for(|a| *a == Agents::Unknown).await.is_ok() {
            let is_back = agents.wait_for(|a| *a != Agents::Unknown);
            if timeout(CUT_OFF, is_back).await.is_err() {
                self.lock().connections.clear();
            }
        }
    }
}
