//! NodeStageVolume and NodePublishVolume. A volume reaches this node in one of three ways, each of which implements [`Attach`]:
//!
//! - `nvme/`: a block volume of another machine, as a namespace over NVMe/TCP.
//! - `zvol/`: a block volume of this machine, as the zvol itself.
//! - `nfs/`: a filesystem volume, as an NFS mount.
//!
//! `block/` contains the code that the first two share once the device exists: verifying, mounting and publishing it.

pub(super) mod block;
mod labels;
pub(super) mod nfs;
pub(super) mod nvme;
pub(super) mod zvol;

use std::time::Instant;

use super::observe::DeviceKind;
use super::paths::MountPoint;
use super::{Error, Node, PublishRequest, StageRequest};
use crate::model::publish::{Published, Target};
use crate::ops::Timeline;

use nfs::Nfs;
use nvme::Nvme;
use zvol::Zvol;

/// One way to attach volumes. Each implementation has its own step type, so it cannot plan a step that it cannot run.
pub(crate) trait Attach {
    /// The type of its publish context.
    type Target;
    /// What the plan of a stage needs to know.
    type Observed;
    /// A step of a stage.
    type Step: crate::ops::Step;

    /// Reads what the plan needs, and changes nothing.
    fn observe(
        stage: &Stage<'_, Self::Target>,
        timeline: &mut Timeline,
    ) -> Result<Self::Observed, Error>;

    /// Plans what is left to do. This is a pure function.
    fn plan(
        request: &StageRequest<Self::Target>,
        observed: &Self::Observed,
    ) -> Result<Vec<Self::Step>, Error>;

    /// Runs the steps in order, until one fails.
    fn run(
        stage: &Stage<'_, Self::Target>,
        plan: &[Self::Step],
        timeline: &mut Timeline,
    ) -> Result<(), Error>;

    /// Attaches the volume, and mounts it on the staging path unless it is a raw block volume.
    fn stage(stage: &Stage<'_, Self::Target>, timeline: &mut Timeline) -> Result<(), Error> {
        let observed = Self::observe(stage, timeline)?;
        Self::run(stage, &Self::plan(stage.request, &observed)?, timeline)
    }

    /// Makes the staged volume available to a pod. Like `stage`, it observes, plans and runs the steps.
    fn publish(publish: &Publish<'_, Self::Target>, timeline: &mut Timeline) -> Result<(), Error>;
}

/// A NodeStageVolume call, with its staging path resolved.
pub(crate) struct Stage<'a, T = Target> {
    node: &'a Node,
    request: &'a StageRequest<T>,
    staging: MountPoint,
    deadline: Instant,
}

impl<'a, T> Stage<'a, T> {
    pub(super) fn new(
        node: &'a Node,
        request: &'a StageRequest<T>,
        deadline: Instant,
    ) -> Result<Self, Error> {
        Ok(Self {
            node,
            request,
            staging: node.paths.resolve(&request.staging_path)?,
            deadline,
        })
    }

    /// Removes a staging mount that is to be made anew.
    fn unmount(&self) -> Result<(), Error> {
        self.node.trims.stop(&self.request.volume, self.deadline)?;
        self.staging.unmount_with_copies(self.deadline)
    }
}

/// A NodePublishVolume call, with its staging and target paths resolved.
pub(crate) struct Publish<'a, T = Target> {
    node: &'a Node,
    request: &'a PublishRequest<T>,
    staging: MountPoint,
    target: MountPoint,
    deadline: Instant,
}

impl<'a, T> Publish<'a, T> {
    pub(super) fn new(
        node: &'a Node,
        request: &'a PublishRequest<T>,
        deadline: Instant,
    ) -> Result<Self, Error> {
        Ok(Self {
            node,
            request,
            staging: node.paths.resolve(&request.stage.staging_path)?,
            target: node.paths.resolve(&request.target_path)?,
            deadline,
        })
    }
}

impl Node {
    /// Attaches a volume and mounts it on the staging path. A raw block volume is only attached.
    pub fn stage(&self, request: &StageRequest<Published>, deadline: Instant) -> Result<(), Error> {
        let work = |timeline: &mut Timeline| match &request.target {
            Published::Device(target) => {
                let request = request.with_target(target.clone());
                let stage = Stage::new(self, &request, deadline)?;
                match self.device_kind(target) {
                    DeviceKind::Nvme => Nvme::stage(&stage, timeline),
                    DeviceKind::Zvol => Zvol::stage(&stage, timeline),
                }
            }
            Published::Share(target) => {
                let request = request.with_target(target.clone());
                nfs::plan::check_request(&request)?;
                Nfs::stage(&Stage::new(self, &request, deadline)?, timeline)
            }
        };
        self.run_operation("NodeStageVolume", &request.volume, deadline, work)
    }

    /// Bind-mounts the staged filesystem, or the device node of a raw block volume, on the pod's path.
    pub fn publish(
        &self,
        request: &PublishRequest<Published>,
        deadline: Instant,
    ) -> Result<(), Error> {
        let work = |timeline: &mut Timeline| match &request.stage.target {
            Published::Device(target) => {
                let request = request.with_target(target.clone());
                let publish = Publish::new(self, &request, deadline)?;
                match self.device_kind(target) {
                    DeviceKind::Nvme => Nvme::publish(&publish, timeline),
                    DeviceKind::Zvol => Zvol::publish(&publish, timeline),
                }
            }
            Published::Share(target) => {
                let request = request.with_target(target.clone());
                nfs::plan::check_request(&request.stage)?;
                Nfs::publish(&Publish::new(self, &request, deadline)?, timeline)
            }
        };
        self.run_operation("NodePublishVolume", &request.stage.volume, deadline, work)
    }

    pub(super) fn device_kind(&self, target: &Target) -> DeviceKind {
        match target.owner_node == self.config.node_id {
            true => DeviceKind::Zvol,
            false => DeviceKind::Nvme,
        }
    }
}
