//! `zvolt volume copies` and `zvolt volume resync`.

use anyhow::Result;
use clap::Args;
use jiff::Timestamp;
use serde::Serialize;

use super::objects::{local_copies, observe, setting_of, with_copies};
use super::wait::progress;
use super::{age, parse_volume, say};
use crate::cli::Exit;
use crate::cli::output::{Output, print, print_json, table};
use crate::cli::store_options::{StoreOptions, with_store};
use crate::controller::intents::request_resync;
use crate::controller::moves::plan;
use crate::controller::requests::{claim_of, diverged, title};
use crate::model::volume::Volume;
use crate::model::volume::copies::{CopyState, CopyStatus, Place};

#[derive(Debug, Args)]
pub(super) struct List {
    /// A volume handle, or NAMESPACE/CLAIM. Default: all volumes
    #[arg(value_parser = parse_volume)]
    volume: Option<String>,
    #[command(flatten)]
    store: StoreOptions,
    /// Output format
    #[arg(long, short, value_enum, default_value = "table")]
    output: Output,
}

#[derive(Debug, Args)]
pub(super) struct Resync {
    /// A volume handle, or NAMESPACE/CLAIM
    #[arg(value_parser = parse_volume)]
    volume: String,
    /// Destroy the copy. Without this, only print what would be lost
    #[arg(long, short = 'y')]
    yes: bool,
    #[command(flatten)]
    store: StoreOptions,
}

/// One copy of a volume.
#[derive(Debug, Serialize)]
struct Row {
    volume: String,
    claim: Option<String>,
    /// Where the volume is served.
    source: Option<Place>,
    /// `replica`, `move` or `former`.
    purpose: &'static str,
    #[serde(flatten)]
    copy: CopyStatus,
}

fn rows_of(volume: &Volume) -> Vec<Row> {
    let (spec, mut copies) = (&volume.spec, volume.status.copies.clone());
    let relocation = volume.relocation();
    for place in spec.replica.iter().chain(relocation.moves_to()) {
        if copies.iter().all(|copy| copy.place != *place) {
            copies.push(CopyStatus {
                place: place.clone(),
                ..CopyStatus::default()
            });
        }
    }
    let row = |mut copy: CopyStatus| {
        if let Some(moving) = relocation
            .move_status()
            .filter(|m| m.to == copy.place && !m.message.is_empty())
        {
            copy.message.clone_from(&moving.message);
        }
        let purpose = match Some(&copy.place) {
            place if place == relocation.moves_to() => "move",
            place if place == spec.replica.as_ref() && copy.state == CopyState::Following => {
                "replica"
            }
            _ => "former",
        };
        Row {
            volume: volume.metadata.name.clone(),
            claim: claim_of(volume),
            source: Some(volume.place()),
            purpose,
            copy,
        }
    };
    copies.into_iter().map(row).collect()
}

pub(super) async fn list(options: &List) -> Result<Exit> {
    let store = options.store.open().await?;
    let seen = observe(&store, &setting_of(&store, &options.store)).await?;
    let seen = with_copies(seen, &local_copies());
    let incomplete = seen
        .incomplete
        .iter()
        .filter(|(handle, _)| options.volume.as_ref().is_none_or(|name| name == handle));
    let mut rows = Vec::from_iter(incomplete.cloned().map(|(volume, copy)| Row {
        volume,
        claim: None,
        source: None,
        purpose: "replica",
        copy,
    }));
    match &options.volume {
        None => rows.extend(seen.volumes.iter().flat_map(rows_of)),
        Some(name) => match seen.find(&options.store.resolve(name).await) {
            Err(_) if !rows.is_empty() => {}
            found => rows.extend(rows_of(found?)),
        },
    }
    match options.output {
        Output::Json => print_json(&rows)?,
        Output::Table if rows.is_empty() => print("no copies\n")?,
        Output::Table => print_table(&rows)?,
    }
    Ok(Exit::Success)
}

fn print_table(rows: &[Row]) -> Result<()> {
    let now = Timestamp::now().as_millisecond();
    let cells = |row: &Row| {
        [
            row.volume.clone(),
            row.claim.clone().unwrap_or("-".into()),
            row.source.as_ref().map_or("-".into(), Place::to_string),
            row.copy.place.to_string(),
            row.purpose.to_owned(),
            row.copy
                .as_of
                .as_ref()
                .map_or("-".into(), |as_of| age(as_of, now)),
            format!("{:?}{}", row.copy.state, progress(Some(&row.copy))),
        ]
    };
    print(&table(
        [
            "VOLUME", "CLAIM", "SOURCE", "COPY", "PURPOSE", "AGE", "STATE",
        ],
        rows.iter().map(cells),
    ))?;
    for Row { volume, copy, .. } in rows.iter().filter(|row| !row.copy.obstacle.is_empty()) {
        say(
            Output::Table,
            &format!(
                "! {volume}, {}: it could not take over: {}",
                copy.place, copy.obstacle
            ),
        )?;
    }
    for Row { volume, copy, .. } in rows.iter().filter(|row| !row.copy.message.is_empty()) {
        say(
            Output::Table,
            &format!("! {volume}, {}: {}", copy.place, copy.message),
        )?;
    }
    Ok(())
}

pub(super) async fn resync(options: &Resync) -> Result<Exit> {
    let (store, name) = (
        options.store.open().await?,
        options.store.resolve(&options.volume).await,
    );
    let store = &store;
    let setting = setting_of(store, &options.store);
    let seen = match options.yes {
        true => with_store!(store, request_resync(&**store, &setting, &name).await?),
        false => observe(store, &setting).await?,
    };
    let Some(volume) = plan::resync(&seen, &name)?.filter(|v| diverged(v).next().is_some()) else {
        say(
            Output::Table,
            &format!(
                "{} has no copy that has diverged, so there is nothing to destroy. For those in the trash, see zvolt trash list.",
                title(seen.find(&name)?)
            ),
        )?;
        return Ok(Exit::Success);
    };
    say(
        Output::Table,
        &format!("{} stays in {}.", title(&volume), volume.place()),
    )?;
    for CopyStatus { place, .. } in diverged(&volume) {
        say(
            Output::Table,
            &format!(
                "  A resync destroys its copy in {place}. What was written only there is then lost for good."
            ),
        )?;
        for snapshot in seen.snapshots_in(&volume, place) {
            say(
                Output::Table,
                &format!(
                    "  Snapshot {} is still in that pool.",
                    snapshot.metadata.name
                ),
            )?;
        }
        if volume.spec.replica.as_ref() == Some(place) {
            say(
                Output::Table,
                "  The whole volume is then copied there, as its replica.",
            )?;
        }
    }
    print(&match options.yes {
        true => format!(
            "The resync is requested. To see how far it has come, run: zvolt volume copies{}\n",
            options.store.suffix()
        ),
        false => "Nothing was changed. Run the same command with --yes to resync.\n".to_owned(),
    })?;
    Ok(Exit::Success)
}
