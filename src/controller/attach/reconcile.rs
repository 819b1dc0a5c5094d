//! The reconcile task of one volume. It reads the Volume, applies the changes that `plan` decides on, and sends notices to the nodes.
//!
//! A node is sent only state that was read from the API server after the node connected, and the reads are sequential. So the node never
//! receives an older state after a newer one, even if it switches replicas. It therefore never stages an admission that it has released.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::pace::Pace;
use super::plan::{self, Change, FenceReason, Wait};
use super::{DirectAttach, State};
use crate::controller::facts::{Facts, mapping_of};
use crate::model::volume::{MAPPED_INITIATORS, Volume};
use crate::model::workload::Pod;
use crate::model::{event, names, unheard_fences};
use crate::ops::Timeline;
use crate::ops::backoff::Backoff;
use crate::store::{Cluster, Error, Objects as _, time};

/// The minimum and maximum backoff after a request has failed, or its answer has contradicted the view.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(8));
/// For how long changes are collected for one write. Each conflict halves it, so that other writers cannot keep a large write out.
const TIME_FOR_CHECKS: Duration = Duration::from_secs(1);
/// How long a pod waits before it gets an Event. When a pod moves, the old node usually releases the volume sooner than this.
const EVENT_DELAY: Duration = Duration::from_secs(3);
/// How long a deleted Node has to release the volume after its last pod is gone. The machine may still be running and writing that pod's
/// data, because `kubectl drain` and autoscalers do not wait for completed pods or for DaemonSet pods.
const DELETED_GRACE: Duration = Duration::from_secs(60);

/// Reconciles the volume after each message on `wake_ups`. Returns when nothing is in progress any more.
pub(super) async fn run(
    direct: Arc<DirectAttach<impl Cluster>>,
    handle: String,
    mut wake_ups: mpsc::Receiver<()>,
) {
    let mut task = Task {
        direct: &direct,
        handle: &handle,
        admitting: HashMap::new(),
        fencing: HashMap::new(),
        waits: BTreeMap::new(),
        deleted: BTreeMap::new(),
        pace: Pace::default(),
        time_for_checks: TIME_FOR_CHECKS,
    };
    let mut backoff: Option<Backoff> = None;
    loop {
        if let Some(turn) = task.pace.next_turn() {
            sleep_until(turn).await;
        }
        let permit = direct.turns.acquire().await;
        // Discard a queued message, because this reconcile covers it too.
        let _ = wake_ups.try_recv();
        let outcome = task.reconcile().await;
        drop(permit);
        if let Err(error) = &outcome
            && backoff.is_none()
        {
            tracing::warn!(volume = handle, %error, "the admissions of the volume were not updated; this is tried again");
        }
        backoff = match outcome {
            Ok(Outcome::Done) => None,
            Ok(Outcome::Again) => continue,
            _ => backoff.or(Some(BACKOFF)),
        };
        let retry = backoff.as_mut().map(|b| Instant::now() + b.next_pause());
        match retry.or_else(|| task.next_due()) {
            Some(due) => drop(timeout_at(due, wake_ups.recv()).await),
            None if task.is_under_way() => drop(wake_ups.recv().await),
            None => {
                // A new task would begin with a new allowance.
                if let Some(rested) = task.pace.rested_at()
                    && timeout_at(rested, wake_ups.recv()).await.is_ok()
                {
                    continue;
                }
                // Messages are sent under this lock, so none can arrive between the check and the removal of the task.
                let mut state = direct.lock();
                if wake_ups.is_empty() {
                    state.tasks.remove(&handle);
                    return;
                }
            }
        }
    }
}

/// The names of a change's operation, and of the step that writes it.
fn names_of(change: &Change) -> (&'static str, &'static str) {
    match change {
        Change::Admit(..) => ("controller.admit", "volume.map"),
        Change::Keep(..) => ("controller.admit", "admission.keep"),
        Change::AddAddresses(..) => ("controller.update-admission", "admission.add-addresses"),
        Change::Convert(..) => ("controller.convert", "volume.convert"),
        Change::End(..) => ("controller.end-admission", "admission.end"),
        Change::Fence(..) => ("controller.release", "volume.unmap"),
    }
}

enum Outcome {
    Done,
    /// More may be due, but has to wait for the [`Pace`].
    Again,
    /// The view called for a change, but a fresh read from the API server contradicted it.
    Contradicted,
}

struct Task<'a, S> {
    direct: &'a DirectAttach<S>,
    handle: &'a str,
    /// The timelines of the admissions and fences that the agent has not completed yet, by node.
    admitting: HashMap<String, Timeline>,
    fencing: HashMap<String, Timeline>,
    /// The waiting pods by UID: when each began to wait, and the reason in its last Event.
    waits: BTreeMap<String, (Instant, Option<Wait>)>,
    /// The deleted Nodes that have an ending admission, each with the end of its grace period; `None` once that has expired.
    deleted: BTreeMap<String, Option<Instant>>,
    pace: Pace,
    time_for_checks: Duration,
}

impl<S: Cluster> Task<'_, S> {
    /// Plans again after each write. After a conflict, reads the volume again.
    async fn reconcile(&mut self) -> Result<Outcome, Error> {
        'read: loop {
            let connected_before = self.direct.lock().connections_made;
            let mut volume = self.direct.store.volumes().get(self.handle).await?;
            if let Some(volume) = &mut volume {
                self.direct.heal(volume).await;
            }
            let mut outcome = Outcome::Done;
            loop {
                let facts = self.direct.facts(self.handle, volume.as_ref());
                self.send_notices(volume.as_ref(), &facts, connected_before);
                self.finish_operations(volume.as_ref());
                self.note_deleted_nodes(volume.as_ref(), &facts);
                if let (Some(current), Outcome::Done) = (&volume, &outcome) {
                    self.pace.count(facts.nodes.len(), Instant::now());
                    let mut changes = plan::changes(current, &facts);
                    changes.retain(|change| !self.is_too_early(change));
                    let is_planned = !changes.is_empty();
                    let batch = self.verified(changes, &facts).await?;
                    if let Some((first, _)) = batch.first() {
                        // Dead nodes are fenced one by one, and should not each wait for a turn.
                        if self.pace.is_limited() && !first.goes_alone() {
                            outcome = Outcome::Again;
                        }
                        match self.write(batch, current, &facts).await {
                            Ok(written) => volume = Some(written),
                            Err(Error::Conflict(..)) if matches!(outcome, Outcome::Again) => {}
                            Err(Error::Conflict(..) | Error::NotFound(..)) => continue 'read,
                            Err(error) => return Err(error),
                        }
                        continue;
                    }
                    if is_planned {
                        outcome = Outcome::Contradicted;
                    }
                }
                self.report_waits(volume.as_ref(), &facts);
                if let Some(volume) = &volume {
                    self.report_holders(volume, &facts);
                }
                return Ok(outcome);
            }
        }
    }

    fn note_deleted_nodes(&mut self, volume: Option<&Volume>, facts: &Facts) {
        let (now, mut before) = (Instant::now(), std::mem::take(&mut self.deleted));
        for mapping in volume.iter().flat_map(|v| &v.status.mapped_initiators) {
            let node = &mapping.node_name;
            let is_ending = mapping.direct.as_ref().is_some_and(|direct| direct.ending);
            if is_ending && facts.node(node).object.is_none() {
                let end = before.remove(node).unwrap_or(Some(now + DELETED_GRACE));
                let end = end.filter(|end| *end > now);
                self.deleted.insert(node.clone(), end);
            }
        }
    }

    /// Whether the change would fence a deleted Node whose grace period has not expired yet.
    fn is_too_early(&self, change: &Change) -> bool {
        matches!(change, Change::Fence(node, FenceReason::NodeDeleted) if self.deleted.get(node) != Some(&None))
    }

    /// The first change that is still valid, and the valid ones that go with it.
    async fn verified(
        &self,
        changes: Vec<Change>,
        facts: &Facts,
    ) -> Result<Vec<(Change, Timeline)>, Error> {
        let mut batch: Vec<(Change, Timeline)> = Vec::new();
        let end = Instant::now() + self.time_for_checks;
        for change in changes {
            if !batch.is_empty() && Instant::now() >= end {
                break;
            }
            if !batch.iter().all(|(other, _)| change.goes_with(other)) {
                continue;
            }
            let (operation, _) = names_of(&change);
            let mut timeline = Timeline::start(operation, self.handle, Some(&self.direct.journal));
            match timeline
                .wait("observe", self.is_still_valid(&change, facts))
                .await
            {
                Ok(true) => batch.push((change, timeline)),
                Ok(false) => drop(timeline.end(Ok(()))),
                Err(error) => {
                    timeline.finish(Err(error.to_string()));
                    if batch.is_empty() {
                        return Err(error);
                    }
                    break;
                }
            }
        }
        Ok(batch)
    }

    /// Makes the changes in one write, and returns the updated volume.
    async fn write(
        &mut self,
        mut batch: Vec<(Change, Timeline)>,
        volume: &Volume,
        facts: &Facts,
    ) -> Result<Volume, Error> {
        let mut changed = volume.clone();
        for (change, _) in &batch {
            change.apply(
                &mut changed,
                crate::model::random_uuid().simple().to_string(),
            );
            // Include the node's addresses now, so that a new admission needs no second write.
            let node_ips = facts.node(change.node()).addresses;
            plan::add_addresses(&mut changed, change.node(), &node_ips);
        }
        let volumes = self.direct.store.volumes();
        let (first, timeline) = &mut batch[0];
        let write = async {
            match &*first {
                Change::Convert(..) => Box::pin(volumes.update_spec(changed)).await,
                // The node may still hold writes, even if its driver answers the agent.
                Change::Fence(_, reason)
                    if *reason != FenceReason::Released
                        && changed.condition(unheard_fences::CONDITION).is_none() =>
                {
                    let generation = changed.metadata.generation;
                    unheard_fences::carry(&mut changed.status, &[], generation, &time::now());
                    let fields = &[MAPPED_INITIATORS, "conditions"];
                    Box::pin(volumes.update_status_fields(changed, fields)).await
                }
                _ => {
                    volumes
                        .update_status_fields(changed, &[MAPPED_INITIATORS])
                        .await
                }
            }
        };
        let outcome = timeline.wait(names_of(first).1, write).await;
        self.time_for_checks = match outcome {
            Err(Error::Conflict(..)) => self.time_for_checks / 2,
            _ => TIME_FOR_CHECKS,
        };
        for (change, timeline) in &mut batch[1..] {
            timeline.record_wait(names_of(change).1);
        }
        for (change, timeline) in batch {
            self.note_outcome(&change, timeline, &outcome);
        }
        outcome
    }

    fn note_outcome(
        &mut self,
        change: &Change,
        timeline: Timeline,
        outcome: &Result<Volume, Error>,
    ) {
        let node = change.node().to_owned();
        match (outcome, change) {
            // Nothing was written, so discard the timeline. The volume will be planned again.
            (Err(Error::Conflict(..)), _) => drop(timeline.end(Ok(()))),
            (Err(error), _) => timeline.finish(Err(error.to_string())),
            (Ok(_), Change::Admit(..)) => drop(self.admitting.insert(node, timeline)),
            (
                Ok(_),
                Change::Keep(..) | Change::End(..) | Change::AddAddresses(..) | Change::Convert(..),
            ) => timeline.finish(Ok(())),
            (Ok(_), Change::Fence(_, reason)) => {
                if *reason != FenceReason::Released {
                    tracing::warn!(
                        volume = self.handle,
                        node,
                        ?reason,
                        "the node is fenced though it has not let go: what it has not synced is lost"
                    );
                }
                self.fencing.insert(node, timeline);
            }
        }
    }

    /// Verifies a change by reading its pod or Node from the API server. Otherwise a replica with a stale view could undo another's work.
    async fn is_still_valid(&self, change: &Change, facts: &Facts) -> Result<bool, Error> {
        let store = &self.direct.store;
        let known = facts.node(change.node());
        let is_live = |pod: Pod| {
            pod.is_live_on(known.object) && !(known.is_given_up && pod.is_deleted_by_force)
        };
        Ok(match change {
            Change::Admit(_, pod) | Change::Keep(_, pod) | Change::Convert(_, pod, _) => {
                store.pod(pod).await?.is_some()
            }
            Change::End(_, pods) => {
                for pod in pods {
                    if store.pod(pod).await?.is_some_and(is_live) {
                        return Ok(false);
                    }
                }
                true
            }
            Change::Fence(_, FenceReason::Released) | Change::AddAddresses(..) => true,
            Change::Fence(node, reason) => match (store.node(node).await?, reason) {
                (None, _) => true,
                (Some(node), FenceReason::GivenUp | FenceReason::Unheard) => !node.is_ready,
                (Some(node), _) => node.is_out_of_service,
            },
        })
    }

    /// Sends notices to the nodes that connected before the volume was read. A newer connection has already scheduled another reconcile.
    fn send_notices(&self, volume: Option<&Volume>, facts: &Facts, connected_before: u64) {
        let State {
            connections,
            bindings,
            ..
        } = &mut *self.direct.lock();
        for node in facts.nodes.keys() {
            if let Some(connection) = connections.get_mut(node)
                && connection.number <= connected_before
                && !connection.tell(
                    self.handle,
                    plan::notice(volume, facts, node),
                    bindings.waits(volume, facts, node),
                    facts.nodes[node].object,
                )
            {
                connections.remove(node);
            }
        }
    }

    /// Finishes the timelines of the admissions and fences that the agent has completed.
    fn finish_operations(&mut self, volume: Option<&Volume>) {
        let is_mapped = |node: &str| volume.is_some_and(|v| mapping_of(v, node).is_some());
        let is_published =
            |node: &str| volume.is_some_and(|v| v.is_published(&names::host_nqn(node)));
        let admitted = self
            .admitting
            .extract_if(|node, _| is_published(node) || !is_mapped(node));
        for (node, mut timeline) in admitted {
            timeline.record_wait("volume.await-admitted");
            timeline.finish(match is_published(&node) {
                true => Ok(()),
                false => Err("the admission has ended before the agent made it".into()),
            });
        }
        let fenced = self
            .fencing
            .extract_if(|node, _| !is_published(node) || is_mapped(node));
        for (_, mut timeline) in fenced {
            timeline.record_wait("volume.await-fenced");
            timeline.finish(Ok(()));
        }
    }

    /// Publishes an Event for each pod that has waited for `EVENT_DELAY`, and another one whenever the reason changes.
    fn report_waits(&mut self, volume: Option<&Volume>, facts: &Facts) {
        let mut before = std::mem::take(&mut self.waits);
        for user in &facts.users {
            let pod = &user.pod;
            let is_ours = facts.node(&pod.node).is_connected && !pod.is_terminating;
            let Some(wait) = plan::wait(volume, facts, user).filter(|_| is_ours) else {
                continue;
            };
            let (since, mut reported) =
                before.remove(&pod.id.uid).unwrap_or((Instant::now(), None));
            if since.elapsed() >= EVENT_DELAY && reported.as_ref() != Some(&wait) {
                let event = event::pod_waits(&pod.id, wait.reason, wait.message.clone());
                self.direct.store.publish_event(event);
                reported = Some(wait);
            }
            self.waits.insert(pod.id.uid.clone(), (since, reported));
        }
    }

    /// Publishes what nodes have said about their releases. Only this replica knows it, so it also tells the pods of other replicas.
    fn report_holders(&self, volume: &Volume, facts: &Facts) {
        for node in facts.nodes.keys() {
            let mut state = self.direct.lock();
            let connection = state.connections.get_mut(node);
            let Some(why) = connection.and_then(|c| c.still_held.remove(self.handle)) else {
                continue;
            };
            drop(state);
            let users = facts.users.iter();
            let waiting = users.filter(|user| plan::wait(Some(volume), facts, user).is_some());
            for event in event::still_held(volume, node, &why, waiting.map(|user| &user.pod.id)) {
                self.direct.store.publish_event(event);
            }
        }
    }

    /// The next time at which a pod's first Event is due, or the grace period of a deleted Node ends.
    fn next_due(&self) -> Option<Instant> {
        let unreported = self
            .waits
            .values()
            .filter(|(_, last_event)| last_event.is_none());
        let events = unreported.map(|(since, _)| *since + EVENT_DELAY);
        events.chain(self.deleted.values().flatten().copied()).min()
    }

    fn is_under_way(&self) -> bool {
        let has_operations = !(self.admitting.is_empty() && self.fencing.is_empty());
        has_operations || !self.waits.is_empty() || !self.deleted.is_empty()
    }
}
