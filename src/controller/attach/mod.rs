//! The controller's side of direct attach. It admits a node as soon as a pod is bound to it, and fences the node once it has released the
//! volume.
//!
//! Every replica does this, without a leader. Each replica admits only the nodes that are connected to it, and a write fails if the Volume
//! has changed since it was read.

mod bindings;
mod dead_nodes;
mod healing;
mod order;
mod pace;
mod plan;
mod reconcile;
mod service;
#[cfg(test)]
mod tests;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::{Semaphore, mpsc, watch};
use zvolt_proto::channel::admissions_server::{Admissions, AdmissionsServer};

use self::bindings::Bindings;
pub use self::dead_nodes::Failover;
use self::dead_nodes::GivenUp;
use self::service::Connection;
use self::view::View;
use super::channel::{Reviews, wait_until_cut_off};
use super::facts::{Facts, NodeFacts, User};
use crate::model::healing::Owners;
use crate::model::volume::Volume;
use crate::model::workload::ClusterUpdate;
use crate::ops::Journal;
use crate::ops::Locked as _;
use crate::ops::clock;
use crate::store::Cluster;

/// How many volumes are reconciled at a time. Each needs a connection to the API server.
const PARALLEL_VOLUMES: usize = 24;

/// The settings of direct attach.
pub struct DirectOptions {
    /// The policy for dead nodes, if there is one.
    pub failover: Option<Failover>,
    /// For how long a dead node must be silent to lose an ending admission; `None` if it keeps that.
    pub fence_ending_after: Option<Duration>,
    /// Whose pods are deleted when their mounts are dead; `None` if dead mounts are only reported.
    pub healing: Option<Owners>,
    /// Where the timelines of admissions are recorded.
    pub journal: Journal,
}

/// Returns the service for the nodes, and the future that admits and fences them for as long as it runs.
pub(super) fn prepare<S: Cluster>(
    store: Arc<S>,
    reviews: Arc<Reviews<S>>,
    consumers: BTreeSet<String>,
    DirectOptions {
        failover,
        fence_ending_after,
        healing,
        journal,
    }: DirectOptions,
) -> (AdmissionsServer<impl Admissions>, impl Future<Output = ()>) {
    let direct = Arc::new(DirectAttach {
        store: store.clone(),
        consumers,
        healing,
        journal,
        state: Mutex::default(),
        is_complete: watch::Sender::new(false),
        view_changes: watch::Sender::new(()),
        turns: Semaphore::new(PARALLEL_VOLUMES),
    });
    let server = service::server(direct.clone(), reviews);
    let follower = direct.clone();
    let work = async move {
        tokio::join!(
            store.follow_workloads(move |update| follower.take_note(update)),
            async {
                if let Some(failover) = failover {
                    failover.run(direct.clone()).await;
                }
            },
            async {
                if let Some(silence) = fence_ending_after {
                    dead_nodes::ending::run(direct.clone(), silence).await;
                }
            },
            direct.disconnect_while_cut_off(),
        );
    };
    (server, work)
}

struct DirectAttach<S> {
    store: Arc<S>,
    /// The nodes that may use volumes; empty allows every node.
    consumers: BTreeSet<String>,
    healing: Option<Owners>,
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
    connections: BTreeMap<String, Connection>,
    /// The number of connections so far. It also serves to number them.
    connections_made: u64,
    /// The channel that triggers each volume's reconcile task. A volume has a task only while something is in progress.
    tasks: BTreeMap<String, mpsc::Sender<()>>,
    /// The nodes that the failover policy has given up.
    given_up: BTreeMap<String, GivenUp>,
    /// The dead nodes whose ending admissions are to be fenced, by volume.
    unheard: BTreeMap<String, BTreeSet<String>>,
    healed: healing::Recent,
}

impl State {
    /// The connected nodes that have a current notice about the volume.
    fn notified_nodes(&self, handle: &str) -> impl Iterator<Item = &String> {
        let connections = self.connections.iter();
        connections.filter_map(move |(node, c)| c.knows(handle).then_some(node))
    }

    /// Whether this controller may have to change the volume's admissions, or send a node a notice about it.
    fn is_concerned(&self, handle: &str) -> bool {
        let is_connected = |user: &User| self.connections.contains_key(&user.pod.node);
        self.view.has_admissions(handle)
            || self.view.users(handle).iter().any(is_connected)
            || self.notified_nodes(handle).next().is_some()
    }
}

impl<S: Cluster> DirectAttach<S> {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.locked()
    }

    /// Applies an update from the watches to the view, and schedules the affected volumes.
    fn take_note(self: &Arc<Self>, update: ClusterUpdate) {
        let mut state = self.lock();
        if let ClusterUpdate::Pods(pods) = &update {
            state.bindings.take_note(pods, clock::now());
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
                is_unheard: state
                    .unheard
                    .get(handle)
                    .is_some_and(|nodes| nodes.contains(name)),
                needs_first: order::needed_first(&state.view, &users, name),
                addresses: connection.map(|c| c.addresses.clone()).unwrap_or_default(),
                released: connection.and_then(|c| c.released(handle)),
            };
            (name.clone(), facts)
        };
        let nodes = names.map(facts_of).collect();
        Facts { users, nodes }
    }

    async fn disconnect_while_cut_off(&self) {
        loop {
            wait_until_cut_off(&*self.store).await;
            self.lock().connections.clear();
        }
    }
}
