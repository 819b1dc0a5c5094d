//! Decides what follows from a node's report about its mount. Pure.
//!
//! Deleting a healthy pod is worse than leaving a dead one, because a deletion ignores disruption budgets. So every doubt ends in waiting.

use std::time::{Duration, UNIX_EPOCH};

use crate::channel::notice::MountReport;
use crate::controller::facts::{Facts, mapping_of};
use crate::model::healing::{Cause, MountFault, Owners, Restarts};
use crate::model::storage_node::PoolStatus;
use crate::model::volume::{MappedInitiator, Provisioning, Volume};
use crate::model::workload::{Deletion, Pod, PodRef};
use crate::store::time;

/// The pause after the first restart, in seconds. It doubles with each further one.
const FIRST_PAUSE: i64 = 30;
const LONGEST_PAUSE: i64 = 6 * 3600;
/// After so many seconds without a restart, the count begins anew.
pub const FORGOTTEN_AFTER: i64 = 24 * 3600;
/// The nodes of a shared volume report one outage within so many seconds. Their restarts count as one.
const SAME_OUTAGE: i64 = 60;
/// A thin volume in a pool with fewer free bytes would fail again at once. A thick one fails only if there are none.
const LEAST_ROOM: u64 = 16 << 20;

/// The inputs of the plan, other than the Volume and its users.
#[derive(Debug, Clone)]
pub struct Situation<'a> {
    pub node: &'a str,
    pub report: &'a MountReport,
    /// Whether the report answers a question that this controller has just asked.
    pub is_confirmed: bool,
    /// `None` if healing is off.
    pub owners: Option<&'a Owners>,
    /// The volume's pool; `None` unless a running agent reports it.
    pub pool: Option<&'a PoolStatus>,
    /// How many more pods may be deleted now.
    pub allowance: usize,
    /// Seconds since 1970.
    pub now: i64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Writes or removes the mark of the admission. Plan again afterwards.
    Mark(Option<MountFault>),
    /// Counts a restart before it begins, so that neither a crash nor a second replica can make one for free. Plan again afterwards.
    Count(Restarts),
    /// Has the node look at the mount once more.
    Ask,
    /// Deletes these pods, with their grace period.
    Delete(Vec<PodRef>, Cause),
    /// Says why nothing is done.
    Withhold(String),
}

/// The next step; `None` if there is nothing to do until the next report.
pub fn next(volume: &Volume, facts: &Facts, seen: &Situation<'_>) -> Option<Step> {
    let mapping = mapping_of(volume, seen.node)?;
    let direct = mapping.direct.as_ref().filter(|d| d.id == seen.report.id)?;
    let marked = direct.fault.as_deref();
    let Some(cause) = seen.report.state.cause else {
        // An NFS root can come back, and a pod gets a new mount when its node reboots.
        return marked.map(|_| Step::Mark(None));
    };
    // A node speaks only for its own pods of this volume, whatever it names.
    let mut pods: Vec<&Pod> = facts.users.iter().map(|user| &user.pod).collect();
    pods.retain(|pod| pod.node == seen.node && seen.report.state.pods.contains(&pod.id.uid));
    let same = marked.filter(|fault| fault.cause == cause);
    let fault = MountFault {
        cause,
        since: same.map_or_else(|| timestamp(seen.now), |fault| fault.since.clone()),
        pods: pods.iter().map(|pod| pod.id.clone()).collect(),
    };
    if marked.is_none() && pods.is_empty() {
        // kubelet can leave the dead mount of a deleted pod behind, beside the new mount of a healthy one.
        if !cause.is_of_filesystem() {
            return None;
        }
        // Such a mark ends the admission at once, and the waiting pod gets the next. Only the pauses keep that from becoming a loop.
        facts.user_on(seen.node)?;
        return Some(match permission(volume, mapping, &fault, seen) {
            Err(why) => Step::Withhold(why),
            Ok(Some(restarts)) => Step::Count(restarts),
            Ok(None) => Step::Mark(Some(fault)),
        });
    }
    if marked != Some(&fault) {
        return Some(Step::Mark(Some(fault)));
    }
    pods.retain(|pod| !pod.is_terminating);
    if pods.is_empty() || !cause.is_dead() {
        return None;
    }
    let Some(owners) = seen.owners else {
        return Some(Step::Withhold(
            "healing is off, so delete its pods yourself".into(),
        ));
    };
    // The mount ends only with its last pod, so the successors of the others could not start.
    if let Some((pod, why)) = pods
        .iter()
        .find_map(|pod| Some((&pod.id, owners.obstacle(pod)?)))
    {
        return Some(Step::Withhold(format!(
            "pod {pod} {why}; delete that pod yourself"
        )));
    }
    match permission(volume, mapping, &fault, seen) {
        Err(why) => Some(Step::Withhold(why)),
        Ok(_) if seen.allowance == 0 => None,
        Ok(_) if !seen.is_confirmed => Some(Step::Ask),
        Ok(Some(restarts)) => Some(Step::Count(restarts)),
        Ok(None) => {
            let first = pods.iter().take(seen.allowance);
            Some(Step::Delete(
                first.map(|pod| pod.id.clone()).collect(),
                cause,
            ))
        }
    }
}

/// Whether a controller may delete this pod, whose mount is dead for whatever cause. Only force adds anything to a deletion that is under
/// way.
pub fn may_delete(pod: &Pod, owners: &Owners, deletion: Deletion) -> bool {
    owners.obstacle(pod).is_none() && (deletion == Deletion::Forced || !pod.is_terminating)
}

/// Says why the mount cannot be replaced now. If it can, returns the new count, unless this restart is counted already.
fn permission(
    volume: &Volume,
    mapping: &MappedInitiator,
    fault: &MountFault,
    seen: &Situation<'_>,
) -> Result<Option<Restarts>, String> {
    check_served(volume, seen.pool)?;
    let seconds = |text: &str| time::seconds(text).unwrap_or(0);
    let admitted = seconds(&mapping.attached_at);
    let since = seconds(&fault.since);
    let counted = |count| Restarts {
        count,
        // The other two times may come from a replica whose clock is ahead. The new count must cover them all the same.
        last: timestamp(seen.now.max(admitted).max(since)),
    };
    let is_recent = |restarts: &&Restarts| seen.now - seconds(&restarts.last) < FORGOTTEN_AFTER;
    let Some(Restarts { count, last }) = volume.status.restarts.as_deref().filter(is_recent) else {
        return Ok(Some(counted(1)));
    };
    let last = seconds(last);
    if admitted <= last && since <= last + SAME_OUTAGE {
        return Ok(None);
    }
    let due = last + LONGEST_PAUSE.min(FIRST_PAUSE << count.saturating_sub(1).min(20));
    if seen.now < due {
        return Err(format!(
            "it has failed again after restart number {count}, so the next one waits until {}",
            timestamp(due)
        ));
    }
    Ok(Some(counted(count.saturating_add(1))))
}

/// Says why a new mount could not work.
fn check_served(volume: &Volume, pool: Option<&PoolStatus>) -> Result<(), String> {
    let name = &volume.spec.pool;
    let host = &volume.spec.owner_node;
    if let Some(why) = volume.why_not_ready() {
        return Err(format!("the volume is not ready: {why}"));
    }
    if volume.is_deleting() || volume.pending_arrival().is_some() || volume.is_held_for_move() {
        return Err("the volume is being deleted, or is changing its pool".into());
    }
    let Some(pool) = pool else {
        return Err(format!(
            "the agent on {host} is down, or does not have pool {name}"
        ));
    };
    if !pool.is_usable() {
        return Err(format!("pool {name} on {host} is {}", pool.health));
    }
    let is_thin = volume.is_zvol() && volume.spec.tuning.provisioning == Provisioning::Thin;
    let (free, _) = pool.space_below(volume.spec.base());
    if (is_thin && free < LEAST_ROOM) || (volume.is_zvol() && free == 0) {
        return Err(format!("pool {name} on {host} is full: free some space"));
    }
    Ok(())
}

fn timestamp(seconds: i64) -> String {
    time::rfc3339(UNIX_EPOCH + Duration::from_secs(seconds.try_into().unwrap_or(0)))
}

/// Carries out [`Step::Mark`] on a copy of the Volume.
pub fn mark(volume: &mut Volume, node: &str, fault: Option<MountFault>) {
    let mut mapped = volume.status.mapped_initiators.iter_mut();
    let own = mapped.find(|mapping| mapping.node_name == node);
    if let Some(direct) = own.and_then(|mapping| mapping.direct.as_mut()) {
        direct.fault = fault.map(Box::new);
    }
}
