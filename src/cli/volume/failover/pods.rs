//! Restarts the pods of volumes that fail over. Their mounts and caches belong to data that is gone.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::sync::mpsc;

use crate::cli::output::Output;
use crate::cli::volume::say;
use crate::controller::failovers::plan::{Failover, Plan};
use crate::controller::failovers::turn_of;
use crate::model::healing::Owners;
use crate::model::volume::failover::{PodRestart, Turn};
use crate::model::workload::{ClusterUpdate, Deletion, OUT_OF_SERVICE, Pod, Update};
use crate::store::kube::KubeStore;

const LIST_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct Restart {
    pod: Pod,
    pub(super) turn: Turn,
    /// The handles of its volumes that fail over.
    pub(super) volumes: Vec<String>,
}

impl Restart {
    /// Its entry in the intent; `None` for a pod that is spared.
    pub(super) fn entry(&self) -> Option<PodRestart> {
        Owners::Any
            .obstacle(&self.pod)
            .is_none()
            .then(|| PodRestart {
                pod: self.pod.id.clone(),
                turn: self.turn,
                volumes: self.volumes.clone(),
            })
    }

    /// What to know beforehand, if the failover cannot end without a person.
    pub(super) fn warning(&self) -> Option<String> {
        let why = Owners::Any.obstacle(&self.pod)?;
        let (id, node) = (&self.pod.id, &self.pod.node);
        (self.turn == Turn::First).then(|| {
            format!("! Pod {id} {why}, and has the zvol open on {node}. Nobody serves its volume until you have deleted that pod.")
        })
    }
}

/// Finds the pods to restart. Call it before the specs are written, so that no replacement is among them.
pub(super) async fn find(cluster: &KubeStore, plan: &Plan, off: &[String]) -> Result<Vec<Restart>> {
    let (sender, mut updates) = mpsc::unbounded_channel();
    let lists = async {
        let (mut pods, mut claims, mut bound) = (None, None, None);
        while pods.is_none() || claims.is_none() || bound.is_none() {
            match updates.recv().await? {
                ClusterUpdate::Pods(Update::All(all)) => pods = Some(all),
                ClusterUpdate::Claims(Update::All(all)) => claims = Some(BTreeMap::from_iter(all)),
                ClusterUpdate::PersistentVolumes(Update::All(all)) => {
                    bound = Some(BTreeMap::from_iter(all))
                }
                _ => {}
            }
        }
        Some((pods?, claims?, bound?))
    };
    let listed = tokio::select! {
        () = cluster.follow_workloads(move |update| drop(sender.send(update))) => None,
        listed = tokio::time::timeout(LIST_TIMEOUT, lists) => listed.ok().flatten(),
    };
    let (pods, claims, bound) = listed.context("pods, claims and PersistentVolumes were not listed in time; you may lack the right to list them")?;
    let restart = |(_, pod): (String, Pod)| {
        let handles: Vec<&String> = pod
            .claims
            .iter()
            .filter_map(|claim| Some(&bound.get(&claims.get(&claim.key)?.volume)?.handle))
            .collect();
        let own: Vec<&Failover> = plan
            .failovers
            .iter()
            .filter(|f| handles.contains(&&f.volume.metadata.name))
            .collect();
        let turn = own
            .iter()
            .filter_map(|failover| turn_of(&pod, failover, off))
            .min()?;
        Some(Restart {
            pod,
            turn,
            volumes: own.iter().map(|f| f.volume.metadata.name.clone()).collect(),
        })
    };
    Ok(pods.into_iter().filter_map(restart).collect())
}

/// Deletes the pods that a controller replaces, and names the others. Returns false if a deletion has failed.
pub(super) async fn delete(
    cluster: Option<&KubeStore>,
    restarts: &[Restart],
    output: Output,
) -> Result<bool> {
    let Some(cluster) = cluster else {
        return Ok(true);
    };
    let (mut is_fine, mut advice) = (true, BTreeSet::<String>::new());
    for Restart { pod, turn, .. } in restarts {
        let (id, node) = (&pod.id, &pod.node);
        advice.extend(match turn {
            Turn::Forced => Some(format!(
                "Kubernetes keeps the volumes attached to {node} until you run: kubectl taint node {node} {OUT_OF_SERVICE}=nodeshutdown:NoExecute \
                 (remove the taint when the host is back)"
            )),
            Turn::First => Some(format!(
                "The failover waits until no pod on {node} has the volume. If new pods keep it open there, run kubectl cordon {node}, and \
                 then this command again."
            )),
            Turn::Afterwards => None,
        });
        if let Some(why) = Owners::Any.obstacle(pod) {
            say(
                output,
                &format!("! Pod {id} on {node} {why}: delete it and create it again yourself."),
            )?;
            continue;
        }
        match cluster
            .delete_pod(
                id,
                if *turn == Turn::Forced {
                    Deletion::Forced
                } else {
                    Deletion::Graceful
                },
            )
            .await
        {
            // A controller may have been faster.
            Ok(_) => say(
                output,
                &format!("Pod {id} on {node} is deleted, so that it starts again."),
            )?,
            Err(error) => {
                is_fine = false;
                eprintln!("zvolt: pod {id} must still be deleted: {error}");
            }
        }
    }
    advice.iter().try_for_each(|line| say(output, line))?;
    Ok(is_fine)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_spared_pod_on_the_old_host_gets_a_warning() {
        let warns = |turn, owner: Option<&str>| {
            let pod = Pod {
                owner_kind: owner.map(String::from),
                ..Pod::default()
            };
            let volumes = Vec::new();
            Restart { pod, turn, volumes }.warning().is_some()
        };
        assert!(warns(Turn::First, None));
        assert!(!warns(Turn::First, Some("StatefulSet.apps")));
        assert!(!warns(Turn::Afterwards, None));
    }
}
