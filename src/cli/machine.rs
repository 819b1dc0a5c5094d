//! The volumes on this machine, read from its kernel, for the commands that need no running driver.

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::Args;

use super::options::{host_name, parse_directory, parse_node_id};
use super::subject::Subject;
use crate::agent::{self, inventory};
use crate::node::survey::{self, Survey};
use crate::node::{self, KUBELET_DIR};

/// The directory of kubelet.
#[derive(Debug, Args)]
pub(super) struct Kubelet {
    /// kubelet's --root-dir, below which volumes are mounted for pods
    #[arg(long, value_name = "DIR", default_value = KUBELET_DIR, env = "ZVOLT_KUBELET_DIR", value_parser = parse_directory)]
    pub(super) kubelet_dir: PathBuf,
}

impl Default for Kubelet {
    fn default() -> Self {
        Self {
            kubelet_dir: KUBELET_DIR.into(),
        }
    }
}

/// The CSI node ID of this machine.
#[derive(Debug, Args)]
pub(super) struct NodeIdentity {
    /// The --node-id of this machine's driver. Default: the ID that its existing connections use, or else the host name
    #[arg(long, value_name = "ID", env = "ZVOLT_NODE_ID", value_parser = parse_node_id)]
    node_id: Option<String>,
}

impl NodeIdentity {
    pub(super) fn node_id(&self, machine: &Machine) -> String {
        self.node_id.clone().unwrap_or_else(|| machine.node_id())
    }
}

/// The volumes on this machine, in its roles as a node and as a storage host.
#[derive(Debug, Default)]
pub(super) struct Machine {
    /// The volumes that are attached or mounted here.
    pub(super) node: Survey,
    /// The volumes of the pools of this host; empty when it is not a storage host.
    pub(super) exports: Vec<inventory::Volume>,
}

/// One volume on this machine: how it is attached here (`node`), and how it is exported from here (`export`).
#[derive(Debug, Default, PartialEq)]
pub(super) struct FoundVolume<'a> {
    pub(super) handle: Option<&'a str>,
    pub(super) node: Option<&'a survey::Volume>,
    pub(super) export: Option<&'a inventory::Volume>,
}

/// Reads the volumes of this machine. A handle in `subject` helps to find a pooled volume: its device carries only a digest of the handle.
pub(super) fn inspect(kubelet: &Kubelet, subject: Option<&Subject>) -> Result<Machine> {
    let roots = node::Roots::default();
    let mut known: Vec<String> = match subject {
        Some(Subject::Handle(handle)) => vec![handle.clone()],
        _ => Vec::new(),
    };
    let exports = inventory::exports(&agent::Roots::default(), &roots.proc, &known)
        .context("read what this host exports")?;
    known.extend(exports.iter().filter_map(|export| export.volume.clone()));
    let node = survey::survey(&roots, &kubelet.kubelet_dir, &known)
        .context("read the volumes of this node")?;
    Ok(Machine { node, exports })
}

impl Machine {
    /// The node ID with which the driver has connected to storage hosts; the host name when there is no connection.
    pub(super) fn node_id(&self) -> String {
        let connection = self.node.connections.first();
        connection.map_or_else(host_name, |connection| connection.node.clone())
    }

    /// The device and mounts of one of this storage host's volumes, if the host uses the volume itself.
    pub(super) fn local_use_of(&self, export: &inventory::Volume) -> Option<&survey::Volume> {
        let handle = export.volume.as_ref()?;
        self.node
            .volumes
            .iter()
            .find(|here| here.volume.as_ref() == Some(handle))
    }

    /// The volumes that `subject` names.
    pub(super) fn find(&self, subject: &Subject) -> Vec<FoundVolume<'_>> {
        let mut found: Vec<FoundVolume<'_>> = Vec::new();
        for volume in &self.node.volumes {
            if subject.matches(volume.volume.as_deref(), device_of(volume), &volume.places) {
                found.push(FoundVolume {
                    handle: volume.volume.as_deref(),
                    node: Some(volume),
                    export: None,
                });
            }
        }
        // Add the volumes that this machine hosts. One that it also uses may have been found above.
        for export in &self.exports {
            let handle = export.volume.as_deref();
            let device = export.zvol.as_ref().map(|zvol| &*zvol.device);
            let known = found
                .iter_mut()
                .find(|volume| volume.handle == handle && handle.is_some());
            match known {
                Some(volume) => volume.export = Some(export),
                None if subject.matches(handle, device, &[]) => found.push(FoundVolume {
                    handle,
                    node: self.local_use_of(export),
                    export: Some(export),
                }),
                None => {}
            }
        }
        found
    }
}

fn device_of(volume: &survey::Volume) -> Option<&str> {
    volume.device.as_ref().map(|device| &*device.name)
}
