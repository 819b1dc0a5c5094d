//! A controller's task for the intents of failovers. While there is none, it sends no request.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::check::{Purpose, check};
use super::steps::{POD_PATIENCE, PodStep, Situation};
use super::{note_progress, reassign};
use crate::controller::healing::plan::may_delete;
use crate::model::event;
use crate::model::healing::Owners;
use crate::model::storage_node::StorageNode;
use crate::model::volume::Volume;
use crate::model::volume::failover::FailoverIntent;
use crate::model::workload::{Deletion, PodRef};
use crate::store::{Cluster, Error, Objects, Store, time};

/// The shortest time between two looks at the intents. Each lists all volumes.
const PAUSE: Duration = Duration::from_secs(2);

type Deleting = Pin<Box<dyn Future<Output = Result<(), Error>> + Send>>;

/// Deletes the pods of failovers. Only a controller that may delete pods gets one.
pub struct PodDeleter(pub(super) Box<dyn Fn(PodRef, Deletion) -> Deleting + Send + Sync>);

impl PodDeleter {
    /// Deletes pods of this cluster, except those that the command would spare.
    pub fn of(cluster: Arc<impl Cluster>) -> Self {
        Self(Box::new(move |id, deletion| {
            let cluster = cluster.clone();
            Box::pin(async move {
                let pod = cluster.pod(&id).await?;
                if pod.is_some_and(|pod| may_delete(&pod, &Owners::Any, deletion))
                    && cluster.delete_pod(&id, deletion).await?
                {
                    tracing::warn!(pod = %id, "the pod is deleted, because its volume has failed over");
                }
                Ok(())
            })
        }))
    }
}

impl fmt::Debug for PodDeleter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PodDeleter")
    }
}

/// The Volumes that hold intents, each with the members of those.
#[derive(Debug, Default)]
pub(in crate::controller) struct Failovers(watch::Sender<BTreeMap<String, BTreeSet<String>>>);

impl Failovers {
    pub(in crate::controller) fn notice(&self, name: &str, volume: Option<&Volume>) {
        let intents = volume.map_or(&[][..], |volume| &volume.spec.failovers);
        self.0.send_if_modified(|holders| {
            if intents.is_empty() {
                holders.remove(name);
                return holders.values().any(|members| members.contains(name));
            }
            let members = intents.iter().flat_map(|intent| &intent.members);
            holders.insert(name.to_owned(), members.map(|m| m.name.clone()).collect());
            true
        });
    }

    pub(in crate::controller) async fn run(&self, store: &impl Store, pods: Option<&PodDeleter>) {
        let mut changes = self.0.subscribe();
        changes.mark_changed();
        while changes.changed().await.is_ok() {
            let holders = Vec::from_iter(changes.borrow_and_update().keys().cloned());
            for holder in &holders {
                let next = advance(store, holder, pods).await.unwrap_or_else(|error| {
                    tracing::warn!(volume = holder, %error, "a failover is not finished: this is tried again");
                    NextLook::Soon
                });
                if next == NextLook::Soon {
                    changes.mark_changed();
                }
            }
            if !holders.is_empty() {
                sleep_until(Instant::now() + PAUSE).await;
            }
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NextLook {
    Soon,
    AfterChange,
}

/// The intent without the members that could not fail over any more.
async fn check_again(
    store: &impl Store,
    intent: &FailoverIntent,
    hosts: &[StorageNode],
) -> Result<FailoverIntent, Error> {
    let mut checked = intent.clone();
    if intent.is_reassigned {
        return Ok(checked);
    }
    let volumes = &store.volumes().list().await?.objects;
    let seen = Situation {
        intent,
        volumes,
        hosts,
        now: &time::now(),
    };
    if seen.needs_check() {
        for (volume, why) in check(store, &seen.failovers(), &[], Purpose::Failover)
            .await?
            .obstacles
        {
            tracing::warn!(volume, why, "it cannot fail over");
            checked.members.retain(|member| member.name != volume);
        }
    }
    Ok(checked)
}

/// Does what can be done now for the intents that this Volume holds.
pub(super) async fn advance(
    store: &impl Store,
    name: &str,
    pods: Option<&PodDeleter>,
) -> Result<NextLook, Error> {
    let Some(holder) = store.volumes().get(name).await? else {
        return Ok(NextLook::AfterChange);
    };
    // An agent may create the Volume of an import, and a backup tool any. Neither speaks for the administrator, and neither can know
    // the UID that the Volume will get.
    let is_trusted = !holder.is_imported() && !holder.is_restored();
    let mut outcome = Ok(());
    let mut next = NextLook::AfterChange;
    // If two name the same volume, the later word counts.
    for intent in holder.spec.failovers.iter().rev() {
        let hosts = store.storage_nodes().list().await?.objects;
        let is_own = intent
            .members
            .iter()
            .any(|member| member.uid == holder.metadata.uid);
        let volumes = match is_trusted || is_own {
            true => {
                let checked = check_again(store, intent, &hosts).await?;
                reassign(store, &checked, &hosts, Some(name)).await?
            }
            false => Vec::new(),
        };
        let seen = Situation {
            intent,
            volumes: &volumes,
            hosts: &hosts,
            now: &time::now(),
        };
        let left_out = seen.left_out();
        if !intent.is_reassigned && !left_out.is_empty() {
            tracing::warn!(volumes = ?left_out, requested = intent.requested_at, "these volumes do not fail over, because the request is outdated: run zvolt volume failover again if they should");
            for volume in volumes
                .iter()
                .filter(|v| left_out.contains(&v.metadata.name))
            {
                store.publish_event(event::of_dropped_failover(volume, &intent.requested_at));
            }
        }
        let mut done = Vec::new();
        for restart in &intent.pods {
            let dealt_with = match (pods, seen.pod_step(restart)) {
                (None, _) | (_, PodStep::Forget) => Ok(()),
                // An agent of an older release cannot remove its finalizer from a Volume that has an intent.
                (_, PodStep::Wait) if holder.is_deleting() => {
                    tracing::warn!(pod = %restart.pod, "unless healing is on, delete this pod once its volume has failed over");
                    Ok(())
                }
                (_, PodStep::Wait) => {
                    if !seen.is_older_than(POD_PATIENCE) {
                        next = NextLook::Soon;
                    }
                    continue;
                }
                (Some(pods), PodStep::Delete(deletion)) => {
                    pods.0(restart.pod.clone(), deletion).await
                }
            };
            // A webhook that protects one pod must not hold up the others.
            outcome = outcome.and(dealt_with.map(|()| done.push(restart.pod.clone())));
        }
        note_progress(store, name, intent, &done).await?;
    }
    outcome.map(|()| next)
}
