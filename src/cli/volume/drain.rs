//! `zvolt host drain`: moves all volumes and replicas away from a storage host.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use clap::Args;

use super::objects::{Observed, is_stored, local_copies, write};
use super::wait::{Patience, Stage, follow, progress, with_message};
use super::{Destination, diverged, have_same_group, moves, say, title};
use crate::cli::Exit;
use crate::cli::host::{Scheduling, set_scheduling};
use crate::cli::options::parse_node_id;
use crate::cli::output::Output;
use crate::cli::store_options::StoreOptions;
use crate::model::snapshot::SnapshotKind;
use crate::model::volume::copies::{CopyState, Place};
use crate::model::volume::{Provisioning, Volume};

/// Options of `zvolt host drain`.
#[derive(Debug, Args)]
pub(in crate::cli) struct Options {
    /// CSI node ID of the storage host to drain
    #[arg(value_name = "HOST", value_parser = parse_node_id)]
    drained: String,
    #[command(flatten)]
    destination: Destination,
    #[command(flatten)]
    patience: Patience,
    #[command(flatten)]
    store: StoreOptions,
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    /// The volumes whose specs are to be written.
    pub(super) changed: Vec<Volume>,
    /// The volumes to wait for, and where each will be.
    pub(super) awaited: BTreeMap<String, Place>,
    /// What cannot leave, and why.
    pub(super) staying: Vec<String>,
}

pub(in crate::cli) async fn run(options: &Options) -> Result<Exit> {
    let (host, wanted) = (options.drained.as_str(), &options.destination);
    ensure!(
        wanted.host.as_deref() != Some(host),
        "--host says where the volumes go: name another host than {host}"
    );
    let store = options.store.open().await?;
    let suffix = options.store.suffix();
    set_scheduling(&store, host, Scheduling::Cordoned, &suffix).await?;
    let down = store.down_agents(|_| true).await;
    let (began, mut stages) = (Instant::now(), BTreeMap::<String, Stage>::new());
    // Clones, restores and snapshots can appear on the host during a wait, so each wait is followed by a new plan.
    let (seen, plan) = 'planning: loop {
        let seen = Observed {
            down: down.clone(),
            suffix: suffix.clone(),
            ..Observed::read(&store).await?
        }
        .with_copies(&local_copies());
        let plan = plan(&seen, host, wanted);
        // Begin nothing once the time is up, or somebody has cancelled a move.
        if !stages.values().all(|stage| stage.is_success()) {
            break (seen, plan);
        }
        for volume in &plan.changed {
            if !write(&store, [volume]).await? {
                continue 'planning;
            }
            stages.remove(&volume.metadata.name);
            say(Output::Table, &describe(volume))?;
        }
        let mut handles = Vec::from_iter(plan.awaited.keys().cloned());
        handles.retain(|handle| !stages.contains_key(handle));
        if options.patience.no_wait || handles.is_empty() {
            break (seen, plan);
        }
        let spent = u32::try_from(began.elapsed().as_secs()).unwrap_or(u32::MAX);
        let left = options
            .patience
            .timeout
            .map(|all| all.saturating_sub(spent));
        let ended = follow(&store, handles, left, Output::Table, |handle, now| {
            judge(&seen, now, host, &plan.awaited[handle])
        })
        .await?;
        stages.extend(ended);
    };
    for handle in plan
        .awaited
        .keys()
        .filter(|handle| stages.get(*handle) == Some(&Stage::AwaitsDetach))
    {
        say(
            Output::Table,
            &format!(
                "Waits for a detach: {}. Stop its pods once, and it moves.",
                title(seen.find(handle)?)
            ),
        )?;
    }
    for line in &plan.staying {
        say(Output::Table, &format!("Cannot leave: {line}"))?;
    }
    let is_fine = plan.staying.is_empty() && stages.values().all(|stage| stage.is_success());
    if is_fine
        && plan
            .awaited
            .keys()
            .all(|handle| stages.get(handle) == Some(&Stage::Done))
    {
        say(Output::Table, &format!("{host} is drained."))?;
    }
    Ok(Exit::success_if(is_fine))
}

fn describe(volume: &Volume) -> String {
    let (verb, to) = volume
        .spec
        .move_to
        .clone()
        .map_or(("stays in", volume.place()), |to| ("moves to", to));
    let replica = match &volume.spec.replica {
        None => String::new(),
        Some(replica) if replica.shares_pool_with(&to) => {
            ", and swaps places with its replica".to_owned()
        }
        Some(replica) if replica.node == to.node => {
            format!(", with its replica in {replica}: both are lost together with that host")
        }
        Some(replica) => format!(", with its replica in {replica}"),
    };
    format!("{} {verb} {to}{replica}.", title(volume))
}

pub(super) fn plan(seen: &Observed, host: &str, wanted: &Destination) -> Plan {
    let mut plan = Plan::default();
    let mut planner = Planner {
        seen,
        host,
        volumes: seen.volumes.clone(),
    };
    for (at, before) in seen
        .volumes
        .iter()
        .enumerate()
        .filter(|(_, volume)| !volume.is_deleting())
    {
        let (name, mut volume) = (title(before), before.clone());
        if !is_stored(before) {
            let copies = before
                .status
                .copies
                .iter()
                .filter(|copy| copy.place.node == host);
            plan.staying.extend(copies.map(|_| {
                format!(
                    "a copy of {name}: its volume is in {}, and not in this store",
                    before.place()
                )
            }));
            continue;
        }
        if future_place(&volume).node == host {
            match planner.choose_destination(before, wanted) {
                Ok(to) => volume.spec.move_to = Some(to),
                Err(why) => plan.staying.push(format!("{name}: {why:#}")),
            }
        }
        let to = future_place(&volume);
        // A volume that moves to its replica's pool swaps places with it.
        let ends_here = |replica: &Place| {
            replica.node == host || volume.spec.owner_node == host && replica.shares_pool_with(&to)
        };
        if let Some(replica) = before
            .spec
            .replica
            .as_ref()
            .filter(|replica| ends_here(replica))
        {
            match planner.choose_replica(&volume, replica) {
                Some(place) => volume.spec.replica = Some(place),
                None => plan.staying.push(format!(
                    "the replica of {name}: no other host can take it. That is fine for maintenance: it catches up when {host} is back. \
                     Only to retire {host}, add another host or set replicaPool to none"
                )),
            }
        }
        let kept = diverged(before).filter(|copy| copy.place.node == host);
        plan.staying.extend(kept.map(|_| {
            format!(
                "a copy of {name} that has diverged: see zvolt volume resync {}{}",
                before.metadata.name, seen.suffix
            )
        }));
        let is_changed = volume.spec != before.spec;
        let is_leaving = volume.spec.owner_node == host
            || volume
                .pending_arrival()
                .is_some_and(|arrival| arrival.from.iter().any(|place| place.node == host))
            || volume
                .status
                .copies
                .iter()
                .any(|copy| copy.place.node == host);
        if to.node != host && (is_changed || is_leaving) {
            plan.awaited.insert(volume.metadata.name.clone(), to);
        }
        if is_changed {
            planner.volumes[at] = volume.clone();
            plan.changed.push(volume);
        }
    }
    plan.staying.extend(
        seen.unreadable
            .iter()
            .map(|handle| format!("{handle}, if it is there: this version cannot read its Volume")),
    );
    for snapshot in seen
        .snapshots
        .iter()
        .filter(|snapshot| snapshot.spec.owner_node == host)
    {
        let why = match seen
            .volumes
            .iter()
            .find(|v| !v.is_deleting() && snapshot.member(&v.metadata.name).is_some())
        {
            _ if snapshot.spec.kind == SnapshotKind::Group => "group snapshots do not move",
            None => "its volume is deleted",
            Some(v)
                if v.spec
                    .arrival
                    .as_ref()
                    .is_some_and(|arrival| !arrival.has_snapshots) =>
            {
                continue;
            }
            Some(v) if v.spec.owner_node == host && v.spec.pool == snapshot.spec.pool => continue,
            Some(_) => "its volume has left without it",
        };
        plan.staying.push(format!(
            "snapshot {}: {why}; delete it when you no longer need it",
            snapshot.metadata.name
        ));
    }
    plan
}

fn future_place(volume: &Volume) -> Place {
    volume
        .spec
        .move_to
        .clone()
        .unwrap_or_else(|| volume.place())
}

struct Planner<'a> {
    seen: &'a Observed,
    host: &'a str,
    /// All volumes, with what has been planned for them so far.
    volumes: Vec<Volume>,
}

impl Planner<'_> {
    /// The free bytes of a place, less the sizes of the volumes that are yet to be copied there. Only a peer's space is unknown.
    fn space(&self, place: &Place) -> i128 {
        let is_coming = |volume: &&Volume| {
            let mut wanted = volume.spec.move_to.iter().chain(&volume.spec.replica);
            wanted.any(|to| {
                to.shares_pool_with(place)
                    && volume.copy_at(to).is_none_or(|copy| copy.as_of.is_none())
            })
        };
        let coming: i128 = self
            .volumes
            .iter()
            .filter(is_coming)
            .map(|volume| i128::from(volume.spec.capacity))
            .sum();
        i128::from(self.seen.free_bytes(place).unwrap_or(u64::MAX)) - coming
    }

    fn choose_destination(&self, volume: &Volume, wanted: &Destination) -> Result<Place> {
        moves::check_movable(self.seen, volume)?;
        let places_for = |v: &Volume| {
            moves::places(
                self.seen,
                v,
                wanted.to.as_deref().unwrap_or(v.spec.base()),
                wanted.host.as_deref(),
            )
        };
        let mut places = places_for(volume)?;
        places.retain(|place| place.node != self.host);
        let (here, mut reserved) = (volume.place(), 0_i128);
        for member in self
            .volumes
            .iter()
            .filter(|v| v.metadata.name == volume.metadata.name || have_same_group(v, volume))
        {
            let (to, is_here) = (future_place(member), member.place().shares_pool_with(&here));
            let was_here = member
                .spec
                .arrival
                .iter()
                .flat_map(|arrival| &arrival.from)
                .any(|from| from.shares_pool_with(&here));
            if to.node != self.host && (is_here || was_here) {
                places.retain(|place| place.shares_pool_with(&to));
                ensure!(
                    !places.is_empty(),
                    "it cannot follow its group to {to}: use zvolt volume move{} to split the group",
                    self.seen.suffix
                );
            } else if is_here && !member.is_deleting() {
                let theirs =
                    moves::check_movable(self.seen, member).and_then(|()| places_for(member));
                let theirs = theirs.with_context(|| {
                    format!("it stays with {}, of its group", member.metadata.name)
                })?;
                places.retain(|place| theirs.iter().any(|other| other.shares_pool_with(place)));
                if member.spec.tuning.provisioning == Provisioning::Thick {
                    reserved += i128::from(member.spec.capacity);
                }
            }
        }
        places.retain(|place| reserved == 0 || self.space(place) >= reserved);
        let has_replica = |place: &Place| {
            volume
                .spec
                .replica
                .as_ref()
                .is_some_and(|replica| replica.node == place.node)
        };
        let best = places
            .into_iter()
            .min_by_key(|place| (has_replica(place), Reverse(self.space(place))));
        best.context("no other host has that pool with enough space: name another pool with --to")
    }

    fn choose_replica(&self, volume: &Volume, old: &Place) -> Option<Place> {
        let to = future_place(volume);
        let bases = [&volume.spec.tuning.replica_pool, &old.base]
            .into_iter()
            .filter(|base| !base.is_empty());
        let places =
            bases.flat_map(|base| moves::places(self.seen, volume, base, None).unwrap_or_default());
        let has_group = |place: &Place| {
            self.volumes
                .iter()
                .any(|v| have_same_group(v, volume) && v.spec.replica.as_ref() == Some(place))
        };
        places
            .filter(|place| place.node != self.host && !place.shares_pool_with(&to))
            .min_by_key(|place| {
                (
                    place.node == to.node,
                    !has_group(place),
                    Reverse(self.space(place)),
                )
            })
    }
}

/// How far the volume and its replica have come in leaving `host`.
fn judge(seen: &Observed, volume: Option<&Volume>, host: &str, to: &Place) -> (Stage, String) {
    let (stage, line) = moves::judge(seen, volume, to);
    let Some(volume) = volume else {
        return (Stage::Done, line);
    };
    if stage != Stage::Done {
        return (stage, line);
    }
    let (wanted, replica) = (volume.spec.replica.as_ref(), volume.replica());
    if let Some(place) = wanted.filter(|place| place.node != host)
        && replica.is_none_or(|copy| copy.state == CopyState::Following && copy.as_of.is_none())
    {
        let line = format!("copying its replica to {place}{}", progress(replica));
        return (
            Stage::Running,
            with_message(line, replica.map_or("", |copy| &copy.message)),
        );
    }
    let mut left = volume
        .status
        .copies
        .iter()
        .filter(|copy| copy.place.node == host && Some(&copy.place) != wanted);
    match left.find(|copy| matches!(copy.state, CopyState::Following | CopyState::Discarded)) {
        Some(_) if seen.down.contains(host) => (
            stage,
            format!("{line}; its copy on {host} is destroyed when that agent is back"),
        ),
        Some(copy) => (
            Stage::Running,
            with_message(
                format!("destroying the copy in {}", copy.place),
                &copy.message,
            ),
        ),
        None => (stage, line),
    }
}
