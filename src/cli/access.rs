//! `zvolt access`: says which nodes may fetch keys from a standalone host, and shows how closed that host is.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use clap::{Args, Subcommand};
use serde_json::json;

use super::options::{parse_directory, parse_node_id};
use super::output::{Output, print, print_json};
use super::{Exit, current_thread_runtime};
use crate::channel::messages::addresses_in;
use crate::channel::ticket::Claim;
use crate::model::host_access::AccessStatus;
use crate::node::link::keys::TicketFile;
use crate::serve::key_server::key_in;
use crate::store::dir::{DirStore, MemberFolder};
use crate::store::{Objects as _, Store as _};

pub(super) const HELP: &str = "\
Example, on a host that runs zvolt standalone --access closed:
    zvolt access grant node0 | ssh node0 install -D -m 600 /dev/stdin /etc/zvolt/tickets/storage0

Then start zvolt node there with --tickets /etc/zvolt/tickets. On Kubernetes, nodes get their tickets
from the controller, and kubectl zvolt hosts shows the status.";

/// Options of `zvolt access`.
#[derive(Debug, Args)]
pub(super) struct Options {
    /// Directory of the embedded store
    #[arg(long, global = true, value_name = "DIR", default_value = "/var/lib/zvolt", env = "ZVOLT_STORE", value_parser = parse_directory)]
    store: PathBuf,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Print a node's ticket, with which it fetches its keys. Keep it as secret as a key
    Grant(NodeId),
    /// Make a node's ticket invalid. The node loses its keys as soon as no volume is attached to it
    Revoke(NodeId),
    /// Show the mode, the nodes with tickets, and where the host is less closed than its mode. In that case the exit status is 1
    Status {
        /// Output format
        #[arg(long, short, value_enum, default_value = "table")]
        output: Output,
    },
}

#[derive(Debug, Args)]
struct NodeId {
    /// The --node-id of the node
    #[arg(value_name = "NODE_ID", value_parser = parse_node_id)]
    node: String,
}

pub(super) fn run(Options { store, verb }: &Options) -> Result<Exit> {
    let (host, status) = last_report(store)?;
    let members = MemberFolder::open(store)?;
    match verb {
        Verb::Grant(NodeId { node }) => {
            let (key, member) = (key_in(&members)?, &members.grant(node)?);
            let claim = Claim {
                node,
                member,
                host: key.public(),
            };
            print_json(&TicketFile {
                host,
                addresses: addresses_in(&status.addresses),
                key: key.public().to_string(),
                node: node.clone(),
                ticket: BASE64.encode(claim.sign(&key)),
            })?;
        }
        Verb::Revoke(NodeId { node }) => members.revoke(node)?,
        Verb::Status { output } => {
            let nodes: Vec<String> = members.list()?.into_keys().collect();
            let gaps = status
                .gaps
                .iter()
                .map(|gap| format!("gap      {}: {}\n", gap.reason, gap.message));
            match output {
                Output::Json => {
                    print_json(&json!({"mode": status.mode, "nodes": nodes, "gaps": status.gaps}))?
                }
                Output::Table => print(&format!(
                    "mode     {}\ntickets  {}\n{}",
                    status.mode.as_str(),
                    nodes.join(", "),
                    String::from_iter(gaps)
                ))?,
            }
            return Ok(Exit::success_if(status.gaps.is_empty()));
        }
    }
    Ok(Exit::Success)
}

/// The host's node ID, and what its agent last reported.
fn last_report(store: &Path) -> Result<(String, AccessStatus)> {
    let advice = format!(
        "start zvolt standalone with --access first, or name its store if that is not {}",
        store.display()
    );
    ensure!(
        store
            .join("identity")
            .try_exists()
            .context("this command needs root")?,
        advice
    );
    let store = DirStore::open(store)?;
    let hosts = current_thread_runtime()?.block_on(store.storage_nodes().list())?;
    let newest = hosts
        .objects
        .into_iter()
        .max_by_key(|host| host.status.observed_at.clone());
    newest
        .and_then(|host| Some((host.spec.node_name, host.status.access?)))
        .context(advice)
}
