//! Fences a dead node from the volumes for which it has no pod any more (`--fence-ending-after`). A node that was switched off before it
//! had released them would otherwise keep them until it is back.
//!
//! Unlike the failover policy, this deletes no pod. So it asks only the storage host of each volume, and acts on any number of nodes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep_until, timeout_at};

use super::super::DirectAttach;
use super::super::view::View;
use super::Failover;
use super::policy::{LONGEST_GAP, LOOK_PERIOD, Nodes, NotReadyNode, Policy};
use crate::ops::clock;
use crate::store::Cluster;

/// An admission over the network whose node is not Ready and has no pod for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Abandoned {
    pub(super) volume: String,
    node: String,
    host: String,
}

/// Finds the abandoned admissions, and their nodes.
pub(super) fn abandoned(view: &View) -> (Vec<Abandoned>, Nodes) {
    let mut admissions = Vec::new();
    let mut nodes = Nodes::default();
    if view.are_all_nodes_ready() {
        return (admissions, nodes);
    }
    for (handle, volume) in view.volumes() {
        for name in volume.ending.iter().filter(|name| **name != volume.host) {
            let Some(node) = view.node(name).filter(|node| !node.is_ready) else {
                continue;
            };
            let absent = nodes.absent.entry(name.clone()).or_insert(NotReadyNode {
                episode: node.ready_changed,
                hosts: BTreeSet::new(),
            });
            absent.hosts.insert(volume.host.clone());
            admissions.push(Abandoned {
                volume: handle.clone(),
                node: name.clone(),
                host: volume.host.clone(),
            });
        }
    }
    (admissions, nodes)
}

/// Has each abandoned admission fenced once its storage host has not heard the node for `silence`.
pub(in super::super) async fn run(direct: Arc<DirectAttach<impl Cluster>>, silence: Duration) {
    drop(direct.is_complete.subscribe().wait_for(|is| *is).await);
    let mut changes = direct.view_changes.subscribe();
    // The agent measures the long time. Our own timer is short, because it starts again with each controller, and when the Ready
    // condition goes from False to Unknown, as it does after every shutdown.
    let mut policy = Policy::new(Duration::from_secs(Failover::LEAST_SECONDS));
    loop {
        let (mut admissions, nodes) = abandoned(&direct.lock().view);
        if admissions.is_empty() {
            policy.forget();
            direct.lock().unheard.clear();
            drop(changes.changed().await);
            continue;
        }
        let begun = clock::now();
        let reports = direct.store.connection_reports();
        match timeout_at((begun + LONGEST_GAP).into(), reports).await {
            Ok(Ok(renewals)) => policy.record(&nodes, renewals, (begun, clock::now())),
            _ => policy.forget(),
        }
        let now = clock::now();
        admissions.retain(|a| policy.is_lost_by(&a.node, &a.host, silence, now));
        set_unheard(&direct, admissions);
        sleep_until((begun + LOOK_PERIOD).into()).await;
    }
}

fn set_unheard(direct: &Arc<DirectAttach<impl Cluster>>, admissions: Vec<Abandoned>) {
    let mut state = direct.lock();
    let before = std::mem::take(&mut state.unheard);
    for Abandoned { volume, node, .. } in admissions {
        if before
            .get(&volume)
            .is_none_or(|nodes| !nodes.contains(&node))
        {
            direct.wake(&mut state, volume.clone());
        }
        state.unheard.entry(volume).or_default().insert(node);
    }
}
