//! Decides which volumes fail over, where to, and what they lose. This module does no I/O.

use std::collections::BTreeMap;

use crate::controller::requests::{
    Destination, Observed, Result, claim_of, diverged, have_same_group, is_stored, refuse, require,
    title,
};
use crate::model::volume::copies::{Arrival, ArrivalKind, CopyState, Place, gone_to, parse_moment};
use crate::model::volume::{Volume, reason};

/// What the administrator has asked for.
#[derive(Debug, Clone, Default)]
pub struct Request {
    /// A volume handle, or `NAMESPACE/CLAIM`. Its replica group goes with it.
    pub volume: Option<String>,
    /// Without `volume`: the storage host whose volumes all fail over.
    pub all_of: Option<String>,
    /// Which copy is to be served.
    pub destination: Destination,
    /// The hosts that are declared to be off.
    pub host_is_off: Vec<String>,
    /// Whether it goes ahead without a check.
    pub is_forced: bool,
    /// The volumes that have not passed their check, and why.
    pub obstacles: BTreeMap<String, String>,
}

impl Request {
    fn gives_up(&self, node: &str) -> bool {
        self.all_of
            .iter()
            .chain(&self.host_is_off)
            .any(|host| host == node)
    }

    /// The failover that an earlier run has begun, unless this request asks to leave its destination again.
    fn begun<'a>(&self, volume: &'a Volume) -> Option<&'a Arrival> {
        let (arrival, here) = (volume.spec.arrival.as_ref()?, volume.place());
        let is_recent = volume.pending_arrival().is_some()
            || volume.failover_since_resync().is_some()
            || diverged(volume).any(|copy| arrival.from.contains(&copy.place));
        let leaves_host =
            self.gives_up(&here.node) && arrival.from.iter().all(|from| from.node != here.node);
        (arrival.kind == ArrivalKind::Failover
            && is_recent
            && !leaves_host
            && self.destination.allows(&here))
        .then_some(arrival)
    }

    fn names_place(&self) -> bool {
        self.destination.to.is_some() && self.destination.host.is_some()
    }

    /// Whether this asks anew for an arrival that the agent has refused as outdated: it names that place, or all others are lost.
    fn insists(&self, volume: &Volume) -> bool {
        let Some(arrival) = why_gone(volume).and(volume.pending_arrival()) else {
            return false;
        };
        let is_named = self
            .volume
            .as_ref()
            .is_some_and(|name| *name == volume.metadata.name || self.volume == claim_of(volume));
        let is_lost = |place: &Place| self.host_is_off.contains(&place.node);
        self.destination.allows(&volume.place())
            && ((is_named && self.names_place()) || arrival.from.iter().all(is_lost))
    }

    /// Whether this only tells a restored store where the volume has gone. It loses nothing then, so its group need not go back with it.
    fn corrects_store(&self, seen: &Observed, volume: &Volume) -> bool {
        let names_replica = volume
            .replica()
            .is_some_and(|replica| self.destination.allows(&replica.place));
        self.names_place()
            && is_outdated(seen, volume)
            && (why_gone(volume).is_some() || !names_replica)
    }

    fn subject<'a>(&self, volume: &'a Volume) -> Subject<'a> {
        Subject {
            volume,
            begun: self.begun(volume),
        }
    }
}

/// A volume that may fail over.
#[derive(Debug, Clone, Copy)]
pub(super) struct Subject<'a> {
    pub(super) volume: &'a Volume,
    /// Its arrival, if it has its new owner already.
    pub(super) begun: Option<&'a Arrival>,
}

impl Subject<'_> {
    /// Where the volume was before the failover.
    fn origins(self) -> Vec<Place> {
        self.begun
            .map_or_else(|| vec![self.volume.place()], |arrival| arrival.from.clone())
    }

    fn goes_with(self, other: Subject<'_>) -> bool {
        self.volume.metadata.name == other.volume.metadata.name
            || have_same_group(self.volume, other.volume)
                && self
                    .origins()
                    .iter()
                    .any(|a| other.origins().iter().any(|b| a.shares_pool_with(b)))
    }
}

/// The failover of one volume.
#[derive(Debug)]
pub struct Failover {
    /// The volume, with its new spec.
    pub volume: Volume,
    /// The arrival in that spec.
    pub arrival: Arrival,
    /// Where it was served.
    pub from: Place,
    /// The time up to which its data is kept, if that is known.
    pub as_of: Option<String>,
    /// Whether the store lacks that spec.
    pub needs_write: bool,
}

/// What follows from a request.
#[derive(Debug, Default)]
pub struct Plan {
    /// The volumes that fail over, or have done so.
    pub failovers: Vec<Failover>,
    /// The volumes that cannot fail over, and why.
    pub refused: Vec<String>,
}

/// Plans a failover. What an earlier run has begun stays as it is.
pub fn plan(seen: &Observed, request: &Request) -> Result<Plan> {
    let named = request
        .volume
        .as_ref()
        .map(|name| seen.find(name))
        .transpose()?;
    if let Some(named) = named {
        check_group_follows(seen, named, request)?;
    }
    let is_selected = |volume: &&Volume| match named {
        Some(named) if request.corrects_store(seen, named) && !is_outdated(seen, volume) => false,
        Some(named) => request.subject(named).goes_with(request.subject(volume)),
        None => {
            !volume.is_deleting()
                && request
                    .subject(volume)
                    .origins()
                    .iter()
                    .any(|place| Some(&place.node) == request.all_of.as_ref())
        }
    };
    let (mut plan, mut chosen) = (Plan::default(), Vec::new());
    for volume in seen.volumes.iter().filter(is_selected) {
        match choose(seen, volume, request)
            .map_err(|why| why.leads_to(&format!("{} cannot fail over", title(volume))))
        {
            Ok(to) if request.insists(volume) => chosen.push((
                Subject {
                    volume,
                    begun: None,
                },
                to,
            )),
            Ok(to) => chosen.push((request.subject(volume), to)),
            Err(error) if named == Some(volume) => return Err(error),
            Err(error) => plan.refused.push(error.to_string()),
        }
    }
    if let Some(host) = &request.all_of {
        plan.refused.extend(
            seen.incomplete
                .iter()
                .map(|(handle, copy)| format!("{handle} cannot fail over: {}", copy.message)),
        );
        plan.refused.extend(
            seen.unreadable
                .iter()
                .map(|handle| format!("{handle} is left out: this version cannot read its Volume")),
        );
        let is_known = seen.host(host).is_some() || !chosen.is_empty() || !plan.refused.is_empty();
        require!(
            is_known,
            "no volume of a host {host} is known here: see zvolt volume copies{}, and pass --namespace for a cluster",
            seen.setting.suffix
        );
    }
    plan.failovers = assign(&chosen, &request.host_is_off);
    Ok(plan)
}

/// Fails if a member of the volume's group would stay behind only because the request looks like a repetition of its last failover.
fn check_group_follows(seen: &Observed, named: &Volume, request: &Request) -> Result<()> {
    let stays = |other: &Volume| {
        other.replica_group() == named.replica_group()
            && request.begun(other).is_some()
            && other
                .replica()
                .is_some_and(|copy| copy.state == CopyState::Following && copy.as_of.is_some())
    };
    let is_split = named.replica_group().is_some()
        && request.begun(named).is_none()
        && seen.volumes.iter().any(stays);
    require!(
        !is_split,
        "a part of the group of {} has already failed over: to fail all of it over again, pass --to and --host",
        title(named)
    );
    Ok(())
}

/// Gives each volume its new owner. The first member of a group to be written decides the moment for all.
pub(super) fn assign(chosen: &[(Subject<'_>, Place)], hosts_off: &[String]) -> Vec<Failover> {
    let mut failovers = Vec::new();
    for (subject, to) in chosen {
        let before = subject.volume;
        let mut volume = Volume::clone(before);
        let mut arrival = match subject.begun {
            Some(arrival) => arrival.clone(),
            None => {
                let members = chosen.iter().filter(|(other, _)| subject.goes_with(*other));
                let decided = members
                    .clone()
                    .find_map(|(other, _)| other.begun?.as_of.clone());
                let oldest = members
                    .filter_map(|(other, to)| group_moment(other.volume, to))
                    .min_by_key(|moment| parse_moment(moment));
                let repeated = before.pending_arrival().filter(|_| before.place() == *to);
                Arrival {
                    as_of: group_moment(before, to)
                        .and(decided.or(oldest))
                        .or_else(|| repeated?.as_of.clone()),
                    has_snapshots: !is_stored(before),
                    ..volume.relocate(to, ArrivalKind::Failover).clone()
                }
            }
        };
        // This counts after the arrival too, because it makes nodes give up their connections to those hosts.
        arrival.hosts_off.extend(hosts_off.iter().cloned());
        arrival
            .hosts_off
            .retain(|host| arrival.from.iter().any(|from| from.node == *host));
        arrival.hosts_off.sort();
        arrival.hosts_off.dedup();
        volume.spec.arrival = Some(arrival.clone());
        failovers.push(Failover {
            from: subject.origins().into_iter().next().unwrap_or_default(),
            as_of: arrival
                .as_of
                .clone()
                .or_else(|| before.copy_at(to)?.as_of.clone()),
            needs_write: volume.spec != before.spec || !is_stored(before),
            volume,
            arrival,
        });
    }
    failovers
}

/// The destination of a move that may have begun to serve the volume.
fn switching_to(volume: &Volume) -> Option<&Place> {
    volume.switch().map(|moving| &moving.to)
}

/// The moment of a copy that was made together with those of its group.
fn group_moment(volume: &Volume, to: &Place) -> Option<String> {
    let copy = volume
        .copy_at(to)
        .filter(|copy| copy.state == CopyState::Following && !copy.group.is_empty())?;
    copy.as_of
        .clone()
        .filter(|_| volume.spec.replica.as_ref() == Some(to) && switching_to(volume) != Some(to))
}

/// Whether its pool does not serve it. A store that was restored from a backup may not know the copy that is served.
fn is_outdated(seen: &Observed, volume: &Volume) -> bool {
    let reasons = [
        reason::NOT_SERVED,
        reason::DATASET_MISSING,
        reason::DATASET_FOREIGN,
    ];
    let reports = seen
        .hosts
        .iter()
        .filter_map(|host| host.status.failovers.as_ref());
    reports
        .flat_map(|report| &report.forgotten)
        .any(|entry| entry.applies_to(volume))
        || volume
            .condition("Ready")
            .is_some_and(|ready| reasons.contains(&ready.reason.as_str()))
}

/// What its agent says, if it has found that another copy is served.
fn why_gone(volume: &Volume) -> Option<&str> {
    let ready = volume.condition("Ready")?;
    (ready.reason == reason::NOT_SERVED).then_some(&ready.message)
}

fn choose(seen: &Observed, volume: &Volume, request: &Request) -> Result<Place> {
    require!(!volume.is_deleting(), "it is being deleted");
    if let Some(why) = request.obstacles.get(&volume.metadata.name) {
        refuse!("{why}");
    }
    let to = match request.begun(volume) {
        Some(_) => volume.place(),
        None if request.insists(volume) => volume.place(),
        None => {
            let to = choose_copy(seen, volume, request)?;
            // The host that serves it would not be asked to stop (rule 16).
            if let Some(why) = why_gone(volume).filter(|_| !request.names_place()) {
                require!(
                    format!("{why} ").contains(&(gone_to(&to) + " ")),
                    "name the copy that is served with --to and --host: {why}"
                );
            }
            to
        }
    };
    let node = &to.node;
    require!(
        !seen.is_peer(node),
        "its copy is on {node}: run this command there"
    );
    if seen.host(node).is_none() || seen.setting.down.contains(node) {
        require!(
            request.begun(volume).is_none(),
            "its last failover went to {node}, whose agent is down: start it first, or, to fail over again, make sure that the host is \
             powered off and pass --host-is-off {node}"
        );
        refuse!("its copy is on {node}, whose agent is down: start it first");
    }
    require!(
        !request.host_is_off.contains(node) || *node == volume.spec.owner_node,
        "its copy is on {node}, which --host-is-off names"
    );
    Ok(to)
}

fn choose_copy(seen: &Observed, volume: &Volume, request: &Request) -> Result<Place> {
    let (wanted, copies) = (&request.destination, &volume.status.copies);
    let replica = volume
        .replica()
        .into_iter()
        .chain(copies)
        .filter(|copy| copy.state == CopyState::Following && copy.as_of.is_some());
    let current = switching_to(volume).into_iter().chain(
        replica
            .map(|copy| &copy.place)
            .filter(|place| **place != volume.place()),
    );
    if let Some(to) = current
        .filter(|place| wanted.allows(place))
        .min_by_key(|place| request.gives_up(&place.node))
    {
        return Ok(to.clone());
    }
    // Nobody knows how old these are, so they are used only when they are named.
    let former = copies
        .iter()
        .filter(|copy| !matches!(copy.state, CopyState::Following | CopyState::Discarded))
        .map(|copy| &copy.place);
    let is_named = wanted.to.is_some() || wanted.host.is_some();
    let discarded = copies
        .iter()
        .filter(|copy| is_named && copy.state == CopyState::Discarded)
        .map(|copy| &copy.place);
    let mut former = former
        .chain(
            volume
                .pending_arrival()
                .into_iter()
                .flat_map(|arrival| &arrival.from),
        )
        .chain(discarded);
    match (
        former.find(|place| wanted.allows(place)),
        &wanted.to,
        &wanted.host,
    ) {
        (Some(place), None, None) => {
            refuse!(
                "it has no usable replica, only a former copy of unknown age: to serve that, pass --to {} --host {}",
                place.base,
                place.node
            )
        }
        (Some(place), ..) => Ok(place.clone()),
        (None, Some(base), Some(node))
            if is_outdated(seen, volume) && !wanted.allows(&volume.place()) =>
        {
            Ok(Place {
                node: node.clone(),
                base: base.clone(),
            })
        }
        (None, None, None) => match &volume.spec.replica {
            Some(place) => refuse!("the first copy to its replica in {place} is not complete"),
            None => refuse!("it has no replica"),
        },
        (None, ..) => refuse!(
            "it has no complete copy there: see zvolt volume copies {}{}",
            volume.metadata.name,
            seen.setting.suffix
        ),
    }
}

impl Plan {
    /// Fails if this has a failover that the administrator has not seen in `shown`, and that no agent has checked.
    pub fn check_within(&self, shown: &Plan) -> Result<()> {
        for failover in &self.failovers {
            let is_same = |other: &Failover| {
                other.volume.metadata.name == failover.volume.metadata.name
                    && other.from == failover.from
                    && other.volume.place() == failover.volume.place()
            };
            require!(
                !failover.needs_write || shown.failovers.iter().any(is_same),
                "nothing was changed: {} or its copies have changed during the check. Run the command without --yes to see what \
                 would be lost now",
                title(&failover.volume)
            );
        }
        Ok(())
    }

    /// Why the failover could not end, if a host that has to confirm it is down.
    pub fn obstacle(&self, seen: &Observed) -> Option<String> {
        let host = self
            .confirming_hosts()
            .find(|host| seen.setting.down.contains(*host))?;
        Some(format!(
            "the agent of {host} is down, so it cannot confirm that it has stopped, and its kernel may still serve the nodes. Start that \
             agent, or make sure that the host is powered off and pass --host-is-off {host}"
        ))
    }

    /// The hosts that have yet to confirm that they have stopped.
    pub fn confirming_hosts(&self) -> impl Iterator<Item = &str> {
        let pending = self
            .failovers
            .iter()
            .filter_map(|failover| failover.volume.pending_arrival());
        pending.flat_map(|a| {
            a.from
                .iter()
                .filter(move |from| !a.hosts_off.contains(&from.node))
                .map(|from| from.node.as_str())
        })
    }
}
