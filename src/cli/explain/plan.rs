//! `--as CALL`: asks the driver's own planner which steps it would run for that CSI call.

use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::ValueEnum;
use serde::Serialize;

use crate::cli::context::{ContextSource, access};
use crate::cli::machine::FoundVolume;
use crate::model::access::AccessMode;
use crate::model::publish::Target;
use crate::node::kubelet::Role;
use crate::node::{Error, Node, PublishRequest, StageRequest};
use crate::ops::Journal;

/// A CSI call of the orchestrator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Call {
    /// NodeStageVolume
    Stage,
    /// NodePublishVolume, for the path of each pod
    Publish,
    /// NodeUnpublishVolume, for the path of each pod
    Unpublish,
    /// NodeUnstageVolume
    Unstage,
}

impl Call {
    fn name(self) -> &'static str {
        match self {
            Self::Stage => "NodeStageVolume",
            Self::Publish => "NodePublishVolume",
            Self::Unpublish => "NodeUnpublishVolume",
            Self::Unstage => "NodeUnstageVolume",
        }
    }
}

/// What a call would do for one path.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Plan {
    pub(super) call: &'static str,
    pub(super) path: PathBuf,
    /// The names of its steps, as in `zvolt trace`.
    pub(super) steps: Vec<&'static str>,
    /// The error with which the call would be refused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) refused: Option<String>,
}

/// Plans the call for each path that the volume has on this machine.
pub(super) fn plan_call(
    call: Call,
    found: &FoundVolume<'_>,
    node_id: &str,
    kubelet_dir: &Path,
    context: &ContextSource,
) -> Result<Vec<Plan>> {
    let (Some(handle), Some(volume)) = (found.handle, found.node) else {
        return Ok(Vec::new());
    };
    let node = Node::for_command(node_id, kubelet_dir, Journal::new(1))?;
    let paths = |role| {
        let places = volume.places.iter().filter(move |place| place.role == role);
        places.map(|place| place.path.clone()).collect::<Vec<_>>()
    };
    let plan = |path: PathBuf, steps: Result<Vec<&'static str>, Error>| Plan {
        call: call.name(),
        path,
        refused: steps.as_ref().err().map(ToString::to_string),
        steps: steps.unwrap_or_default(),
    };
    let staging_paths = || [paths(Role::Staging), paths(Role::RawStaging)].concat();
    let stage = |target: &Target, staging_path| StageRequest {
        volume: handle.to_owned(),
        target: target.clone(),
        staging_path,
        access: access(false, target.read_only),
        mount_flags: Vec::new(),
        secret: None,
    };
    Ok(match call {
        Call::Unpublish => paths(Role::Target)
            .into_iter()
            .map(|path| plan(path.clone(), node.plan_unpublish(handle, &path)))
            .collect(),
        Call::Unstage => staging_paths()
            .into_iter()
            .map(|path| plan(path.clone(), node.plan_unstage(handle, &path)))
            .collect(),
        Call::Stage => {
            let target = context.target(handle, node_id)?;
            staging_paths()
                .into_iter()
                .map(|path| plan(path.clone(), node.plan_stage(&stage(&target, path))))
                .collect()
        }
        Call::Publish => {
            let target = context.target(handle, node_id)?;
            let staging_path = staging_paths().into_iter().next().unwrap_or_default();
            let request = |target_path| PublishRequest {
                stage: stage(&target, staging_path.clone()),
                target_path,
                mode: AccessMode::SingleNodeMultiWriter,
                access: access(false, target.read_only),
            };
            paths(Role::Target)
                .into_iter()
                .map(|path| plan(path.clone(), node.plan_publish(&request(path))))
                .collect()
        }
    })
}
