//! Stages and publishes block volumes of another machine, which this node reaches as NVMe/TCP namespaces.

pub(crate) mod connection;
pub(crate) mod disconnect;
mod discovery;
mod empty;
pub(crate) mod gates;
mod in_flight;
pub(crate) mod left_behind;
mod limits;
pub(crate) mod metrics;
mod new_address;
pub(crate) mod new_path;
pub(crate) mod pins;
pub(crate) mod plan;
mod portals;
pub(crate) mod refused;
mod replaced;
mod stalls;
mod steps;
pub(crate) mod switch;

use super::block::{self, stage_plan};
use super::{Attach, Publish, Stage};
use crate::model::publish::Target;
use crate::node::observe::DeviceKind;
use crate::node::{Error, StageRequest};
use crate::ops::Timeline;

pub(crate) struct Nvme;

impl Attach for Nvme {
    type Target = Target;
    type Observed = stage_plan::StageState;
    type Step = stage_plan::Step<plan::NvmeStep>;

    fn observe(stage: &Stage<'_>, timeline: &mut Timeline) -> Result<Self::Observed, Error> {
        timeline.step("observe", || block::stage::observe(stage, DeviceKind::Nvme))
    }

    fn plan(request: &StageRequest, observed: &Self::Observed) -> Result<Vec<Self::Step>, Error> {
        let steps = plan::device_steps(&request.target, &observed.controllers);
        stage_plan::plan(request, observed, DeviceKind::Nvme, steps)
    }

    fn run(stage: &Stage<'_>, plan: &[Self::Step], timeline: &mut Timeline) -> Result<(), Error> {
        let Stage {
            node,
            request,
            deadline,
            ..
        } = stage;
        let _entered = node
            .gates
            .enter(&request.target.nqn, gates::Purpose::Connect, *deadline)?;
        steps::StageRun::new(stage).run(plan, timeline)
    }

    fn publish(publish: &Publish<'_>, timeline: &mut Timeline) -> Result<(), Error> {
        let Publish { node, request, .. } = publish;
        let device = block::publish::publish(publish, DeviceKind::Nvme, timeline)?;
        if let Some(device) = device.filter(|_| request.stage.target.must_stay_open) {
            node.pins
                .hold(&node.config.roots, device, &request.target_path)?;
        }
        Ok(())
    }
}
