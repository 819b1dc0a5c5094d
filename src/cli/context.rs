//! Finds the publish context of a volume, which ControllerPublishVolume normally returns. Commands that make node calls by hand need it.

use std::collections::HashMap;
use std::io::Read;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, bail};
use clap::Args;
use serde_json::Value;
use zeroize::Zeroizing;
use zvolt_kernel::mount::Access;

use super::driver::DriverSocket;
use super::options::{host_name, parse_directory};
use crate::agent::adopt;
use crate::model::access::ReadOnly;
use crate::model::authentication::NodeSecret;
use crate::model::publish::{Content, Published, Target};
use crate::model::volume::{Volume, VolumeType};
use crate::node::link::keys;
use crate::node::{KUBELET_DIR, Node};
use crate::serve::options::access::TicketOptions;

/// Where to read the publish context.
#[derive(Debug, Args)]
pub(super) struct ContextSource {
    /// JSON file with the publish context, or - for standard input. In the mode attacher, you can pass the output of kubectl get
    /// volumeattachment NAME -o json. Not needed on the volume's storage host, or on a node that has access through direct attach
    #[arg(long, value_name = "FILE")]
    context: Option<PathBuf>,
}

/// Where to read the secret of a volume with `authentication`.
#[derive(Debug, Args)]
pub(super) struct SecretSource {
    /// Folder with the node secrets, for a volume with `authentication`. Not needed on the volume's storage host
    #[arg(long, value_name = "DIR", value_parser = parse_directory)]
    node_secrets: Option<PathBuf>,
    #[command(flatten)]
    tickets: TicketOptions,
}

impl SecretSource {
    /// Fetches the node's keys in the background, for as long as the command runs.
    pub(super) fn fetch_keys(&self, node: &Arc<Node>) -> Result<()> {
        if let Some(source) = self.tickets.source(None) {
            let (runtime, follow) = (
                super::current_thread_runtime()?,
                keys::follow(node.clone(), source, keys::Role::Command),
            );
            std::thread::Builder::new().spawn(move || runtime.block_on(follow))?;
        }
        Ok(())
    }

    /// Reads the secret that the volume requires; `None` if it requires none, or without `--node-secrets`.
    pub(super) fn secret_for(&self, target: &Published) -> Result<Option<NodeSecret>> {
        let (Some(folder), Some(name)) = (&self.node_secrets, target.secret_name()) else {
            return Ok(None);
        };
        let path = folder.join(name);
        let content = std::fs::read(&path).with_context(|| path.display().to_string())?;
        let secret = NodeSecret::new(name, &Zeroizing::new(content));
        secret.map(Some).map_err(anyhow::Error::msg)
    }
}

impl ContextSource {
    /// Returns the publish context from `--context`. Without that option, it is built from a zvol on this host, or else requested from the
    /// running driver.
    pub(super) fn published(&self, volume: &str, node_id: &str) -> Result<Published> {
        match &self.context {
            Some(file) => {
                let text = read(file).with_context(|| file.display().to_string())?;
                parse(&text).with_context(|| file.display().to_string())
            }
            None => match target_from_zvol(volume, node_id) {
                Ok(target) => Ok(Published::Device(target)),
                Err(error) => Ok(Published::from_context(
                    &context_from_driver(volume).ok_or(error)?,
                )?),
            },
        }
    }

    /// Like `published`, but fails for a filesystem volume.
    pub(super) fn target(&self, volume: &str, node_id: &str) -> Result<Target> {
        match self.published(volume, node_id)? {
            Published::Device(target) => Ok(target),
            Published::Share(_) => bail!(
                "{volume} is a filesystem volume, for which there is no plan: NodeStageVolume mounts it over NFS, and \
                 NodePublishVolume binds that mount"
            ),
        }
    }
}

/// How to mount a volume: read-only if it was published read-only, or if the command asks for it.
pub(super) fn access(read_only: bool, published: ReadOnly) -> Access {
    match read_only || published.is_set() {
        true => Access::ReadOnly,
        false => Access::ReadWrite,
    }
}

fn read(file: &Path) -> std::io::Result<String> {
    if file != Path::new("-") {
        return std::fs::read_to_string(file);
    }
    let mut text = String::new();
    std::io::stdin().lock().read_to_string(&mut text)?;
    Ok(text)
}

/// Parses a publish context, alone or in its VolumeAttachment.
fn parse(text: &str) -> Result<Published> {
    let mut json: Value = serde_json::from_str(text).context("expected a JSON object")?;
    if json["kind"] == "VolumeAttachment" {
        let metadata = json.pointer_mut("/status/attachmentMetadata");
        json = metadata.map(Value::take).unwrap_or_default();
        if json.is_null() {
            bail!(
                "the volume is not attached: the VolumeAttachment has no status.attachmentMetadata"
            );
        }
    }
    let context: HashMap<String, String> = serde_json::from_value(json)
        .context("expected a publish context: an object whose values are strings")?;
    Ok(Published::from_context(&context)?)
}

/// Asks the running driver for the publish context that it received through direct attach.
fn context_from_driver(volume: &str) -> Option<HashMap<String, String>> {
    let channel = DriverSocket::default().channel(Path::new(KUBELET_DIR))?;
    let admission = channel
        .admissions
        .into_iter()
        .find(|a| a.volume == volume)?;
    Some(admission.publish_context).filter(|context| !context.is_empty())
}

/// Builds the publish context from the properties of the zvol. Works only on the volume's storage host.
fn target_from_zvol(volume: &str, node_id: &str) -> Result<Target> {
    let missing = || {
        anyhow!(
            "no pool of {} has volume {volume}: on any other node, --context is needed, unless direct attach has admitted it",
            host_name()
        )
    };
    if !Path::new("/dev/zfs").exists() {
        return Err(missing());
    }
    let found = adopt::find(node_id, volume)?.ok_or_else(missing)?;
    let known = found
        .volume
        .map_err(|why| anyhow!("{}: {why}", found.dataset))?;
    match known.spec.volume_type {
        VolumeType::Block => local_target(&known, found.dataset)
            .ok_or_else(|| anyhow!("the zvol of volume {volume} has no recorded identifiers")),
        VolumeType::Filesystem => bail!(
            "volume {volume} is a filesystem of this host, which is mounted without zvolt: \
             mount -i -t zfs {} PATH",
            found.dataset
        ),
    }
}

fn local_target(volume: &Volume, dataset: String) -> Option<Target> {
    let (spec, status) = (&volume.spec, &volume.status);
    let admission = volume.local_admission();
    Some(Target {
        nguid: admission.nguid()?,
        nqn: admission.target_nqn,
        // A volume on its own host needs no connection.
        portal: SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
        other_portals: Vec::new(),
        must_stay_open: false,
        io_limits: Default::default(),
        trim_interval: None,
        namespace_uuid: status.device_uuid?,
        size_bytes: spec.capacity,
        content: Content::of(volume)?,
        read_only: ReadOnly::No,
        owner_node: spec.owner_node.clone(),
        dataset,
        authentication: None,
        guest: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONTEXT: &str = r#"{
        "nqn": "nqn.2026-11.uk.co.randomvariable.csi.zfs:pvc-1", "portal": "10.0.0.1:4420",
        "namespaceUUID": "00000000-0000-0000-0000-000000000001", "nguid": "07070707070707070707070707070707",
        "sizeBytes": "1073741824", "volumeMode": "Block", "readOnly": "false", "ownerNode": "storage0",
        "dataset": "tank/csi/block/pvc-1"
    }"#;

    #[test]
    fn a_context_is_accepted_alone_or_in_its_volume_attachment() {
        let alone = parse(CONTEXT).unwrap();
        assert!(matches!(&alone, Published::Device(target) if target.owner_node == "storage0"));
        let attachment =
            |status: &str| format!(r#"{{"kind": "VolumeAttachment", "status": {status}}}"#);
        let attached = attachment(&format!(r#"{{"attachmentMetadata": {CONTEXT}}}"#));
        assert_eq!(parse(&attached).unwrap(), alone);
        for (bad, reason) in [
            (attachment("{}"), "is not attached"),
            (attachment("\"attached\""), "is not attached"),
            ("[]".into(), "values are strings"),
            ("".into(), "expected a JSON"),
            ("{}".into(), "ControllerPublishVolume"),
        ] {
            let error = format!("{:#}", parse(&bad).unwrap_err());
            assert!(error.contains(reason), "{bad}: {error}");
        }
    }
}
