//! Watches volumes until their agents have done what a command has asked for.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use tokio::time::{Instant, timeout_at};

use super::say;
use crate::cli::kubectl::round_size;
use crate::cli::output::Output;
use crate::cli::store_options::{OpenStore, with_store};
use crate::model::volume::Volume;
use crate::model::volume::copies::CopyStatus;
use crate::store::{Change, Objects, Store};

/// How long a command waits.
#[derive(Debug, Args)]
pub(super) struct Patience {
    /// Return as soon as the agents have been asked
    #[arg(long, conflicts_with = "timeout")]
    pub(super) no_wait: bool,
    /// Seconds to wait. The agents go on after that. Default: no limit
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) timeout: Option<u32>,
}

/// Whether there is more to wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    Running,
    AwaitsDetach,
    Done,
    Failed,
}

impl Stage {
    pub(super) fn is_success(self) -> bool {
        matches!(self, Self::Done | Self::AwaitsDetach)
    }
}

/// Prints what `judge` says of each volume whenever that changes, until none is running or `timeout` seconds have passed. `judge` gets
/// `None` for a volume that is gone. Returns the last stage of each.
pub(super) async fn follow(
    store: &OpenStore,
    handles: Vec<String>,
    timeout: Option<u32>,
    output: Output,
    judge: impl Fn(&str, Option<&Volume>) -> (Stage, String),
) -> Result<BTreeMap<String, Stage>> {
    let deadline = timeout.map(|seconds| Instant::now() + Duration::from_secs(seconds.into()));
    let mut changes = with_store!(store, store.volumes().watch(None));
    let mut last = BTreeMap::new();
    for handle in handles {
        let volume = with_store!(store, store.volumes().get(&handle).await?);
        let (stage, line) = judge(&handle, volume.as_ref());
        say(output, &format!("{handle}: {line}"))?;
        last.insert(handle, (stage, line));
    }
    while last.values().any(|(stage, _)| *stage == Stage::Running) {
        let change = match deadline {
            Some(deadline) => timeout_at(deadline, changes.next()).await,
            None => Ok(changes.next().await),
        };
        let Ok(change) = change else { break };
        let (handle, volume) = match change.context("the store was closed")? {
            Change::Stored(volume) => (volume.metadata.name.clone(), Some(volume)),
            Change::Removed(handle) => (handle, None),
        };
        if let Some(shown) = last
            .get_mut(&handle)
            .filter(|shown| matches!(shown.0, Stage::Running | Stage::AwaitsDetach))
        {
            let mut now = judge(&handle, volume.as_deref());
            // The watch may begin with a state from before the request.
            if now.0 != Stage::Running {
                let newest = with_store!(store, store.volumes().get(&handle).await?);
                now = judge(&handle, newest.as_ref());
            }
            if now != *shown {
                say(output, &format!("{handle}: {}", now.1))?;
                *shown = now;
            }
        }
    }
    for (handle, (_, line)) in last.iter().filter(|(_, shown)| shown.0 == Stage::Running) {
        say(
            Output::Json,
            &format!(
                "zvolt: the time is up for {handle} ({line}). The agents go on: run this command again to wait longer"
            ),
        )?;
    }
    Ok(last
        .into_iter()
        .map(|(handle, (stage, _))| (handle, stage))
        .collect())
}

/// A line, followed by the agent's message if there is one.
pub(super) fn with_message(line: String, message: &str) -> String {
    match message {
        "" => line,
        message => format!("{line}: {message}"),
    }
}

/// How far the transfer to a copy has come, as the end of a line.
pub(super) fn progress(copy: Option<&CopyStatus>) -> String {
    let progress = copy.and_then(|copy| copy.progress);
    progress.map_or(String::new(), |p| {
        format!(
            ", {} of about {}",
            round_size(p.done_bytes),
            round_size(p.total_bytes)
        )
    })
}

/// The line for a volume that its new host does not serve yet.
pub(super) fn arriving(volume: &Volume) -> String {
    with_message(
        format!("waiting until {} serves it", volume.place()),
        volume.why_not_ready().unwrap_or_default(),
    )
}
