//! `zvolt volumes`: lists the volumes on this machine, as its kernel reports them.

use anyhow::Result;
use clap::Args;
use serde::Serialize;

use super::Exit;
use super::explain::{check_export, check_node, first_broken};
use super::machine::{Kubelet, Machine, inspect};
use super::output::{self, Output, format_size, print, print_json};
use crate::agent::inventory;
use crate::model::names;
use crate::node::kubelet::Role;
use crate::node::survey::{self, Link};

/// Options of `zvolt volumes`.
#[derive(Debug, Args)]
pub(super) struct Options {
    #[command(flatten)]
    kubelet: Kubelet,
    /// Output format; sizes in JSON are bytes
    #[arg(long, short, value_enum, default_value = "table")]
    output: Output,
}

/// A volume and its first problem.
#[derive(Debug, Serialize)]
struct Checked<'a, T> {
    #[serde(flatten)]
    volume: &'a T,
    /// The reason that `zvolt explain` gives.
    reason: Option<&'static str>,
}

/// The result as JSON.
#[derive(Debug, Serialize)]
struct Listing<'a> {
    /// The volumes that are attached or mounted on this machine.
    volumes: Vec<Checked<'a, survey::Volume>>,
    /// The volumes of this storage host.
    exports: Vec<Checked<'a, inventory::Volume>>,
}

pub(super) fn run(options: &Options) -> Result<Exit> {
    let machine = inspect(&options.kubelet, None)?;
    let listing = Listing::new(&machine);
    match options.output {
        Output::Json => print_json(&listing)?,
        Output::Table => print(&table(&listing))?,
    }
    Ok(Exit::Success)
}

impl<'a> Listing<'a> {
    fn new(machine: &'a Machine) -> Self {
        let reason = |links: Vec<_>| first_broken(&links).and_then(|link| link.reason);
        let volumes = machine.node.volumes.iter().map(|volume| Checked {
            reason: reason(check_node(volume, &machine.node.connections, |_| None)),
            volume,
        });
        let exports = machine.exports.iter().map(|volume| Checked {
            // The listing shows no remedies, so it needs no command that restarts the agent.
            reason: reason(check_export(volume, machine.local_use_of(volume), "")),
            volume,
        });
        Self {
            volumes: volumes.collect(),
            exports: exports.collect(),
        }
    }
}

/// Formats the listing. It fits 80 columns if the handles are Kubernetes' usual `pvc-UUID`, no volume has a problem, and pod names are
/// short.
fn table(listing: &Listing<'_>) -> String {
    let mut tables = Vec::new();
    if !listing.volumes.is_empty() {
        let header = ["VOLUME", "DEVICE", "STATE", "SIZE", "FS", "POD"];
        let rows = listing.volumes.iter().map(volume_row);
        tables.push(output::table(header, rows));
    }
    if !listing.exports.is_empty() {
        let header = ["OF THIS HOST", "DEVICE", "STATE", "SIZE", "POOL", "NODES"];
        let rows = listing.exports.iter().map(export_row);
        tables.push(output::table(header, rows));
    }
    match tables.is_empty() {
        true => "no volumes here\n".to_owned(),
        false => tables.join("\n"),
    }
}

fn volume_row(checked: &Checked<'_, survey::Volume>) -> [String; 6] {
    let Checked { volume, reason } = checked;
    let device = volume.device.as_ref();
    let state = match device.map(|device| &device.link) {
        Some(Link::Zvol { .. }) => "local",
        Some(Link::Tcp { .. }) => "live",
        None if volume.server.is_some() => "nfs",
        None => "",
    };
    let fs_types = volume.places.iter().map(|place| place.fs_type.as_str());
    let pods = volume
        .places
        .iter()
        .filter(|place| place.role == Role::Target);
    let pods: Vec<_> = pods
        .filter_map(|place| place.pod.as_ref().map(ToString::to_string))
        .collect();
    [
        volume.volume.clone().unwrap_or("?".into()),
        device.map_or("-".into(), |device| device.name.clone()),
        reason.unwrap_or(state).to_owned(),
        device.map_or("-".into(), |device| format_size(device.bytes)),
        // A path without a filesystem has an empty type, which sorts first.
        fs_types
            .max()
            .filter(|fs_type| !fs_type.is_empty())
            .unwrap_or("-")
            .to_owned(),
        pods.join(","),
    ]
}

fn export_row(checked: &Checked<'_, inventory::Volume>) -> [String; 6] {
    let Checked { volume, reason } = checked;
    let zvol = volume.zvol.as_ref();
    let mut nodes: Vec<_> = volume
        .exports
        .iter()
        .flat_map(|export| export.nodes.clone())
        .collect();
    nodes.sort_unstable();
    nodes.dedup();
    let is_idle = nodes.is_empty() && volume.shared.is_none();
    let is_paused = volume
        .exports
        .iter()
        .flat_map(|export| &export.namespace)
        .any(|namespace| namespace.paused);
    let state = match (is_paused, is_idle) {
        (true, _) => "paused",
        (false, true) => "idle",
        (false, false) => "exported",
    };
    let dataset = zvol.map(|zvol| &zvol.dataset);
    let dataset = dataset.or(volume.shared.as_ref().map(|shared| &shared.dataset));
    [
        volume.volume.clone().unwrap_or("?".into()),
        zvol.map_or("-".into(), |zvol| zvol.device.clone()),
        reason.unwrap_or(state).to_owned(),
        zvol.map_or("-".into(), |zvol| format_size(zvol.bytes)),
        dataset.map_or("-", |name| names::base_of(name)).to_owned(),
        nodes.join(","),
    ]
}
