//! Restarts the pods of a volume that has lost its write cache, because all their I/O fails (rule 14).
//!
//! Unlike healing, this goes by the Volume's condition, so it also works for nodes that report no mounts.

use std::collections::HashMap;

use tokio::time::sleep_until;

use super::super::DirectAttach;
use super::super::view::View;
use super::policy::LOOK_PERIOD;
use crate::controller::healing::plan::may_delete;
use crate::model::event::failover as event;
use crate::model::healing::Owners;
use crate::model::workload::{Deletion, PodRef};
use crate::ops::clock;
use crate::store::Cluster;

/// The timestamp of the last cache loss that was handled, by volume handle. Pure.
#[derive(Debug, Default)]
pub(super) struct HandledCacheLosses(HashMap<String, String>);

impl HandledCacheLosses {
    /// Returns the pods to restart because of new losses, each with the handle of its volume.
    ///
    /// The volume may still report the loss after the restart, so only pods that are older than the loss are restarted. That compares the
    /// API server's clock with the clock of a storage host that has just booted. Each loss is therefore handled only once, so that a wrong
    /// clock cannot make us delete one pod after another.
    pub(super) fn take_new(&mut self, view: &View) -> Vec<(PodRef, String)> {
        let before = std::mem::take(&mut self.0);
        let mut pods = Vec::new();
        for (handle, volume) in view.volumes() {
            let Some(loss) = &volume.loss else {
                continue;
            };
            self.0.insert(handle.clone(), loss.found.clone());
            if before.get(handle) == Some(&loss.found) {
                continue;
            }
            for pod in view.users(handle).into_iter().map(|user| user.pod) {
                let is_affected = loss.writers.contains(&pod.node) && pod.created < loss.found;
                if is_affected && may_delete(&pod, &Owners::Any, Deletion::Graceful) {
                    pods.push((pod.id, handle.clone()));
                }
            }
        }
        pods
    }
}

pub(super) async fn run(direct: &DirectAttach<impl Cluster>) {
    let mut changes = direct.view_changes.subscribe();
    let (mut losses, mut due) = (HandledCacheLosses::default(), HashMap::new());
    loop {
        let new = losses.take_new(&direct.lock().view);
        due.extend(new.into_iter().map(|entry| (entry.0.uid.clone(), entry)));
        for (uid, (pod, volume)) in std::mem::take(&mut due) {
            match direct.store.delete_pod(&pod, Deletion::Graceful).await {
                Ok(true) => direct.store.publish_event(event::restarted(&pod, &volume)),
                Ok(false) => {}
                Err(error) => {
                    tracing::warn!(%pod, volume, %error, "a pod whose volume has lost its write cache was not deleted; this is tried again");
                    due.insert(uid, (pod, volume));
                }
            }
        }
        match due.is_empty() {
            true => drop(changes.changed().await),
            false => sleep_until((clock::now() + LOOK_PERIOD).into()).await,
        }
    }
}
