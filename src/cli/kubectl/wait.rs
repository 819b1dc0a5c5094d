//! `kubectl zvolt wait`, which waits until a drained node has released its volumes.

use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;

use super::client::parse_timeout;
use super::cluster::Cluster;
use super::lists::{NODES, PERSISTENT_VOLUMES, Scope, VOLUMES};
use super::patience::Patience;
use super::{Common, subject};
use crate::cli::Exit;

/// Options of `kubectl zvolt wait`.
#[derive(Debug, Args)]
pub(super) struct Options {
    /// The node, as NAME or node/NAME
    node: String,
    /// How long to wait, such as 90s or 10m
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = parse_timeout)]
    timeout: Duration,
}

pub(super) fn run(common: &Common, options: &Options) -> Result<Exit> {
    let node = match options.node.split_once('/') {
        Some(("node" | "nodes" | "no", name)) => name,
        _ => &options.node,
    };
    let session = common.connect()?;
    let mut patience = Patience::new(options.timeout);
    let mut cluster = session.read(&[NODES, PERSISTENT_VOLUMES, VOLUMES], &Scope::All);
    // A misspelt name must not pass for a node without volumes.
    if !cluster.nodes.contains_key(node) && held_by(node, &cluster)?.is_empty() {
        match cluster.gaps.get(&NODES) {
            Some(why) => bail!("cannot list the nodes: {why}"),
            None => bail!(subject::Error::NotFound(format!(
                "there is no node {node}: see kubectl get nodes"
            ))),
        }
    }
    loop {
        let held = held_by(node, &cluster)?.join(", ");
        if held.is_empty() {
            eprintln!("{node} has released all its volumes.");
            return Ok(Exit::Success);
        }
        patience.wait(&format!(
            "{node} still has {held}. If that lasts, kubectl zvolt explain says why."
        ))?;
        cluster = session.read(&[PERSISTENT_VOLUMES, VOLUMES], &Scope::All);
    }
}

/// The claims or handles of the volumes to which a node is admitted.
fn held_by(node: &str, cluster: &Cluster) -> Result<Vec<String>> {
    let held = cluster.all_volumes()?.filter(|volume| {
        volume
            .status
            .mapped_initiators
            .iter()
            .any(|user| user.node_name == node)
    });
    let name = |handle: &String| {
        cluster
            .claim_of(handle)
            .map_or_else(|| handle.clone(), |claim| claim.to_string())
    };
    Ok(held.map(|volume| name(&volume.metadata.name)).collect())
}
