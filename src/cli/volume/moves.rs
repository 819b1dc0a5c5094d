//! `zvolt volume move`.

use anyhow::{Context, Result, bail, ensure};
use clap::{ArgGroup, Args};

use super::objects::{Observed, write};
use super::wait::{Patience, Stage, arriving, follow, progress, with_message};
use super::{Destination, diverged, parse_volume, say, title};
use crate::cli::Exit;
use crate::cli::output::Output;
use crate::cli::store_options::{OpenStore, StoreOptions};
use crate::model::placement::destinations;
use crate::model::snapshot::SnapshotKind;
use crate::model::volume::Volume;
use crate::model::volume::copies::{ArrivalKind, CopyState, MovePhase, Place};

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("action").required(true).args(["to", "cancel"])))]
pub(super) struct Options {
    /// A volume handle, or NAMESPACE/CLAIM
    #[arg(value_parser = parse_volume)]
    volume: String,
    #[command(flatten)]
    destination: Destination,
    /// Cancel the move, and destroy what it has copied
    #[arg(long, conflicts_with = "host")]
    cancel: bool,
    #[command(flatten)]
    patience: Patience,
    #[command(flatten)]
    store: StoreOptions,
}

pub(super) async fn run(options: &Options) -> Result<Exit> {
    let (store, name) = (
        options.store.open().await?,
        options.store.resolve(&options.volume).await,
    );
    if options.cancel {
        return cancel(&store, &name, &options.patience).await;
    }
    let owner = Observed::read(&store).await?.find(&name)?.place().node;
    let host = options.destination.host.as_deref();
    let down = store
        .down_agents(|node| node == owner || host.is_none_or(|host| host == node))
        .await;
    let (seen, volume, to) = loop {
        let seen = Observed {
            down: down.clone(),
            suffix: options.store.suffix(),
            ..Observed::read(&store).await?
        };
        let mut volume = seen.find(&name)?.clone();
        let to = plan(&seen, &volume, &options.destination)
            .with_context(|| format!("{} cannot move", title(&volume)))?;
        let is_requested = to == volume.place() || volume.spec.move_to.is_some();
        volume.spec.move_to = Some(to.clone());
        if is_requested || write(&store, [&volume]).await? {
            break (seen, volume, to);
        }
    };
    if to == volume.place() {
        say(
            Output::Table,
            &format!(
                "{} is in {to} already. To move it to another host, name that with --host.",
                title(&volume)
            ),
        )?;
    } else {
        say(
            Output::Table,
            &format!("{} moves from {} to {to}.", title(&volume), volume.place()),
        )?;
        for warning in warnings(&seen, &volume, &to) {
            say(Output::Table, &format!("  ! {warning}"))?;
        }
    }
    wait(&store, &volume, &options.patience, |now| {
        judge(&seen, now, &to)
    })
    .await
}

async fn wait(
    store: &OpenStore,
    volume: &Volume,
    patience: &Patience,
    judge: impl Fn(Option<&Volume>) -> (Stage, String),
) -> Result<Exit> {
    if patience.no_wait {
        return Ok(Exit::Success);
    }
    let stages = follow(
        store,
        vec![volume.metadata.name.clone()],
        patience.timeout,
        Output::Table,
        |_, now| judge(now),
    )
    .await?;
    Ok(Exit::success_if(
        stages.into_values().all(Stage::is_success),
    ))
}

async fn cancel(store: &OpenStore, name: &str, patience: &Patience) -> Result<Exit> {
    let (volume, to) = loop {
        let mut volume = Observed::read(store).await?.find(name)?.clone();
        ensure!(
            !volume.is_changing_pools(),
            "it is too late to cancel, because {name} is already switching pools: move it back afterwards"
        );
        let to = volume.spec.move_to.take();
        if to.is_none() || write(store, [&volume]).await? {
            break (volume, to);
        }
    };
    let line = match &to {
        Some(to) => format!("The move of {} to {to} is cancelled.", title(&volume)),
        None => format!("{} has no move to cancel.", title(&volume)),
    };
    say(Output::Table, &line)?;
    let to = to.filter(|to| volume.spec.replica.as_ref() != Some(to));
    wait(store, &volume, patience, |now| {
        let Some(now) = now else {
            return (Stage::Failed, "it was deleted".into());
        };
        match now
            .status
            .copies
            .iter()
            .find(|copy| copy.state == CopyState::Discarded || Some(&copy.place) == to.as_ref())
        {
            Some(copy) => (
                Stage::Running,
                with_message(
                    format!("destroying the copy in {}", copy.place),
                    &copy.message,
                ),
            ),
            None if now.status.moving.is_some() => (Stage::Running, "waiting for its agent".into()),
            None => (Stage::Done, format!("it stays in {}", now.place())),
        }
    })
    .await
}

/// Chooses the destination. If an earlier run has begun or finished this move, the result is the same as it was then.
pub(super) fn plan(seen: &Observed, volume: &Volume, wanted: &Destination) -> Result<Place> {
    let (spec, here) = (&volume.spec, volume.place());
    // Many hosts have a pool of the same name, so without --host a second run would move the volume on, or back.
    let has_moved = spec
        .arrival
        .as_ref()
        .is_some_and(|arrival| arrival.kind == ArrivalKind::Move);
    match &spec.move_to {
        Some(to) if wanted.allows(to) => return Ok(to.clone()),
        None if wanted.allows(&here) && (has_moved || wanted.host.is_some()) => return Ok(here),
        _ => check_movable(seen, volume)?,
    }
    let places = places(
        seen,
        volume,
        wanted.to.as_deref().unwrap_or(&here.base),
        wanted.host.as_deref(),
    )?;
    let rank = |place: &Place| spec.replica.as_ref() != Some(place);
    places
        .into_iter()
        .min_by_key(rank)
        .context("no storage host can take it")
}

/// Fails if the volume cannot begin a move now, wherever to.
pub(super) fn check_movable(seen: &Observed, volume: &Volume) -> Result<()> {
    let (handle, owner) = (&volume.metadata.name, &volume.spec.owner_node);
    let suffix = &seen.suffix;
    ensure!(
        !volume.is_imported(),
        "it is imported, and zvolt leaves such a dataset where it is: copy its data to a new volume"
    );
    ensure!(!volume.is_deleting(), "it is being deleted");
    ensure!(
        !seen.down.contains(owner),
        "the agent of {owner} is down: start it, or use zvolt volume failover {handle}{suffix} if the host is lost"
    );
    if let Some(to) = &volume.spec.move_to {
        bail!(
            "it is moving to {to}: wait for that, or run zvolt volume move {handle} --cancel{suffix}"
        );
    }
    let is_unfinished = volume.pending_arrival().is_some()
        || volume.status.moving.is_some()
        || volume
            .spec
            .arrival
            .as_ref()
            .is_some_and(|arrival| !arrival.has_snapshots)
        || volume
            .status
            .copies
            .iter()
            .any(|copy| copy.state == CopyState::MovedAway);
    ensure!(
        !is_unfinished,
        "its last move or failover is not finished: see zvolt volume copies {handle}{suffix}, and try again later"
    );
    match volume.why_not_ready() {
        None if volume.status.was_ready => Ok(()),
        why => bail!(
            "it is not ready: {}",
            why.unwrap_or("its agent has not created it yet")
        ),
    }
}

/// The places with this pool or dataset that can get a copy of the volume now.
pub(super) fn places(
    seen: &Observed,
    volume: &Volume,
    base: &str,
    host: Option<&str>,
) -> Result<Vec<Place>> {
    let mut places = match host {
        Some(peer) if seen.is_peer(peer) => vec![Place {
            node: peer.to_owned(),
            base: base.to_owned(),
        }],
        _ => destinations(volume, &seen.hosts, base, host).map_err(anyhow::Error::msg)?,
    };
    let (handle, mut obstacles) = (&volume.metadata.name, Vec::new());
    places.retain(|place| {
        if seen.down.contains(&place.node) {
            obstacles.push(format!("the agent of {} is down: start it first", place.node));
        } else if diverged(volume).any(|copy| copy.place.shares_pool_with(place)) {
            obstacles.push(format!("{place} has a copy with data that the volume may lack: see zvolt volume resync {handle}{}", seen.suffix));
        } else {
            return true;
        }
        false
    });
    ensure!(!places.is_empty(), "{}", obstacles.join("; "));
    Ok(places)
}

pub(super) fn warnings(seen: &Observed, volume: &Volume, to: &Place) -> Vec<String> {
    let (mut warnings, group) = (Vec::new(), volume.replica_group());
    let others = seen.volumes.iter().filter(|v| {
        group.is_some() && v.replica_group() == group && v.metadata.name != volume.metadata.name
    });
    for other in others.filter(|other| other.spec.move_to.as_ref() != Some(to)) {
        warnings.push(format!(
            "this splits its group: until {} moves there too, their replicas are not of one moment",
            title(other)
        ));
    }
    for snapshot in seen
        .snapshots_in(volume, &volume.place())
        .iter()
        .filter(|s| s.spec.kind == SnapshotKind::Group)
    {
        warnings.push(format!(
            "group snapshot {} stays in {}",
            snapshot.metadata.name,
            volume.place()
        ));
    }
    let mut moved = volume.clone();
    moved.relocate(to, ArrivalKind::Move);
    if moved
        .spec
        .replica
        .is_some_and(|replica| replica.node == to.node)
    {
        warnings.push(format!(
            "the volume and its replica will both be on {}, and are lost together with that host",
            to.node
        ));
    }
    warnings
}

/// How far the move to `to` has come.
pub(super) fn judge(seen: &Observed, volume: Option<&Volume>, to: &Place) -> (Stage, String) {
    let volume = match volume {
        Some(volume) => volume,
        None if seen.is_peer(&to.node) => {
            return (
                Stage::Done,
                format!("it is in {to} now, and no longer in this host's store"),
            );
        }
        None => return (Stage::Failed, "it was deleted".into()),
    };
    if volume.place() == *to {
        return match volume
            .status
            .copies
            .iter()
            .find(|copy| copy.state == CopyState::MovedAway)
        {
            _ if volume.pending_arrival().is_some() => (Stage::Running, arriving(volume)),
            Some(old) => (
                Stage::Running,
                with_message(
                    format!("{to} serves it; cleaning up in {}", old.place),
                    &old.message,
                ),
            ),
            None => (Stage::Done, format!("it is in {to} now")),
        };
    }
    if volume.spec.move_to.as_ref() != Some(to) {
        return (
            Stage::Failed,
            format!("the move was cancelled, and it is in {}", volume.place()),
        );
    }
    let Some(moving) = volume
        .status
        .moving
        .as_ref()
        .filter(|moving| moving.to == *to)
    else {
        let line = format!("waiting for the agent of {}", volume.spec.owner_node);
        return (
            Stage::Running,
            with_message(line, volume.why_not_ready().unwrap_or_default()),
        );
    };
    let (stage, line) = match moving.phase {
        MovePhase::Copying => (
            Stage::Running,
            format!("copying{}", progress(volume.copy_at(to))),
        ),
        MovePhase::AwaitingDetach if volume.is_held_for_move() => (
            Stage::Running,
            "no node has it any more, so it switches next".into(),
        ),
        MovePhase::AwaitingDetach => (
            Stage::AwaitsDetach,
            "copied ahead, and waiting for a detach".into(),
        ),
        MovePhase::Switching | MovePhase::Released => {
            (Stage::Running, format!("switching to {to}"))
        }
    };
    (stage, with_message(line, &moving.message))
}
