//! Fails volumes over to their copies.
//!
//! The agents of the new places check a request first. The point of no return is the first change of an owner.
//!
//! A request writes its intent into one of the volumes, the holder. Any controller, and the command itself, then gives each volume its new
//! owner. All write in the same order and read again at the first conflict, so they need no leader. The holder comes last, because a
//! controller of an older release drops the intent when it writes that volume after its arrival.

mod cancel;
pub mod check;
pub mod plan;
mod steps;
mod task;
#[cfg(test)]
mod tests;

pub use self::cancel::cancel;
use self::plan::{Plan, Request};
use self::steps::Situation;
pub use self::steps::{POD_PATIENCE, may_lose_writes, turn_of};
pub(super) use self::task::Failovers;
pub use self::task::PodDeleter;
use super::requests::{Observed, Result, is_stored, refuse, write};
use crate::model::storage_node::StorageNode;
use crate::model::volume::Volume;
use crate::model::volume::failover::{FailoverIntent, PodRestart};
use crate::model::workload::PodRef;
use crate::store::{self, Objects, Store, time};

/// The most bytes of intents in one Volume. etcd takes objects of up to 1.5 MiB.
const MOST_BYTES: usize = 1 << 20;

/// A failover that was asked for.
#[derive(Debug)]
pub struct Requested {
    /// The volumes, each with the time up to which its data is kept.
    pub plan: Plan,
    /// Whether a controller can finish it. That is not so if the definitions are too old for the intent, or if it is too large.
    pub is_recorded: bool,
    intent: FailoverIntent,
}

/// Repeats [`record`] as the command does, but without the copies in the pools of this machine.
#[cfg(test)]
pub async fn request(
    store: &impl Store,
    setting: &super::requests::Setting,
    request: &Request,
    pods: &[PodRestart],
) -> Result<Requested> {
    loop {
        let seen = Observed::read(store, setting).await?;
        if let Some(requested) = record(store, &seen, request, pods).await? {
            return Ok(requested);
        }
    }
}

/// Plans a failover, and records it together with the pods to restart. `None` means that the caller must read the volumes again.
pub async fn record(
    store: &impl Store,
    seen: &Observed,
    request: &Request,
    pods: &[PodRestart],
) -> Result<Option<Requested>> {
    let plan = plan::plan(seen, request)?;
    if let Some(why) = plan.obstacle(seen) {
        refuse!("nothing was changed: {why}");
    }
    let last_report = |node: &String| {
        seen.host(node)
            .map(|host| host.status.observed_at.clone())
            .unwrap_or_default()
    };
    let mut intent = FailoverIntent {
        requested_at: time::now(),
        hosts_off: request.host_is_off.clone(),
        last_reports: request.host_is_off.iter().map(last_report).collect(),
        pods: pods.to_vec(),
        is_forced: request.is_forced,
        ..FailoverIntent::default()
    };
    let mut holder = None;
    for failover in &plan.failovers {
        let before = seen.find(&failover.volume.metadata.name)?;
        intent.members.push(steps::member(before, failover));
        // A Volume that the store lacks is created with its new owner.
        holder = Some(if is_stored(before) {
            before
        } else {
            &failover.volume
        });
    }
    let has_work = !pods.is_empty() || plan.failovers.iter().any(|f| f.needs_write);
    let mut is_recorded = true;
    if let Some(mut holder) = holder.filter(|_| has_work).cloned() {
        let held = &mut holder.spec.failovers;
        held.retain(|old| !steps::replaces(&intent, old));
        held.push(intent.clone());
        is_recorded = held.len() <= FailoverIntent::MOST
            && intent.members.len().max(pods.len()) <= FailoverIntent::MOST_ENTRIES
            && serde_json::to_vec(held).is_ok_and(|bytes| bytes.len() <= MOST_BYTES);
        match write(store, is_recorded.then_some(holder)).await {
            Ok(true) => {}
            Ok(false) => return Ok(None),
            Err(error) if error.needs_newer_chart() => is_recorded = false,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(Some(Requested {
        plan,
        is_recorded,
        intent,
    }))
}

impl Requested {
    /// Gives the volumes their new owners, as a controller would. This works even if the intent could not be recorded. Returns the
    /// volumes that are left out, because they have changed since the request, or it was cancelled.
    pub async fn reassign(&self, store: &impl Store) -> Result<Vec<String>, store::Error> {
        let holder = self.intent.members.last().filter(|_| self.is_recorded);
        let holder = holder.map(|holder| holder.name.as_str());
        // The administrator has only just said which hosts are off, so their reports are not consulted.
        let volumes = reassign(store, &self.intent, &[], holder).await?;
        self.forget_pods(store, &[]).await?;
        Ok(Situation {
            intent: &self.intent,
            volumes: &volumes,
            hosts: &[],
            now: &time::now(),
        }
        .left_out())
    }

    /// Notes that the caller has dealt with these pods. Call it only after [`Self::reassign`].
    pub async fn forget_pods(
        &self,
        store: &impl Store,
        pods: &[PodRef],
    ) -> Result<(), store::Error> {
        match self.intent.members.last() {
            Some(holder) => note_progress(store, &holder.name, &self.intent, pods).await,
            None => Ok(()),
        }
    }
}

/// Writes the new owners. Returns all volumes as they are afterwards. Nothing begins once the `holder` has lost the intent.
async fn reassign(
    store: &impl Store,
    intent: &FailoverIntent,
    hosts: &[StorageNode],
    holder: Option<&str>,
) -> Result<Vec<Volume>, store::Error> {
    loop {
        let listed = store.volumes().list().await?;
        let seen = Situation {
            intent,
            volumes: &listed.objects,
            hosts,
            now: &time::now(),
        };
        let is_held = holder.is_none_or(|name| {
            let holder = listed.objects.iter().filter(|v| v.metadata.name == name);
            holder
                .flat_map(|v| &v.spec.failovers)
                .any(|held| held.requested_at == intent.requested_at && !held.is_reassigned)
        });
        let mut changed = match is_held || seen.has_begun() {
            true => seen.reassignments(),
            false => Vec::new(),
        };
        changed.retain(|volume| !listed.unreadable.contains(&volume.metadata.name));
        if changed.is_empty() {
            return Ok(listed.objects);
        }
        write(store, changed).await?;
    }
}

/// Notes in the holder that the volumes are reassigned, and that these pods are dealt with. The intent ends with its last pod.
async fn note_progress(
    store: &impl Store,
    holder: &str,
    intent: &FailoverIntent,
    pods: &[PodRef],
) -> Result<(), store::Error> {
    let identity = |intent: &FailoverIntent| {
        let members = intent
            .members
            .iter()
            .map(|m| (m.name.clone(), m.arrival, m.to.clone()));
        (
            intent.requested_at.clone(),
            intent.hosts_off.clone(),
            Vec::from_iter(members),
        )
    };
    while let Some(mut volume) = store.volumes().get(holder).await? {
        let before = volume.spec.failovers.clone();
        volume.spec.failovers.retain_mut(|held| {
            if identity(held) != identity(intent) {
                return true;
            }
            held.is_reassigned = true;
            held.members.iter_mut().for_each(|m| m.rebuilt.clear());
            held.pods.retain(|restart| !pods.contains(&restart.pod));
            !held.pods.is_empty()
        });
        if volume.spec.failovers == before || write(store, [volume]).await? {
            break;
        }
    }
    Ok(())
}
