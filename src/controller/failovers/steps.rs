//! Turns a plan into an intent, and decides what is left to do of one. Pure.
//!
//! A failover loses data, and the administrator has agreed to that for one state of things. So an intent that was found late, or that a
//! restore of the store has brought back, does only what still fits that state.

use super::plan::{Failover, Subject, assign};
use crate::controller::requests::{have_same_group, is_stored};
use crate::model::storage_node::StorageNode;
use crate::model::volume::copies::{CopyState, Place};
use crate::model::volume::failover::{FailoverIntent, Member, PodRestart, Turn};
use crate::model::volume::{Condition, Volume, reason};
use crate::model::workload::{Deletion, Pod};
use crate::model::write_cache::LOST_CONDITION;
use crate::store::time;

/// For how many seconds an intent holds. Kubernetes takes about six minutes to replace a controller that ran on the dead host.
const LIFETIME: u64 = 15 * 60;
/// The same while an old host is on, and its pods go on writing.
const LIFETIME_IN_USE: u64 = 120;
/// For how many seconds the command's check holds.
const CHECK_LIFETIME: u64 = 10;
/// For how many seconds pods may go on writing to a host that has not confirmed that it has stopped.
pub const POD_PATIENCE: u64 = 15;

/// The entry of a volume that was `before` when its failover was planned.
pub(super) fn member(before: &Volume, failover: &Failover) -> Member {
    let to = failover.volume.place();
    Member {
        name: before.metadata.name.clone(),
        uid: before.metadata.uid.clone(),
        from: before.place(),
        arrival: failover.arrival.number,
        as_of: moment_of(before, &to).cloned(),
        to,
        rebuilt: match is_stored(before) {
            true => String::new(),
            false => serde_json::to_string(&failover.volume).unwrap_or_default(),
        },
    }
}

/// The Volume to create for a member. It names no host as off, because one may have come back since the request (rule 16).
fn rebuilt_volume(member: &Member) -> Option<Volume> {
    let mut volume: Volume = serde_json::from_str(&member.rebuilt).ok()?;
    volume.spec.arrival.as_mut()?.hosts_off.clear();
    Some(volume)
}

fn moment_of<'a>(volume: &'a Volume, place: &Place) -> Option<&'a String> {
    volume
        .copy_at(place)
        .filter(|copy| copy.state == CopyState::Following)?
        .as_of
        .as_ref()
}

/// Whether every volume of `old` is also one of `new`.
pub(super) fn replaces(new: &FailoverIntent, old: &FailoverIntent) -> bool {
    old.members
        .iter()
        .all(|a| new.members.iter().any(|b| a.name == b.name))
}

/// `None` for a pod that has only ever seen the new copy. `off` are the hosts that this run declares to be off.
pub fn turn_of(
    pod: &Pod,
    Failover {
        volume, arrival, ..
    }: &Failover,
    off: &[String],
) -> Option<Turn> {
    let is_off = arrival.hosts_off.contains(&pod.node) && pod.node != volume.spec.owner_node;
    let is_pending = volume.pending_arrival().is_some();
    // A host that has stepped down had no pod with the old copy left.
    let has_stepped_down = volume
        .status
        .copies
        .iter()
        .filter(|copy| copy.place.node == pod.node)
        .any(|copy| match copy.state {
            // The old copy has gone to the trash, and this is the new replica.
            CopyState::Following => arrival.from.contains(&copy.place),
            state => state == CopyState::Diverged,
        });
    if is_off && (is_pending || (off.contains(&pod.node) && !has_stepped_down)) {
        return Some(Turn::Forced);
    }
    if !is_pending {
        let lost = older_data(volume)?;
        return (pod.created < lost.last_transition_time).then_some(Turn::Afterwards);
    }
    let is_local = volume.is_zvol() && arrival.from.iter().any(|from| from.node == pod.node);
    Some(if is_local {
        Turn::First
    } else {
        Turn::Afterwards
    })
}

/// Whether pods may still be writing to the copy that a failover gives up. Their successors wait for the new one.
pub fn may_lose_writes(volume: &Volume) -> bool {
    let is_refused = volume
        .condition("Ready")
        .is_some_and(|ready| ready.reason == reason::NOT_SERVED);
    !is_refused
        && volume.pending_arrival().is_some_and(|arrival| {
            arrival
                .from
                .iter()
                .any(|from| !arrival.hosts_off.contains(&from.node))
        })
}

fn older_data(volume: &Volume) -> Option<&Condition> {
    volume
        .condition(LOST_CONDITION)
        .filter(|lost| lost.reason == reason::OLDER_DATA)
}

/// What happens next to a pod of an intent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PodStep {
    Wait,
    Delete(Deletion),
    /// This failover is no reason to delete it.
    Forget,
}

/// An intent, and how things are now.
#[derive(Debug)]
pub(super) struct Situation<'a> {
    pub(super) intent: &'a FailoverIntent,
    pub(super) volumes: &'a [Volume],
    pub(super) hosts: &'a [StorageNode],
    /// RFC 3339, UTC.
    pub(super) now: &'a str,
}

impl Situation<'_> {
    fn volume(&self, member: &Member) -> Option<&Volume> {
        self.volumes.iter().find(|v| v.metadata.name == member.name)
    }

    /// The member's volume, if it has its new owner.
    fn reassigned(&self, member: &Member) -> Option<&Volume> {
        self.volume(member)
            .filter(|volume| member.arrival_in(volume).is_some())
    }

    /// The members that do not have their new owners.
    pub(super) fn left_out(&self) -> Vec<String> {
        let members = self
            .intent
            .members
            .iter()
            .filter(|m| self.reassigned(m).is_none());
        members.map(|member| member.name.clone()).collect()
    }

    /// A member that had failed over before the request counts only if a part of its group has yet to follow.
    pub(super) fn has_begun(&self) -> bool {
        let members = &self.intent.members;
        let due: Vec<&Volume> = members
            .iter()
            .filter_map(|m| self.volume(m).filter(|volume| m.is_due(volume)))
            .collect();
        members.iter().any(|member| {
            self.reassigned(member).is_some_and(|volume| {
                member.from != member.to || due.iter().any(|other| have_same_group(volume, other))
            })
        })
    }

    fn is_late(&self) -> bool {
        self.is_older_than(LIFETIME)
    }

    /// Whether it is too late to begin.
    fn has_expired(&self) -> bool {
        let off = self.hosts_off();
        let is_in_use =
            |member: &Member| member.from != member.to && !off.contains(&member.from.node);
        self.is_late()
            || (self.is_older_than(LIFETIME_IN_USE) && self.intent.members.iter().any(is_in_use))
    }

    /// Whether the agents must check it again before it begins.
    pub(super) fn needs_check(&self) -> bool {
        !self.intent.is_forced && self.is_older_than(CHECK_LIFETIME) && !self.has_begun()
    }

    pub(super) fn is_older_than(&self, seconds: u64) -> bool {
        let times = time::seconds(self.now).zip(time::seconds(&self.intent.requested_at));
        times.is_none_or(|(now, then)| now.abs_diff(then) > seconds)
    }

    /// The hosts that were declared to be off, and have not reported since. One that is back may serve again, and must confirm (rule 16).
    fn hosts_off(&self) -> Vec<String> {
        let is_back = |at: usize, node: &str| {
            let host = self.hosts.iter().find(|host| host.spec.node_name == node);
            host.is_some_and(|host| match self.intent.last_reports.get(at) {
                Some(last) => host.status.observed_at != *last,
                // An older command has left only its own clock to go by.
                None => host.status.observed_at > self.intent.requested_at,
            })
        };
        let declared = self.intent.hosts_off.iter().enumerate();
        declared
            .filter(|(at, node)| !is_back(*at, node))
            .map(|(_, node)| node.clone())
            .collect()
    }

    /// The volumes to write, in order.
    pub(super) fn reassignments(&self) -> Vec<Volume> {
        self.failovers().into_iter().map(|f| f.volume).collect()
    }

    /// The failovers that are yet to be written.
    pub(super) fn failovers(&self) -> Vec<Failover> {
        let members = &self.intent.members;
        let is_late = self.is_late();
        if self.intent.is_reassigned || self.has_expired() && !self.has_begun() {
            return Vec::new();
        }
        let hosts_off = self.hosts_off();
        let rebuilt: Vec<Option<Volume>> = members.iter().map(rebuilt_volume).collect();
        let mut chosen = Vec::new();
        for (member, rebuilt) in members.iter().zip(&rebuilt) {
            let volume = self.volume(member).or(rebuilt
                .as_ref()
                .filter(|v| !is_late && !is_stored(v) && v.metadata.name == member.name));
            let Some(volume) = volume.filter(|volume| !volume.is_deleting()) else {
                continue;
            };
            let moment = moment_of(volume, &member.to);
            let loses_no_more = match is_late {
                // The rest follows those that have gone only if nothing can have been written to it since.
                true => hosts_off.contains(&member.from.node) && moment == member.as_of.as_ref(),
                false => member.as_of.is_none() || moment.is_some(),
            };
            let begun = member.arrival_in(volume);
            if begun.is_some() || member.is_due(volume) && loses_no_more {
                chosen.push((Subject { volume, begun }, member.to.clone()));
            }
        }
        let failovers = assign(&chosen, &hosts_off).into_iter();
        failovers.filter(|f| f.needs_write).collect()
    }

    /// Ask this only when no volume is left to write.
    pub(super) fn pod_step(&self, restart: &PodRestart) -> PodStep {
        let members = self
            .intent
            .members
            .iter()
            .filter(|m| restart.volumes.contains(&m.name));
        let volumes = Vec::from_iter(members.filter_map(|member| self.reassigned(member)));
        // After a long time, the pod may have a new mount from a reboot of its node.
        let is_affected = |v: &&Volume| {
            !self.is_late() || v.pending_arrival().is_some() || older_data(v).is_some()
        };
        let is_served = |v: &&Volume| v.pending_arrival().is_none() && v.why_not_ready().is_none();
        let is_overdue =
            self.is_older_than(POD_PATIENCE) && volumes.iter().any(|v| may_lose_writes(v));
        match restart.turn {
            _ if !volumes.iter().any(is_affected) => PodStep::Forget,
            Turn::Afterwards if !is_overdue && !volumes.iter().all(is_served) => PodStep::Wait,
            Turn::Forced if !self.is_late() && self.hosts_off() == self.intent.hosts_off => {
                PodStep::Delete(Deletion::Forced)
            }
            _ => PodStep::Delete(Deletion::Graceful),
        }
    }
}
