//! Marks the admissions whose mounts have failed, and deletes the pods of dead mounts.
//!
//! Only the replica to which a node is connected hears its reports. It acts once on each. Whatever fails or has to wait is taken up again
//! with the next, which comes within seconds.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use super::plan::fault_of;
use super::{DirectAttach, State};
use crate::channel::notice::MountReport;
use crate::controller::healing::plan::{self, FORGOTTEN_AFTER, Situation, Step};
use crate::model::event::{Event, healing as event};
use crate::model::healing::{Cause, RESTARTS, Restarts};
use crate::model::storage_node::{PoolStatus, StorageNode};
use crate::model::volume::{MAPPED_INITIATORS, Volume};
use crate::model::workload::{Deletion, PodRef};
use crate::ops::clock;
use crate::store::{Cluster, Error, Objects as _, time};

/// How many pods that this replica has deleted may be terminating at a time.
const PARALLEL_PODS: usize = 8;
/// A pod that takes longer to terminate no longer holds up the others.
const TERMINATION: Duration = Duration::from_secs(120);
/// How long after a question its answer allows a deletion.
const CONFIRMATION: Duration = Duration::from_secs(10);

/// What a replica remembers of its own restarts.
#[derive(Debug, Default)]
pub(super) struct Recent {
    deleted: Vec<(PodRef, Instant)>,
    /// The counts by volume. An agent of an older release drops them from the Volume, and there would be no pauses.
    counts: HashMap<String, Restarts>,
}

/// What a node and this replica have said about one mount.
#[derive(Debug, Default)]
pub(super) struct Exchange {
    /// The report that has not been acted on yet.
    pub(super) report: Option<MountReport>,
    /// The number and the time of the last question.
    pub(super) asked: Option<(u64, Instant)>,
    /// The reason in the last Event `HealingWithheld`.
    pub(super) withheld: String,
}

impl State {
    fn allowance(&mut self) -> usize {
        let deleted = &mut self.healed.deleted;
        deleted.retain(|(pod, at)| clock::since(*at) < TERMINATION && self.view.has_pod(pod));
        PARALLEL_PODS.saturating_sub(deleted.len())
    }

    fn exchange(&mut self, node: &str, handle: &str) -> Option<&mut Exchange> {
        self.connections.get_mut(node)?.mounts.get_mut(handle)
    }
}

impl<S: Cluster> DirectAttach<S> {
    /// Acts on the new reports about a volume, and keeps `volume` up to date. An error must not hold up the volume's admissions: definitions
    /// of an older release refuse every mark.
    pub(super) async fn heal(&self, volume: &mut Volume) {
        let handle = volume.metadata.name.clone();
        let mapped = volume.status.mapped_initiators.iter();
        let reports = mapped.filter_map(|mapping| {
            let mut state = self.lock();
            let exchange = state.exchange(&mapping.node_name, &handle)?;
            let report = exchange.report.take()?;
            let asked = exchange
                .asked
                .filter(|(number, _)| *number == report.question);
            Some((
                mapping.node_name.clone(),
                report,
                asked.map(|(_, at)| at + CONFIRMATION),
            ))
        });
        let reports: Vec<_> = reports.collect();
        for (node, report, confirmed_until) in reports {
            match Box::pin(self.act_on(volume, &node, &report, confirmed_until)).await {
                Ok(()) | Err(Error::Conflict(..) | Error::NotFound(..)) => {}
                Err(error) => {
                    tracing::warn!(volume = handle, node, %error, "a mount that has failed is not replaced yet; this is tried again");
                }
            }
        }
    }

    async fn act_on(
        &self,
        volume: &mut Volume,
        node: &str,
        report: &MountReport,
        confirmed_until: Option<Instant>,
    ) -> Result<(), Error> {
        let handle = volume.metadata.name.clone();
        let pool = self.pool_of(volume).await?;
        let facts = self.facts(&handle, Some(volume));
        let volumes = self.store.volumes();
        // The longest way is a mark, a count and a deletion.
        for _ in 0..3 {
            let mut changed = volume.clone();
            if changed.status.restarts.is_none() {
                changed.status.restarts = self
                    .lock()
                    .healed
                    .counts
                    .get(&handle)
                    .cloned()
                    .map(Box::new);
            }
            let seen = Situation {
                node,
                report,
                is_confirmed: is_ahead(confirmed_until),
                owners: self.healing.as_ref(),
                pool: pool.as_ref(),
                allowance: self.lock().allowance(),
                now: clock::timestamp().as_second(),
            };
            match plan::next(&changed, &facts, &seen) {
                Some(Step::Mark(fault)) => {
                    let known = fault_of(volume, node).map(|fault| fault.cause);
                    plan::mark(&mut changed, node, fault.clone());
                    *volume = volumes
                        .update_status_fields(changed, &[MAPPED_INITIATORS])
                        .await?;
                    if let Some(fault) = fault.filter(|fault| Some(fault.cause) != known) {
                        tracing::warn!(volume = handle, node, cause = ?fault.cause, "a mount has failed");
                        self.publish(event::marked(volume, node, &fault));
                        // The mark makes the agent look at its pools. By the node's next report, we know whether this one is full.
                        break;
                    }
                    continue;
                }
                Some(Step::Count(restarts)) => {
                    changed.status.restarts = Some(Box::new(restarts.clone()));
                    *volume = volumes.update_status_fields(changed, &[RESTARTS]).await?;
                    let counts = &mut self.lock().healed.counts;
                    counts.retain(|_, old| {
                        time::seconds(&old.last) > Some(seen.now - FORGOTTEN_AFTER)
                    });
                    counts.insert(handle.clone(), restarts);
                    continue;
                }
                Some(Step::Ask) => {
                    if let Some(connection) = self.lock().connections.get_mut(node) {
                        connection.ask(&handle);
                    }
                }
                Some(Step::Delete(pods, cause)) => {
                    let outcome = self.restart(&handle, &pods, cause, confirmed_until).await;
                    if let Err(error) = &outcome {
                        self.withhold(volume, node, format!("a pod cannot be deleted: {error}"));
                    }
                    outcome?;
                }
                Some(Step::Withhold(why)) => self.withhold(volume, node, why),
                None => {}
            }
            break;
        }
        Ok(())
    }

    async fn pool_of(&self, volume: &Volume) -> Result<Option<PoolStatus>, Error> {
        let host = &volume.spec.owner_node;
        if self.store.agents().borrow().is_down(host) {
            return Ok(None);
        }
        let name = StorageNode::new(host).metadata.name;
        let found = self.store.storage_nodes().get(&name).await?;
        let mut pools = found.into_iter().flat_map(|host| host.status.pools);
        Ok(pools.find(|pool| pool.name == volume.spec.pool))
    }

    async fn restart(
        &self,
        handle: &str,
        pods: &[PodRef],
        cause: Cause,
        confirmed_until: Option<Instant>,
    ) -> Result<(), Error> {
        // Read the pods again, because the watch may have missed that one has opted out or lost its owner.
        for id in pods {
            let both = self.store.pod(id).await?.zip(self.healing.as_ref());
            if both.is_none_or(|(pod, owners)| !plan::may_delete(&pod, owners, Deletion::Graceful))
            {
                return Ok(());
            }
        }
        for pod in pods {
            if !is_ahead(confirmed_until) || !self.book_deletion(pod) {
                break;
            }
            let outcome = self.store.delete_pod(pod, Deletion::Graceful).await;
            if outcome.is_err() {
                // A webhook that protects this pod must not use up the turns of all others.
                self.lock()
                    .healed
                    .deleted
                    .retain(|(booked, _)| booked != pod);
            }
            if outcome? {
                tracing::warn!(%pod, volume = handle, ?cause, "the pod is deleted, because its mount is dead");
                self.store
                    .publish_event(event::restarted(pod, handle, cause));
            }
        }
        Ok(())
    }

    /// Returns false if the tasks of other volumes have used up the allowance since the plan was made.
    fn book_deletion(&self, pod: &PodRef) -> bool {
        let mut state = self.lock();
        let is_allowed = state.allowance() > 0;
        if is_allowed {
            state.healed.deleted.push((pod.clone(), clock::now()));
        }
        is_allowed
    }

    fn withhold(&self, volume: &Volume, node: &str, why: String) {
        let mut state = self.lock();
        let exchange = state.exchange(node, &volume.metadata.name);
        if let Some(exchange) = exchange.filter(|exchange| exchange.withheld != why) {
            let pods = fault_of(volume, node).map_or(&[][..], |fault| &fault.pods);
            self.publish(event::withheld(volume, node, pods, &why));
            exchange.withheld = why;
        }
    }

    fn publish(&self, events: Vec<Event>) {
        for event in events {
            self.store.publish_event(event);
        }
    }
}

fn is_ahead(moment: Option<Instant>) -> bool {
    moment.is_some_and(|moment| clock::now() < moment)
}
