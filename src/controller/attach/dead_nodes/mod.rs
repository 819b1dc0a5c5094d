//! The failover policy (`--failover-after`). It gives up on a dead node: it deletes the node's pods, so that the node's admissions end and
//! are fenced.
//!
//! Nothing is stored, and each step can be repeated. If this process dies after deleting the pods, the node is still admitted, so the next
//! controller gives up on it again and fences it. If the node comes back in the meantime, it releases its volumes itself.

pub(super) mod ending;
mod metrics;
mod pods;
mod policy;
mod restart;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use prometheus_client::collector::Collector;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep_until, timeout_at};

use self::metrics::FailoverMetrics;
pub(super) use self::pods::GivenUp;
use self::pods::{NOT_EVICTED, Scope};
use self::policy::{LONGEST_GAP, LOOK_PERIOD, Nodes, Policy, Verdict};
use super::DirectAttach;
use crate::model::event::failover as event;
use crate::model::workload::{Deletion, PodRef};
use crate::ops::clock;
use crate::store::{Cluster, Error};

/// How many pods are deleted at a time. Deletions do not share this limit with admissions, because a webhook can make them slow.
const PARALLEL_DELETIONS: usize = 16;

/// The verdict on each node that is not Ready and has volumes.
type Verdicts = BTreeMap<String, Verdict>;

/// The failover policy of a controller.
#[derive(Debug)]
pub struct Failover {
    after: Duration,
    scope: Scope,
    verdicts: watch::Sender<Verdicts>,
}

impl Failover {
    /// The minimum of `--failover-after`, in seconds. An idle NFS client sends something only every 10 s, so nodes that fail together can
    /// appear to fail up to 10 s apart. The agents must report the last of them as lost before we give up on the first.
    pub const LEAST_SECONDS: u64 = 30;

    /// Creates a policy that gives up on a node once it has been dead for `after`.
    pub fn after(after: Duration) -> Self {
        let verdicts = watch::Sender::default();
        Self {
            after,
            scope: Scope::AllPods,
            verdicts,
        }
    }

    /// Limits the policy to the pods that Kubernetes has evicted, or that somebody has deleted.
    pub fn only_evicted(self) -> Self {
        Self {
            scope: Scope::EvictedPods,
            ..self
        }
    }

    /// Returns a collector that reports the verdicts in `/metrics`.
    pub fn metrics(&self) -> impl Collector + use<> {
        FailoverMetrics(self.verdicts.subscribe())
    }

    /// Applies the policy for as long as the future runs.
    pub(super) async fn run(self, direct: Arc<DirectAttach<impl Cluster>>) {
        // Wait until the view is complete. In a partial view, some of a pod's volumes could be missing.
        drop(direct.is_complete.subscribe().wait_for(|is| *is).await);
        // A failover time that somebody has chosen restarts the pods of every owner, which healing does not.
        let restarts_pods = direct.healing.is_none() || self.scope == Scope::AllPods;
        let task = Task {
            direct: direct.clone(),
            policy: Policy::new(self.after),
            failover: self,
            deletions: JoinSet::new(),
            deleting: HashSet::new(),
            skipped: HashSet::new(),
            turns: Arc::new(Semaphore::new(PARALLEL_DELETIONS)),
        };
        let restarts = async {
            if restarts_pods {
                restart::run(&direct).await;
            }
        };
        tokio::join!(task.run(), restarts);
    }
}

struct Task<S> {
    direct: Arc<DirectAttach<S>>,
    failover: Failover,
    policy: Policy,
    /// The running pod deletions, each of which returns its pod's UID. They run in the background, so that they never delay a poll.
    deletions: JoinSet<String>,
    /// The UIDs of the pods that are being deleted.
    deleting: HashSet<String>,
    /// The UIDs of the pods that stay on dead nodes, and have got an Event about that.
    skipped: HashSet<String>,
    turns: Arc<Semaphore>,
}

impl<S: Cluster> Task<S> {
    async fn run(mut self) {
        let mut changes = self.direct.view_changes.subscribe();
        loop {
            let (nodes, begun) = (self.nodes(), clock::now());
            let verdicts = self.poll(&nodes, begun).await.unwrap_or_else(|| {
                self.policy.forget();
                let absent = nodes.absent.keys().cloned();
                absent.map(|node| (node, Verdict::Waiting)).collect()
            });
            self.act(&nodes, verdicts);
            let next = begun + LOOK_PERIOD;
            let next = self
                .policy
                .next_deadline(begun)
                .map_or(next, |d| d.min(next));
            loop {
                tokio::select! {
                    () = sleep_until(next.into()), if !nodes.absent.is_empty() => break,
                    _ = changes.changed() => if self.nodes().absent != nodes.absent { break },
                    Some(Ok(uid)) = self.deletions.join_next() => drop(self.deleting.remove(&uid)),
                }
            }
        }
    }

    fn nodes(&self) -> Nodes {
        pods::nodes(&self.direct.lock().view)
    }

    /// Reads the agents' reports, and returns the verdict on each absent node; `None` if no node is absent, or the API server does not
    /// answer.
    ///
    /// It lists the Leases instead of watching them, because a watch does not show when the API server is unreachable.
    async fn poll(&mut self, nodes: &Nodes, begun: Instant) -> Option<Verdicts> {
        if nodes.absent.is_empty() {
            return None;
        }
        let (store, policy) = (&self.direct.store, &mut self.policy);
        let poll = async {
            let renewals = store.connection_reports().await?;
            let mut verdicts = policy.observe(nodes, renewals, (begun, clock::now()));
            for (name, verdict) in verdicts.iter_mut().filter(|(_, v)| **v == Verdict::GivenUp) {
                // Read the Node again, because the watch may have missed that it is Ready again.
                if !pods::is_still_absent(&nodes.absent[name], store.node(name).await?) {
                    *verdict = Verdict::Waiting;
                }
            }
            Ok::<_, Error>(verdicts)
        };
        let outcome = timeout_at((begun + LONGEST_GAP).into(), poll).await.ok()?;
        let failed = |error: &Error| tracing::debug!(%error, "failover begins to count anew");
        outcome.inspect_err(failed).ok()
    }

    /// Reports new verdicts. For each node that is given up, deletes its pods and schedules a reconcile of its volumes, which fences it.
    fn act(&mut self, nodes: &Nodes, verdicts: Verdicts) {
        let direct = self.direct.clone();
        let previous_verdicts = self.failover.verdicts.send_replace(verdicts.clone());
        let mut state = direct.lock();
        let lasts = |node: &String, given_up: &mut GivenUp| given_up.lasts(nodes.absent.get(node));
        state.given_up.retain(lasts);
        let skipped_before = std::mem::take(&mut self.skipped);
        for (node, verdict) in &verdicts {
            let is_new_verdict = previous_verdicts.get(node) != Some(verdict);
            if is_new_verdict {
                tracing::warn!(
                    node,
                    failover = verdict.name(),
                    "a node with volumes is not Ready"
                );
            }
            if is_new_verdict && *verdict == Verdict::Withheld {
                let most = policy::most_at_once(nodes.count);
                let event = event::withheld(node, most, nodes.count);
                direct.store.publish_event(event);
            }
            if *verdict != Verdict::GivenUp {
                continue;
            }
            let earlier = state.given_up.remove(node);
            let plan = pods::plan(&state.view, node, earlier.as_ref(), self.failover.scope);
            // Kubernetes usually evicts a pod a few seconds after the verdict, so that is no reason for a warning.
            for (pod, why) in plan.left.iter().filter(|(_, why)| why != NOT_EVICTED) {
                self.skipped.insert(pod.uid.clone());
                if !skipped_before.contains(&pod.uid) {
                    direct.store.publish_event(event::skipped(pod, node, why));
                }
            }
            for pod in plan.deleted {
                if self.deleting.insert(pod.uid.clone()) {
                    let deletion = delete(direct.clone(), pod, node.clone(), self.failover.after);
                    let deletion_limit = self.turns.clone();
                    self.deletions.spawn(async move {
                        let _permit = deletion_limit.acquire().await;
                        deletion.await
                    });
                }
            }
            let has_changed = earlier.as_ref() != Some(&plan.given_up);
            state.given_up.insert(node.clone(), plan.given_up);
            if has_changed {
                for handle in state.view.volumes_of_node(node) {
                    direct.wake(&mut state, handle);
                }
            }
        }
    }
}

/// Force-deletes a pod unless its node is Ready again, and returns the pod's UID. A failed deletion is retried after the next poll.
async fn delete(
    direct: Arc<DirectAttach<impl Cluster>>,
    pod: PodRef,
    node: String,
    after: Duration,
) -> String {
    let is_back = direct.lock().view.node(&node).is_some_and(|n| n.is_ready);
    if is_back {
        return pod.uid;
    }
    match direct.store.delete_pod(&pod, Deletion::Forced).await {
        Ok(true) => (direct.store).publish_event(event::failed_over(&pod, &node, after)),
        Ok(false) => {}
        Err(error) => {
            tracing::warn!(%pod, node, %error, "a pod of a dead node was not deleted; this is tried again");
        }
    }
    pod.uid
}
