//! Dry runs of the node calls. Each observes and plans like the real call, then returns the names of the steps without running them.

use std::path::Path;
use std::time::Instant;

use crate::node::attach::block::{publish, publish_plan};
use crate::node::attach::nvme::Nvme;
use crate::node::attach::zvol::Zvol;
use crate::node::attach::{Attach, Publish, Stage};
use crate::node::detach::plan;
use crate::node::observe::DeviceKind;
use crate::node::{Error, Node, PublishRequest, StageRequest};
use crate::ops::{Step, Timeline};

/// The names of the steps, or the error with which the call would fail.
type Steps = Result<Vec<&'static str>, Error>;

fn step_names(plan: &[impl Step]) -> Vec<&'static str> {
    plan.iter().map(Step::name).collect()
}

impl Node {
    /// The steps of a NodeStageVolume.
    pub fn plan_stage(&self, request: &StageRequest) -> Steps {
        let stage = Stage::new(self, request, Instant::now())?;
        let unrecorded = &mut Timeline::start("dry run", &request.volume, None);
        Ok(match self.device_kind(&request.target) {
            DeviceKind::Nvme => {
                step_names(&Nvme::plan(request, &Nvme::observe(&stage, unrecorded)?)?)
            }
            DeviceKind::Zvol => {
                step_names(&Zvol::plan(request, &Zvol::observe(&stage, unrecorded)?)?)
            }
        })
    }

    /// The steps of a NodePublishVolume.
    pub fn plan_publish(&self, request: &PublishRequest) -> Steps {
        let call = Publish::new(self, request, Instant::now())?;
        let observed = publish::observe(&call, self.device_kind(&request.stage.target))?;
        if publish_plan::must_restage(request, &observed) {
            return Ok(vec![publish::RESTAGE]); // The call observes again after this step, and plans the rest then.
        }
        Ok(step_names(&publish_plan::plan(request, &observed)?))
    }

    /// The steps of a NodeUnpublishVolume.
    pub fn plan_unpublish(&self, volume: &str, target_path: &Path) -> Steps {
        let Some(target) = self.paths.resolve_if_present(target_path)? else {
            return Ok(Vec::new());
        };
        let plan = plan::unpublish(volume, &self.observer().path_state(&target)?)?;
        Ok(step_names(&plan))
    }

    /// The steps of a NodeUnstageVolume.
    pub fn plan_unstage(&self, volume: &str, staging_path: &Path) -> Steps {
        let staging = self.paths.resolve_if_present(staging_path)?;
        let observed = self.observer().for_unstage(volume, staging.as_ref())?;
        Ok(step_names(&plan::unstage(volume, &observed)?))
    }
}
