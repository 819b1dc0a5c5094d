//! `zvolt volume`: shows the copies of volumes, moves a volume, fails over to its replica, and promotes an imported one. The commands
//! record what is wanted, and then show the progress. So each can be interrupted, and run again.

mod copies;
pub(super) mod drain;
mod failover;
mod moves;
mod objects;
mod promote;
#[cfg(test)]
mod tests;
mod wait;

use anyhow::Result;
use clap::{Args, Subcommand};

use super::kubectl::format_age;
use super::options::{parse_node_id, split_namespaced};
use super::output::{Output, escape_control, print};
use super::{Exit, current_thread_runtime};
use crate::controller::requests::Destination;
use crate::model::names;
use crate::model::volume::copies::parse_moment;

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

The replica's agent checks first that it could serve the volume. If not, nothing is changed.
The volumes of a replicaGroup fail over together. Their pods are deleted, so that they start again.
If you interrupt the command, the controller goes on, but deletes pods only if healing or the failover
policy is on. Run the command again to watch, and to delete them. With zvolt standalone, or if the
Volume objects are lost, run it as root on the replica's host.

Exit status: with --yes, 1 also when one of the volumes has no usable replica.")]
    Failover(failover::Options),
    /// Destroy the copy that a failover has left behind, if it has not gone to the trash yet
    Resync(copies::Resync),
    /// Make an imported volume an ordinary one, which can have snapshots, clones, replicas and limits, and can move
    #[command(after_help = "\
Example:
    zvolt volume promote shop/db --namespace zvolt-system

Stop its pods first. The claim stays, and no data is copied. The dataset is renamed and gets the
settings of its class, so it cannot go back to its old driver. From then on, deleting the volume
destroys its data. If the command is interrupted, run it again.")]
    Promote(promote::Options),
}

pub(super) fn run(options: &Options) -> Result<Exit> {
    current_thread_runtime()?.block_on(async {
        match &options.command {
            Command::Copies(options) => copies::list(options).await,
            Command::Move(options) => moves::run(options).await,
            Command::Failover(options) => failover::run(options).await,
            Command::Promote(options) => promote::run(options).await,
            Command::Resync(options) => copies::resync(options).await,
        }
    })
}

/// What the administrator has said about a destination.
#[derive(Debug, Clone, Default, Args)]
struct DestinationOptions {
    /// Pool or dataset of the destination
    #[arg(long, value_name = "POOL", value_parser = parse_base)]
    to: Option<String>,
    /// CSI node ID of the destination's storage host. With zvolt standalone, a volume can move to a --peer
    #[arg(long, value_name = "HOST", value_parser = parse_node_id)]
    host: Option<String>,
}

impl DestinationOptions {
    fn wanted(&self) -> Destination {
        Destination {
            to: self.to.clone(),
            host: self.host.clone(),
        }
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

/// How long ago a time in `asOf` was. `now` is in milliseconds since the Unix epoch.
fn age(as_of: &str, now: i64) -> String {
    parse_moment(as_of).map_or("?".into(), |then| {
        format_age(((now - then) / 1000).max(0).unsigned_abs())
    })
}
