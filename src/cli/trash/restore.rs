//! The options of a restore, the wait for its end, and its result.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use serde_json::json;

use crate::cli::Exit;
use crate::cli::options::parse_storage_class;
use crate::cli::output::{Output, escape_control, print, print_json};
use crate::model::volume::{State, Volume};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Default, Args)]
#[group(skip)]
pub(in crate::cli) struct Restore {
    /// NAMESPACE/CLAIM, a volume's name or handle, or a NAME from the list
    pub name: String,
    /// Restore it under this name: CLAIM or NAMESPACE/CLAIM in a cluster, and otherwise a volume's name. Default: its former name
    #[arg(long = "to", value_name = "NAME")]
    pub new_name: Option<String>,
    /// StorageClass of the claim. Default: the one whose parameters fit the volume best
    #[arg(long, value_name = "NAME", value_parser = parse_storage_class)]
    pub storage_class: Option<String>,
    /// Access mode of the claim. Default: ReadWriteOnce, and for NFS ReadWriteMany
    #[arg(long, value_name = "MODE", value_parser = ["ReadWriteOnce", "ReadWriteOncePod", "ReadOnlyMany", "ReadWriteMany"])]
    pub access_mode: Option<String>,
    /// How long to wait until it can be used. The restore goes on after that
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    pub timeout: u64,
}

/// Why a restored Volume cannot be used yet. Fails if its agent has given up.
pub(super) fn obstacle(volume: Option<Volume>) -> Result<Option<String>> {
    let volume = volume.context("its Volume was deleted meanwhile")?;
    let why = volume
        .why_not_ready()
        .unwrap_or("its agent has not answered");
    match volume.status.state {
        State::Ready | State::ReadyToPublish => Ok(None),
        State::Error => bail!("the volume {} cannot be used: {why}", volume.metadata.name),
        _ => Ok(Some(why.to_owned())),
    }
}

/// Waits until no obstacle is found.
pub(super) fn wait(
    options: &Restore,
    find_obstacle: impl Fn() -> Result<Option<String>>,
) -> Result<()> {
    let began = Instant::now();
    while let Some(why) = find_obstacle()? {
        ensure!(
            began.elapsed().as_secs() < options.timeout,
            "the restore is requested and goes on, but has not ended yet: {why}"
        );
        std::thread::park_timeout(POLL_INTERVAL);
    }
    Ok(())
}

pub(in crate::cli) fn report(volume: &Volume, output: Output) -> Result<Exit> {
    let handle = &volume.metadata.name;
    let claim = volume
        .spec
        .claim
        .as_ref()
        .map(|claim| format!("{}/{}", claim.namespace, claim.name));
    match output {
        Output::Json => print_json(&json!({"volume": handle, "claim": claim}))?,
        Output::Table => {
            let name = escape_control(claim.as_ref().unwrap_or(&volume.spec.vol_name));
            print(&format!(
                "{name} is restored, as the volume {handle} in {}.\n",
                volume.place()
            ))?;
        }
    }
    Ok(Exit::Success)
}
