//! Decides which volumes fail over, where to, and what they lose. This module does no I/O.

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;

use crate::cli::options::parse_node_id;
use crate::cli::volume::objects::{Observed, is_stored};
use crate::cli::volume::{Destination, age, diverged, have_same_group, parse_volume, title};
use crate::model::snapshot::SnapshotKind;
use crate::model::volume::copies::{
    Arrival, ArrivalKind, CopyState, MovePhase, Place, parse_moment,
};
use crate::model::volume::{Admission, Volume, reason};

/// What the administrator has asked for.
#[derive(Debug, Clone, Default, Args)]
pub(super) struct Request {
    /// A volume handle, or NAMESPACE/CLAIM
    #[arg(value_parser = parse_volume, required_unless_present = "all_of", conflicts_with = "all_of")]
    pub(super) volume: Option<String>,
    /// Fail over all volumes of this storage host
    #[arg(long, value_name = "HOST", value_parser = parse_node_id)]
    pub(super) all_of: Option<String>,
    #[command(flatten)]
    pub(super) destination: Destination,
    /// Do not wait for this host to confirm that it has stopped. Make sure that it is powered off: a host that is only cut off goes on
    /// serving its nodes. May be repeated
    #[arg(long, value_name = "HOST", value_parser = parse_node_id)]
    pub(super) host_is_off: Vec<String>,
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
            || diverged(volume).any(|copy| arrival.from.contains(&copy.place));
        let leaves_host =
            self.gives_up(&here.node) && arrival.from.iter().all(|from| from.node != here.node);
        (arrival.kind == ArrivalKind::Failover
            && is_recent
            && !leaves_host
            && self.destination.allows(&here))
        .then_some(arrival)
    }

    /// Where the volume was before the first run.
    fn origins(&self, volume: &Volume) -> Vec<Place> {
        self.begun(volume)
            .map_or_else(|| vec![volume.place()], |arrival| arrival.from.clone())
    }

    fn go_together(&self, one: &Volume, other: &Volume) -> bool {
        one.metadata.name == other.metadata.name
            || have_same_group(one, other)
                && self
                    .origins(one)
                    .iter()
                    .any(|a| self.origins(other).iter().any(|b| a.shares_pool_with(b)))
    }
}

/// The failover of one volume.
#[derive(Debug)]
pub(super) struct Failover {
    /// The volume, with its new spec.
    pub(super) volume: Volume,
    pub(super) arrival: Arrival,
    pub(super) from: Place,
    /// The time up to which its data is kept, if that is known.
    pub(super) as_of: Option<String>,
    pub(super) needs_write: bool,
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) failovers: Vec<Failover>,
    /// The volumes that cannot fail over, and why.
    pub(super) refused: Vec<String>,
}

pub(super) fn plan(seen: &Observed, request: &Request) -> Result<Plan> {
    let named = request
        .volume
        .as_ref()
        .map(|name| seen.find(name))
        .transpose()?;
    let is_selected = |volume: &&Volume| match named {
        Some(named) => request.go_together(named, volume),
        None => {
            !volume.is_deleting()
                && request
                    .origins(volume)
                    .iter()
                    .any(|place| Some(&place.node) == request.all_of.as_ref())
        }
    };
    let (mut plan, mut chosen) = (Plan::default(), Vec::new());
    for volume in seen.volumes.iter().filter(is_selected) {
        match choose(seen, volume, request)
            .with_context(|| format!("{} cannot fail over", title(volume)))
        {
            Ok(to) => chosen.push((volume, to)),
            Err(error) if named == Some(volume) => return Err(error),
            Err(error) => plan.refused.push(format!("{error:#}")),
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
        ensure!(
            is_known,
            "no volume of a host {host} is known here: see zvolt volume copies{}, and pass --namespace for a cluster",
            seen.suffix
        );
    }
    for (before, to) in &chosen {
        let mut volume = Volume::clone(before);
        let mut arrival = match request.begun(before) {
            Some(arrival) => arrival.clone(),
            None => {
                let members = chosen
                    .iter()
                    .filter(|(other, _)| request.go_together(before, other));
                let decided = members
                    .clone()
                    .find_map(|(other, _)| request.begun(other)?.as_of.clone());
                let oldest = members
                    .filter_map(|(other, to)| group_moment(other, to))
                    .min_by_key(|moment| parse_moment(moment));
                Arrival {
                    as_of: group_moment(before, to).and(decided.or(oldest)),
                    has_snapshots: !is_stored(before),
                    ..volume.relocate(to, ArrivalKind::Failover).clone()
                }
            }
        };
        if volume.pending_arrival().is_some() {
            arrival
                .hosts_off
                .extend(request.host_is_off.iter().cloned());
            arrival
                .hosts_off
                .retain(|host| arrival.from.iter().any(|from| from.node == *host));
            arrival.hosts_off.sort();
            arrival.hosts_off.dedup();
        }
        volume.spec.arrival = Some(arrival.clone());
        plan.failovers.push(Failover {
            from: request
                .origins(before)
                .into_iter()
                .next()
                .unwrap_or_default(),
            as_of: arrival
                .as_of
                .clone()
                .or_else(|| before.copy_at(to)?.as_of.clone()),
            needs_write: volume.spec != before.spec,
            volume,
            arrival,
        });
    }
    Ok(plan)
}

/// The destination of a move that may have begun to serve the volume.
fn switching_to(volume: &Volume) -> Option<&Place> {
    volume
        .status
        .moving
        .as_ref()
        .filter(|moving| moving.phase >= MovePhase::Switching)
        .map(|moving| &moving.to)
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

fn choose(seen: &Observed, volume: &Volume, request: &Request) -> Result<Place> {
    ensure!(!volume.is_deleting(), "it is being deleted");
    let to = match request.begun(volume) {
        Some(_) => volume.place(),
        None => choose_copy(seen, volume, request)?,
    };
    let node = &to.node;
    ensure!(
        !seen.is_peer(node),
        "its copy is on {node}: run this command there"
    );
    if seen.host(node).is_none() || seen.down.contains(node) {
        ensure!(
            request.begun(volume).is_none(),
            "its last failover went to {node}, whose agent is down: start it first, or, to fail over again, make sure that the host is \
             powered off and pass --host-is-off {node}"
        );
        bail!("its copy is on {node}, whose agent is down: start it first");
    }
    ensure!(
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
    // A store that was restored from a backup may not know the copy that is served.
    let is_outdated = volume.condition("Ready").is_some_and(|ready| {
        [
            reason::NOT_SERVED,
            reason::DATASET_MISSING,
            reason::DATASET_FOREIGN,
        ]
        .contains(&ready.reason.as_str())
    });
    match (
        former.find(|place| wanted.allows(place)),
        &wanted.to,
        &wanted.host,
    ) {
        (Some(place), None, None) => {
            bail!(
                "it has no usable replica, only a former copy of unknown age: to serve that, pass --to {} --host {}",
                place.base,
                place.node
            )
        }
        (Some(place), ..) => Ok(place.clone()),
        (None, Some(base), Some(node)) if is_outdated && !wanted.allows(&volume.place()) => {
            Ok(Place {
                node: node.clone(),
                base: base.clone(),
            })
        }
        (None, None, None) => match &volume.spec.replica {
            Some(place) => bail!("the first copy to its replica in {place} is not complete"),
            None => bail!("it has no replica"),
        },
        (None, ..) => bail!(
            "it has no complete copy there: see zvolt volume copies {}{}",
            volume.metadata.name,
            seen.suffix
        ),
    }
}

impl Plan {
    /// The hosts that have yet to confirm that they have stopped.
    pub(super) fn confirming_hosts(&self) -> impl Iterator<Item = &str> {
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

    /// What will be lost, in lines. `now` is in milliseconds since the Unix epoch.
    pub(super) fn describe(&self, seen: &Observed, now: i64) -> Vec<String> {
        let (mut lines, mut ended) = (Vec::new(), Vec::new());
        let mut failed = BTreeSet::new();
        for Failover {
            volume,
            arrival,
            from,
            as_of,
            ..
        } in &self.failovers
        {
            let (name, to) = (title(volume), volume.place());
            if volume.pending_arrival().is_none() {
                lines.push(format!("{name} has already failed over from {from} to {to}. To fail over again, pass --to and --host."));
                continue;
            }
            lines.push(format!("{name}: from {from} to {to}"));
            let has_all = switching_to(volume) == Some(&to)
                && volume.move_phase() == Some(MovePhase::Released);
            lines.push(match as_of {
                _ if has_all => {
                    "  All its data is kept, because a move has brought it there.".to_owned()
                }
                Some(as_of) => format!(
                    "  Its data is kept up to {as_of}, {} ago. What was written later is lost.",
                    age(as_of, now)
                ),
                None => {
                    "  The age of that copy is not known. What was written only elsewhere is lost."
                        .to_owned()
                }
            });
            let members = self
                .failovers
                .iter()
                .filter(|f| have_same_group(&f.volume, volume));
            if arrival.as_of.is_none() && members.count() > 1 {
                lines.push("  ! This copy was not made together with those of its group, so their data may be of different moments.".to_owned());
            }
            for place in &arrival.from {
                let node = &place.node;
                let mut pools = seen
                    .host(node)
                    .into_iter()
                    .flat_map(|host| &host.status.pools);
                if !arrival.hosts_off.contains(node)
                    && pools.any(|pool| pool.name == place.pool() && !pool.is_usable())
                {
                    failed.insert(node);
                }
            }
            if !is_stored(volume) {
                lines.push("  This store does not know the volume, so it is created from the copy's properties.".to_owned());
            }
            let kept = as_of.as_deref().and_then(parse_moment).filter(|_| !has_all);
            for snapshot in seen.snapshots_in(volume, from) {
                let taken = snapshot
                    .status
                    .members
                    .first()
                    .map_or(i64::MAX, |member| member.created);
                let why = match snapshot.spec.kind {
                    SnapshotKind::Group => "is of a group, so it stays",
                    SnapshotKind::Single if kept.is_some_and(|kept| taken > kept / 1000) => {
                        "is newer, so it stays"
                    }
                    SnapshotKind::Single
                        if !has_all && kept.is_none_or(|kept| taken == kept / 1000) =>
                    {
                        "may be newer, and then stays"
                    }
                    SnapshotKind::Single => continue,
                };
                lines.push(format!(
                    "  Snapshot {} {why} behind in {from}.",
                    snapshot.metadata.name
                ));
            }
            for admission in arrival
                .former_admissions
                .iter()
                .filter(|_| !arrival.hosts_off.is_empty())
            {
                if let Admission::Namespace(namespace) = admission {
                    ended.push(&namespace.target_nqn);
                }
            }
        }
        let others = seen.volumes.iter().filter(|v| {
            self.failovers
                .iter()
                .all(|f| f.volume.metadata.name != v.metadata.name)
        });
        for other in others.filter(|other| {
            other
                .namespaces()
                .iter()
                .any(|namespace| ended.contains(&&namespace.target_nqn))
        }) {
            lines.push(format!("! {} does not fail over, but shares a pooled connection that is ended. Its pods get I/O errors.", title(other)));
        }
        for node in failed {
            lines.push(format!(
                "! The pool on {node} has failed. Pods with pooled volumes keep hanging after the failover, unless you power that host off \
                 first and pass --host-is-off {node}."
            ));
        }
        lines.extend(self.refused.iter().map(|why| format!("! {why}")));
        lines
    }
}
