//! `zvolt host drain`: moves all volumes and replicas away from a storage host.

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::{Result, bail};
use clap::Args;

use super::objects::{local_copies, observe, setting_of, with_copies};
use super::wait::{Patience, Stage, follow, progress, with_message};
use super::{DestinationOptions, moves, say};
use crate::cli::Exit;
use crate::cli::options::parse_node_id;
use crate::cli::output::Output;
use crate::cli::store_options::{OpenStore, StoreOptions, with_store};
use crate::controller::drains::plan::{Plan, lack_of_space, plan};
use crate::controller::drains::{self, destination_of};
use crate::controller::intents::request_drain;
use crate::controller::requests::{Observed, Setting, title};
use crate::model::volume::Volume;
use crate::model::volume::copies::{ArrivalKind, CopyState, Place};
use crate::ops::fault::{Side, kill_point};

/// Options of `zvolt host drain`.
#[derive(Debug, Args)]
pub(in crate::cli) struct Options {
    /// CSI node ID of the storage host to drain
    #[arg(value_name = "HOST", value_parser = parse_node_id)]
    drained: String,
    #[command(flatten)]
    destination: DestinationOptions,
    #[command(flatten)]
    patience: Patience,
    #[command(flatten)]
    store: StoreOptions,
}

type Stages = BTreeMap<String, Stage>;

pub(in crate::cli) async fn run(options: &Options) -> Result<Exit> {
    let host = options.drained.as_str();
    let store = &options.store.open().await?;
    let mut setting = setting_of(store, &options.store);
    let before = observe(store, &setting).await?.volumes;
    let wanted = options.destination.wanted();
    let intent = with_store!(store, request_drain(&**store, host, &wanted).await?);
    kill_point("intent.record", Side::After);
    let suffix = &setting.suffix;
    say(
        Output::Table,
        &format!(
            "{host} gets no new volumes, and only replicas that no other host can take, until you run: zvolt host uncordon {host}{suffix}"
        ),
    )?;
    if intent.is_none() {
        eprintln!(
            "zvolt: the chart is too old to record a drain: if this command is interrupted, run it again"
        );
    }
    setting.down = store.down_agents(|_| true).await;
    let (seen, plan, stages) = watch(store, &setting, options, before).await?;
    // What the report says cannot leave must not leave later by surprise.
    if !options.patience.no_wait && stages.values().all(|stage| *stage != Stage::Running) {
        with_store!(
            store,
            drains::end(&**store, host, |drain| Some(drain) == intent.as_ref()).await?
        );
    }
    report(&seen, &plan, &stages, host)
}

/// Shows the progress, and takes the controller's steps too, since that may be down or too old. Returns the last plan.
async fn watch(
    store: &OpenStore,
    setting: &Setting,
    options: &Options,
    before: Vec<Volume>,
) -> Result<(Observed, Plan, Stages)> {
    let host = options.drained.as_str();
    let wanted = options.destination.wanted();
    let began = Instant::now();
    let mut stages = Stages::new();
    let mut shown = BTreeMap::from_iter(before.iter().map(|v| (v.metadata.name.clone(), goal(v))));
    // Clones, restores and snapshots can appear on the host during a wait, so each wait is followed by a new plan.
    loop {
        let seen = with_copies(observe(store, setting).await?, &local_copies());
        let plan = plan(&seen, host, &wanted);
        // Begin nothing once the time is up, or somebody has cancelled a move.
        if !stages.values().all(|stage| stage.is_success()) {
            return Ok((seen, plan, stages));
        }
        if !plan.changed.is_empty() {
            let object = seen.host(host).filter(|object| {
                object.spec.unschedulable
                    && object
                        .drain()
                        .is_none_or(|drain| destination_of(drain) == wanted)
            });
            let Some(object) = object else {
                bail!("another command has uncordoned {host}, or drains it to another place");
            };
            if !with_store!(store, drains::begin(&**store, object, &plan.changed).await?) {
                continue;
            }
        }
        // A controller may have been faster, so go by what is new since the last look.
        for volume in &seen.volumes {
            let handle = &volume.metadata.name;
            let changed = plan.changed.iter().find(|v| v.metadata.name == *handle);
            let volume = changed.unwrap_or(volume);
            let is_new = shown.insert(handle.clone(), goal(volume)) != Some(goal(volume));
            if changed.is_some() || is_new && plan.awaited.contains_key(handle) {
                stages.remove(handle);
                say(Output::Table, &describe(volume))?;
            }
        }
        let mut handles = Vec::from_iter(plan.awaited.keys().cloned());
        handles.retain(|handle| !stages.contains_key(handle));
        if options.patience.no_wait || handles.is_empty() {
            return Ok((seen, plan, stages));
        }
        let spent = u32::try_from(began.elapsed().as_secs()).unwrap_or(u32::MAX);
        let left = options
            .patience
            .timeout
            .map(|all| all.saturating_sub(spent));
        let ended = follow(store, handles, left, Output::Table, |handle, now| {
            judge(&seen, now, host, &plan.awaited[handle])
        })
        .await?;
        stages.extend(ended);
    }
}

/// Where the volume and its replica will be after its move.
fn goal(volume: &Volume) -> (Place, Option<Place>) {
    let mut moved = volume.clone();
    if let Some(to) = volume.relocation().moves_to() {
        moved.relocate(to, ArrivalKind::Move);
    }
    (moved.place(), moved.spec.replica)
}

fn report(seen: &Observed, plan: &Plan, stages: &Stages, host: &str) -> Result<Exit> {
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
        .relocation()
        .moves_to()
        .cloned()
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

/// How far the volume and its replica have come in leaving `host`.
fn judge(seen: &Observed, volume: Option<&Volume>, host: &str, to: &Place) -> (Stage, String) {
    let (stage, line) = moves::judge(seen, volume, to);
    let Some(volume) = volume else {
        return (Stage::Done, line);
    };
    if let Some(why) = lack_of_space(volume, host) {
        return (Stage::Failed, why);
    }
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
        Some(_) if seen.setting.down.contains(host) => (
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
