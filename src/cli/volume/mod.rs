//! `zvolt volume`: shows the copies of volumes, moves a volume, and fails over to its replica. The commands only write specs, and then
//! watch the agents do the work. So each can be interrupted, and run again.

mod copies;
pub(super) mod drain;
mod failover;
mod moves;
mod objects;
#[cfg(test)]
mod tests;
mod wait;

use anyhow::Result;
use clap::{Args, Subcommand};

use super::kubectl::format_age;
use super::options::{parse_node_id, split_namespaced};
use super::output::{Output, escape_control, print};
use super::{Exit, current_thread_runtime};
use crate::model::names;
use crate::model::volume::Volume;
use crate::model::volume::copies::{CopyState, CopyStatus, Place, parse_moment};

/// Options of `zvolt volume`.
#[derive(Debug, Args)]
pub(super) struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the replicas and other copies of volumes, and how old they are
    Copies(copies::List),
    /// Move a volume with all its data to another pool or storage host
    #[command(after_help = "\
Examples:
    zvolt volume move shop/db --to tank --host storage1 --namespace zvolt-system
    zvolt volume move shop/db --cancel --namespace zvolt-system

A volume that cannot move in use is copied ahead, and moves at its next detach. The command does not
wait for that. If you interrupt the command, the move goes on: run it again to watch.")]
    Move(moves::Options),
    /// Serve a volume from its replica, without what was written since the replica was last updated
    #[command(after_help = "\
Examples:
    zvolt volume failover shop/db --namespace zvolt-system
    zvolt volume failover --all-of storage0 --host-is-off storage0 --yes --namespace zvolt-system

The volumes of a replicaGroup fail over together. Their pods are deleted, so that they start again.
If the command is interrupted, run it again at once. With zvolt standalone, or if the Volume objects
are lost, run it as root on the replica's host.

Exit status: with --yes, 1 also when one of the volumes has no usable replica.")]
    Failover(failover::Options),
    /// Destroy the copy that a failover has left behind, so that its pool can get the replica
    Resync(copies::Resync),
}

pub(super) fn run(options: &Options) -> Result<Exit> {
    current_thread_runtime()?.block_on(async {
        match &options.command {
            Command::Copies(options) => copies::list(options).await,
            Command::Move(options) => moves::run(options).await,
            Command::Failover(options) => failover::run(options).await,
            Command::Resync(options) => copies::resync(options).await,
        }
    })
}

/// What the administrator has said about a destination.
#[derive(Debug, Clone, Default, Args)]
struct Destination {
    /// Pool or dataset of the destination
    #[arg(long, value_name = "POOL", value_parser = parse_base)]
    to: Option<String>,
    /// CSI node ID of the destination's storage host. With zvolt standalone, a volume can move to a --peer
    #[arg(long, value_name = "HOST", value_parser = parse_node_id)]
    host: Option<String>,
}

impl Destination {
    fn allows(&self, place: &Place) -> bool {
        self.to.as_ref().is_none_or(|base| *base == place.base)
            && self.host.as_ref().is_none_or(|node| *node == place.node)
    }
}

fn parse_base(text: &str) -> Result<String, &'static str> {
    names::is_base(text)
        .then(|| text.to_owned())
        .ok_or("expected a pool or a dataset, such as tank or tank/k8s")
}

fn parse_volume(text: &str) -> Result<String, &'static str> {
    let is_valid = names::is_handle(text) || split_namespaced(text).is_some();
    is_valid
        .then(|| text.to_owned())
        .ok_or("expected a volume handle, or NAMESPACE/CLAIM")
}

/// Prints a line for people. Beside JSON, it goes to standard error.
fn say(output: Output, line: &str) -> Result<()> {
    let line = escape_control(line) + "\n";
    match output {
        Output::Table => print(&line)?,
        Output::Json => eprint!("{line}"),
    }
    Ok(())
}

fn claim_of(volume: &Volume) -> Option<String> {
    let claim = volume.spec.claim.as_ref()?;
    Some(format!("{}/{}", claim.namespace, claim.name))
}

/// The handle, with the claim by which people know the volume.
fn title(volume: &Volume) -> String {
    let claim = claim_of(volume).map(|claim| format!(" ({claim})"));
    format!("{}{}", volume.metadata.name, claim.unwrap_or_default())
}

/// How long ago a time in `asOf` was. `now` is in milliseconds since the Unix epoch.
fn age(as_of: &str, now: i64) -> String {
    parse_moment(as_of).map_or("?".into(), |then| {
        format_age(((now - then) / 1000).max(0).unsigned_abs())
    })
}

/// Whether both have the same `replicaGroup` in the same namespace, wherever they are now.
fn have_same_group(one: &Volume, other: &Volume) -> bool {
    one.replica_group()
        .zip(other.replica_group())
        .is_some_and(|(one, other)| one[2..] == other[2..])
}

/// The copies that may have data which the volume lacks.
fn diverged(volume: &Volume) -> impl Iterator<Item = &CopyStatus> {
    volume
        .status
        .copies
        .iter()
        .filter(|copy| matches!(copy.state, CopyState::FailedOver | CopyState::Diverged))
}
