//! `zvolt volume move`.

use anyhow::Result;
use clap::{ArgGroup, Args};

use super::objects::{observe, setting_of};
use super::wait::{Patience, Stage, arriving, follow, progress, with_message};
use super::{DestinationOptions, parse_volume, say};
use crate::cli::Exit;
use crate::cli::output::Output;
use crate::cli::store_options::{OpenStore, StoreOptions, with_store};
use crate::controller::intents::{cancel_move, request_move};
use crate::controller::requests::{Observed, Setting, title};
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
    destination: DestinationOptions,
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
    let mut setting = setting_of(&store, &options.store);
    if options.cancel {
        return cancel(&store, &setting, &name, &options.patience).await;
    }
    let owner = observe(&store, &setting).await?.find(&name)?.place().node;
    let wanted = options.destination.wanted();
    let host = wanted.host.as_deref();
    setting.down = store
        .down_agents(|node| node == owner || host.is_none_or(|host| host == node))
        .await;
    let open = &store;
    let (seen, to) = with_store!(open, request_move(&**open, &setting, &name, &wanted).await?);
    let volume = seen.find(&name)?.clone();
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

async fn cancel(
    store: &OpenStore,
    setting: &Setting,
    name: &str,
    patience: &Patience,
) -> Result<Exit> {
    let before = observe(store, setting).await?;
    let (volume, to) = with_store!(store, cancel_move(&**store, setting, name).await?);
    let line = match &to {
        Some(to) => format!("The move of {} to {to} is cancelled.", title(&volume)),
        None => format!("{} has no move to cancel.", title(&volume)),
    };
    say(Output::Table, &line)?;
    let owner = &volume.spec.owner_node;
    if to.is_some()
        && before
            .host(owner)
            .is_some_and(|host| host.drain().is_some())
    {
        say(
            Output::Table,
            &format!("That ends the drain of {owner}. Other moves that have begun go on."),
        )?;
    }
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
            None if now.relocation().move_status().is_some() => {
                (Stage::Running, "waiting for its agent".into())
            }
            None => (Stage::Done, format!("it stays in {}", now.place())),
        }
    })
    .await
}

pub(super) fn warnings(seen: &Observed, volume: &Volume, to: &Place) -> Vec<String> {
    let (mut warnings, group) = (Vec::new(), volume.replica_group());
    let others = seen.volumes.iter().filter(|v| {
        group.is_some() && v.replica_group() == group && v.metadata.name != volume.metadata.name
    });
    for other in others.filter(|other| other.relocation().moves_to() != Some(to)) {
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
    if volume.spec.replica.as_ref() == Some(to) && may_share_key(seen, volume) {
        warnings.push("if it shares its key with a clone or with its source, its replica is sent anew afterwards: wait for that with zvolt volume copies".into());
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

fn may_share_key(seen: &Observed, volume: &Volume) -> bool {
    volume.is_encrypted()
        && seen.volumes.iter().any(|other| {
            other.spec.encryption_key_ref == volume.spec.encryption_key_ref
                && other.place() == volume.place()
                && (other.spec.source_volume_id.is_some()
                    || other.spec.source_snapshot_id.is_some())
        })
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
    if volume.relocation().moves_to() != Some(to) {
        return (
            Stage::Failed,
            format!("the move was cancelled, and it is in {}", volume.place()),
        );
    }
    let Some(moving) = volume.relocation().move_status() else {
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
