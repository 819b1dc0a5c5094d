//! Stages and publishes block volumes whose pool is on this machine. The node uses the zvol directly, without NVMe.

pub(crate) mod plan;

use std::path::Path;

use zvolt_kernel::block::{self, Access};

use super::block::stage::{StagedDevice, observe};
use super::block::stage_plan::{self, StageState, Step};
use super::nvme::disconnect;
use super::{Attach, Publish, Stage};
use crate::model::publish::Target;
use crate::node::observe::DeviceKind;
use crate::node::{Error, StageRequest};
use crate::ops::{self, Timeline};
use crate::zvols::{Opened, exported};

use plan::ZvolStep;

pub(crate) struct Zvol;

impl Attach for Zvol {
    type Target = Target;
    type Observed = StageState;
    type Step = Step<ZvolStep>;

    fn observe(stage: &Stage<'_>, timeline: &mut Timeline) -> Result<StageState, Error> {
        timeline.step("observe", || observe(stage, DeviceKind::Zvol))
    }

    fn plan(request: &StageRequest, observed: &StageState) -> Result<Vec<Self::Step>, Error> {
        let steps = plan::device_steps(request, &observed.controllers);
        stage_plan::plan(request, observed, DeviceKind::Zvol, steps)
    }

    fn run(stage: &Stage<'_>, plan: &[Self::Step], timeline: &mut Timeline) -> Result<(), Error> {
        let (node, volume) = (stage.node, &stage.request.volume);
        let mut device = StagedDevice::new(stage, DeviceKind::Zvol);
        // Keep the zvol open until it is mounted. That speeds up later opens: only the first open of a zvol waits for a global ZFS lock.
        let mut opened = None;
        let outcome = ops::run(timeline, stage.deadline, plan, |step| match step {
            Step::Device(ZvolStep::CheckUnused) => disconnect::check_unused(node, volume),
            Step::Device(ZvolStep::Disconnect(controllers)) => {
                disconnect::disconnect_all(node, controllers, stage.deadline)
            }
            Step::Device(ZvolStep::AwaitZvol) => {
                device.id = Some(opened.insert(await_zvol(stage)?).id);
                Ok(())
            }
            Step::Device(ZvolStep::Verify) => verify(stage, &mut device),
            Step::Device(ZvolStep::SetAccess(access)) => set_access(stage, &device, *access),
            Step::Unmount => stage.unmount(),
            Step::MakeDirectory => stage.staging.make_directory(),
            Step::Mount => device.mount(),
            Step::Grow => device.grow(),
        });
        Ok(outcome?)
    }

    fn publish(publish: &Publish<'_>, timeline: &mut Timeline) -> Result<(), Error> {
        super::block::publish::publish(publish, DeviceKind::Zvol, timeline).map(drop)
    }
}

fn await_zvol(stage: &Stage<'_>) -> Result<Opened, Error> {
    let (zvols, dataset) = (stage.node.devices.zvols(), &stage.request.target.dataset);
    zvols.wait_for(dataset, stage.deadline)?.ok_or_else(|| {
        Error::deadline_exceeded(format!(
            "no device of zvol {dataset} has appeared on this host: is its pool imported (zpool list), and \
             is volmode dev (zfs get volmode {dataset})?"
        ))
    })
}

/// Verifies the zvol. Drops this machine's cached pages first, because another node may have written to the zvol.
fn verify(stage: &Stage<'_>, device: &mut StagedDevice<'_>) -> Result<(), Error> {
    let roots = &stage.node.config.roots;
    check_not_exported(&roots.dev, &stage.request.volume)?;
    let zvol = block::node(&roots.sys, &roots.dev, device.found()?)?;
    block::flush(&zvol.open()?, &zvol.path)?;
    device.verify()
}

fn check_not_exported(dev: &Path, volume: &str) -> Result<(), Error> {
    if !exported::is_served(dev, volume).map_err(|error| Error::internal(error.to_string()))? {
        return Ok(());
    }
    Err(Error::failed_precondition(format!(
        "volume {volume} is still exported to another node, as after a restore of the store: the agent on this host has to fence that \
         node first; see zvolt explain {volume}"
    )))
}

/// Sets or clears the kernel's read-only flag on the zvol. With local attach, nothing else makes the device refuse writes (rule 5).
fn set_access(stage: &Stage<'_>, device: &StagedDevice<'_>, access: Access) -> Result<(), Error> {
    let zvol = &device.verified()?.node;
    if block::set_access(&zvol.open()?, &zvol.path, access)? == access {
        return Ok(());
    }
    let dataset = &stage.request.target.dataset;
    let why = format!("writes to it cannot be allowed: see zfs get readonly {dataset}");
    Err(device.expected.refuse(&zvol.path, &why))
}
