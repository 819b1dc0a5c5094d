//! `zvolt attach`, `publish`, `unpublish` and `detach`: make the CSI node calls by hand. Each command runs the driver's code in its own
//! process, so the driver need not be running.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use clap::Args;
use zvolt_kernel::zfs::Zfs;

use super::Exit;
use super::context::{ContextSource, SecretSource, access};
use super::machine::{Kubelet, Machine, NodeIdentity, inspect};
use super::options::{parse_directory, parse_handle};
use super::output::{Output, print, print_json};
use super::subject::Subject;
use super::waterfall;
use crate::agent;
use crate::model::access::{AccessMode, ReadOnly};
use crate::model::publish::{Content, Published};
use crate::node::survey::State;
use crate::node::{self, Node, PublishRequest, StageRequest};
use crate::ops::Journal;
use crate::zvols::by_hand;

/// How long a call may take.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Where volumes are mounted when no path is given.
const DEFAULT_MOUNT_DIR: &str = "/run/zvolt/mounts";

/// Options of all four commands.
#[derive(Debug, Args)]
struct Common {
    /// Handle of the volume
    #[arg(value_name = "VOLUME", value_parser = parse_handle)]
    volume: String,
    #[command(flatten)]
    identity: NodeIdentity,
    /// Output format of the steps that were run
    #[arg(long, short, value_enum, default_value = "table")]
    output: Output,
}

/// Options of `zvolt attach`.
#[derive(Debug, Args)]
pub(super) struct Attach {
    #[command(flatten)]
    common: Common,
    /// Directory to mount the volume on. Default: /run/zvolt/mounts/VOLUME
    #[arg(value_name = "PATH", value_parser = parse_directory)]
    path: Option<PathBuf>,
    #[command(flatten)]
    context: ContextSource,
    #[command(flatten)]
    secrets: SecretSource,
    /// Mount read-only, and write nothing to the volume. Even the filesystem's journal is not replayed
    #[arg(long)]
    read_only: bool,
}

/// Options of `zvolt publish`.
#[derive(Debug, Args)]
pub(super) struct Publish {
    #[command(flatten)]
    common: Common,
    /// Path to bind the volume to. It is created: a directory, or a file for a raw volume
    #[arg(value_name = "PATH", value_parser = parse_directory)]
    path: PathBuf,
    /// The PATH that was given to zvolt attach, if any
    #[arg(long, value_name = "PATH", value_parser = parse_directory)]
    attached: Option<PathBuf>,
    #[command(flatten)]
    context: ContextSource,
    #[command(flatten)]
    secrets: SecretSource,
    /// Make the new path read-only
    #[arg(long)]
    read_only: bool,
}

/// Options of `zvolt unpublish`.
#[derive(Debug, Args)]
pub(super) struct Unpublish {
    #[command(flatten)]
    common: Common,
    /// The PATH that was given to zvolt publish
    #[arg(value_name = "PATH", value_parser = parse_directory)]
    path: PathBuf,
}

/// Options of `zvolt detach`.
#[derive(Debug, Args)]
pub(super) struct Detach {
    #[command(flatten)]
    common: Common,
    /// The PATH that was given to zvolt attach, if any
    #[arg(value_name = "PATH", value_parser = parse_directory)]
    path: Option<PathBuf>,
}

/// NodeStageVolume: mounts a volume, or only connects it when it is raw.
pub(super) fn attach(options: &Attach) -> Result<Exit> {
    let common = &options.common;
    let caller = Caller::new(common)?;
    let mut target = options.context.published(&common.volume, &caller.node_id)?;
    let path = path_or_default(options.path.as_ref(), &common.volume);
    let resolved = path.canonicalize().unwrap_or_else(|_| path.clone());
    refuse_if_mounted_elsewhere(&caller.machine, &common.volume, &resolved)?;
    if let Published::Device(device) = &mut target {
        if options.read_only && device.owner_node == caller.node_id {
            device.read_only = ReadOnly::Yes;
        }
        refuse_if_nodes_allowed(&caller.machine, &common.volume)?;
    }
    fs::create_dir_all(&path).with_context(|| format!("mkdir {}", path.display()))?;
    options.secrets.fetch_keys(&caller.node)?;
    let request = StageRequest {
        volume: common.volume.clone(),
        staging_path: resolve_parent(&path)?,
        access: access(options.read_only, target.read_only()),
        mount_flags: Vec::new(),
        secret: options.secrets.secret_for(&target)?,
        target,
    };
    end_older_mounts(&request.target, &caller.node_id)?;
    // That has waited for the pool, and the agent may have admitted a node meanwhile.
    let check_again = || match request.target {
        Published::Device(_) => refuse_if_nodes_allowed(&inspect_for(common)?, &common.volume),
        _ => Ok(()),
    };
    check_again()?;
    let outcome = caller.node.stage(&request, Instant::now() + TIMEOUT);
    if outcome.is_ok() && is_raw_zvol(&request.target, &caller.node_id) {
        by_hand::mark(&common.volume)?;
    }
    // The agent notices us only when the mount is complete.
    if outcome.is_ok()
        && let Err(error) = check_again()
    {
        by_hand::unmark(&common.volume)?;
        let deadline = Instant::now() + TIMEOUT;
        let undone = caller
            .node
            .unstage(&common.volume, &request.staging_path, deadline);
        undone.with_context(|| {
            format!(
                "{error:#}. It is still on {}: detach it at once",
                path.display()
            )
        })?;
        return Err(error);
    }
    caller.report(outcome, || match &request.target {
        Published::Device(device) if device.content == Content::Raw => {
            "it is connected: zvolt volumes shows its device".to_owned()
        }
        _ => format!("it is on {}", path.display()),
    })
}

/// NodePublishVolume: binds an attached volume to another path.
pub(super) fn publish(options: &Publish) -> Result<Exit> {
    let common = &options.common;
    let caller = Caller::new(common)?;
    let target = options.context.published(&common.volume, &caller.node_id)?;
    let attached = path_or_default(options.attached.as_ref(), &common.volume);
    let staging_path = resolve_parent(&attached)?;
    let target_path = resolve_parent(&options.path)?;
    let is_read_only = is_read_only_at(&caller.machine, &common.volume, &staging_path);
    let deadline = Instant::now() + TIMEOUT;
    options.secrets.fetch_keys(&caller.node)?;
    // A raw zvol can be published without an attach, so this does its checks.
    if is_raw_zvol(&target, &caller.node_id)
        && !options.read_only
        && !by_hand::is_marked(&common.volume)?
    {
        refuse_if_nodes_allowed(&caller.machine, &common.volume)?;
        end_older_mounts(&target, &caller.node_id)?;
        by_hand::mark(&common.volume)?;
        // The agent notices us only by the mark, and may have admitted a node before it.
        let alone = inspect_for(common)
            .and_then(|machine| refuse_if_nodes_allowed(&machine, &common.volume));
        if alone.is_err() {
            by_hand::unmark(&common.volume)?;
        }
        alone?;
    }
    let request = PublishRequest {
        target_path,
        mode: AccessMode::SingleNodeMultiWriter,
        access: access(options.read_only, target.read_only()),
        stage: StageRequest {
            volume: common.volume.clone(),
            staging_path,
            access: access(is_read_only, target.read_only()),
            mount_flags: Vec::new(),
            secret: options.secrets.secret_for(&target)?,
            target,
        },
    };
    let outcome = caller.node.publish(&request, deadline);
    caller.report(outcome, || format!("it is on {}", options.path.display()))
}

/// NodeUnpublishVolume: unmounts a volume from a path, and removes the path.
pub(super) fn unpublish(options: &Unpublish) -> Result<Exit> {
    let caller = Caller::new(&options.common)?;
    let path = resolve_parent(&options.path)?;
    let deadline = Instant::now() + TIMEOUT;
    let outcome = caller
        .node
        .unpublish(&options.common.volume, &path, deadline);
    caller.report(outcome, || {
        format!("it is not on {} any more", path.display())
    })
}

/// NodeUnstageVolume: unmounts and disconnects a volume.
pub(super) fn detach(options: &Detach) -> Result<Exit> {
    let volume = &options.common.volume;
    let caller = Caller::new(&options.common)?;
    let path = path_or_default(options.path.as_ref(), volume);
    // Without its parent directory, nothing can be mounted on the path.
    let staging = resolve_parent(&path).unwrap_or_else(|_| path.clone());
    let deadline = Instant::now() + TIMEOUT;
    if by_hand::is_marked(volume)? {
        let unused = caller.node.check_zvol_closed(volume, deadline);
        unused.with_context(|| format!("{volume} stays attached; see zvolt holders {volume}"))?;
    }
    let outcome = caller.node.unstage(volume, &staging, deadline);
    if outcome.is_ok() {
        by_hand::unmark(volume)?;
    }
    if outcome.is_ok() && options.path.is_none() {
        // Remove the default mount point, which `zvolt attach` created. If somebody has put files there, this fails and they are kept.
        drop(fs::remove_dir(&path));
    }
    caller.report(outcome, || {
        format!("{volume} is not on this machine any more")
    })
}

/// Makes one call to the node's code, in this process.
struct Caller {
    node: Arc<Node>,
    node_id: String,
    /// The volumes on this machine before the call.
    machine: Machine,
    journal: Journal,
    output: Output,
}

impl Caller {
    fn new(common: &Common) -> Result<Self> {
        let machine = inspect_for(common)?;
        let node_id = common.identity.node_id(&machine);
        let journal = Journal::new(1);
        Ok(Self {
            node: Node::for_command(&node_id, Path::new("/"), journal.clone())?,
            node_id,
            machine,
            journal,
            output: common.output,
        })
    }

    /// Prints the steps that were run, as `zvolt trace` does, and then the error or the message from `success`.
    fn report(
        &self,
        outcome: Result<(), node::Error>,
        success: impl Fn() -> String,
    ) -> Result<Exit> {
        let operations = self.journal.operations(None);
        match self.output {
            Output::Json => print_json(&operations)?,
            Output::Table => print(&waterfall::render(&operations))?,
        }
        outcome?;
        if let Output::Table = self.output {
            print(&format!("\n{}\n", success()))?;
        }
        Ok(Exit::Success)
    }
}

fn inspect_for(common: &Common) -> Result<Machine> {
    let subject = Subject::Handle(common.volume.clone());
    inspect(&Kubelet::default(), Some(&subject))
}

/// Fails if the volume is already mounted at another path on this machine. A pod may be using it there, and would lose the changes made
/// through a second mount.
fn refuse_if_mounted_elsewhere(machine: &Machine, volume: &str, path: &Path) -> Result<()> {
    for found in machine.find(&Subject::Handle(volume.to_owned())) {
        let mut places = found.node.iter().flat_map(|volume| &volume.places);
        if let Some(place) = places.find(|p| p.state != State::Empty && p.path != path) {
            bail!(
                "volume {volume} is already on this machine, at {}",
                place.path.display()
            );
        }
    }
    Ok(())
}

/// Fails if any node may connect to the volume. That node could be writing without this host noticing, and there must be only one writer
/// (rule 4).
pub(super) fn refuse_if_nodes_allowed(machine: &Machine, volume: &str) -> Result<()> {
    for found in machine.find(&Subject::Handle(volume.to_owned())) {
        let mut exports = found.export.iter().flat_map(|volume| &volume.exports);
        if let Some(node) = exports.find_map(|export| export.nodes.first()) {
            bail!(
                "{node} is let in to volume {volume}, and may be writing to it: stop the pods that use it there, so that \
                 ControllerUnpublishVolume is called; or, to read its present state, take a snapshot and clone that"
            );
        }
    }
    Ok(())
}

fn is_raw_zvol(target: &Published, node_id: &str) -> bool {
    matches!(target, Published::Device(device) if device.content == Content::Raw && device.owner_node == node_id)
}

/// Comes before a zvol of this host is written to. A node that waits for this host must not go on with caches that this makes wrong.
pub(super) fn end_older_mounts(target: &Published, node_id: &str) -> Result<()> {
    let dataset = match target {
        Published::Device(device) if device.owner_node == node_id && !device.read_only.is_set() => {
            &device.dataset
        }
        _ => return Ok(()),
    };
    // Without ZFS' libraries, the context is that of an admission, so the agent has fenced the earlier writer.
    let Ok(zfs) = Zfs::load() else {
        return Ok(());
    };
    agent::by_hand::note_writer(&zfs, dataset).with_context(|| {
        format!("the pool cannot record that {dataset} is written to: free some space, or attach it with --read-only")
    })
}

/// Whether the volume is mounted read-only on `path`, as after `zvolt attach --read-only`. `publish` must then request read-only staging
/// too. Otherwise the node's code would mount the volume again for writing (rule 5).
fn is_read_only_at(machine: &Machine, volume: &str, path: &Path) -> bool {
    let found = machine.find(&Subject::Handle(volume.to_owned()));
    let volumes = found.iter().filter_map(|found| found.node);
    let mut places = volumes.flat_map(|volume| &volume.places);
    places.any(|place| place.path == path && place.read_only)
}

fn path_or_default(path: Option<&PathBuf>, volume: &str) -> PathBuf {
    path.map_or_else(|| Path::new(DEFAULT_MOUNT_DIR).join(volume), Clone::clone)
}

/// Resolves symbolic links in the parent directory: the node's code refuses to follow any.
fn resolve_parent(path: &Path) -> Result<PathBuf> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        bail!(
            "{} cannot be a mount point: it has no parent directory",
            path.display()
        );
    };
    let parent = parent
        .canonicalize()
        .with_context(|| parent.display().to_string())?;
    Ok(parent.join(name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::kubelet::Role;
    use crate::node::survey::{Survey, Volume, VolumePath};

    #[test]
    fn rule_05_a_volume_that_was_attached_read_only_is_recognised() {
        let place = |path: &str, read_only| VolumePath {
            path: path.into(),
            role: Role::Other,
            pod: None,
            state: State::Mounted,
            fs_type: "ext4".into(),
            read_only,
        };
        let volume = Volume {
            volume: Some("pvc-1".into()),
            device: None,
            server: None,
            places: vec![place("/mnt/reader", true), place("/mnt/writer", false)],
        };
        let machine = Machine {
            node: Survey {
                volumes: vec![volume],
                connections: Vec::new(),
            },
            exports: Vec::new(),
        };
        let is_read_only = |path: &str| is_read_only_at(&machine, "pvc-1", Path::new(path));
        assert!(is_read_only("/mnt/reader"));
        assert!(!is_read_only("/mnt/writer") && !is_read_only("/mnt"));
    }
}
