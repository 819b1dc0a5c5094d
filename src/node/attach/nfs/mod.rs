//! Stages and publishes filesystem volumes, which a node mounts over NFS. They have no block device, only a mount.
//!
//! All volumes at one server address share the kernel's connection to it. Calls on a mount block while the server is unreachable, so they
//! run on a separate thread, which we abandon at the deadline.

mod client;
pub(crate) mod plan;

use zvolt_kernel::mount::Access;

use super::{Attach, Publish, Stage};
use crate::model::access::AccessMode;
use crate::model::publish::SharedTarget;
use crate::node::observe::PathState;
use crate::node::paths::MountPoint;
use crate::node::{Error, ErrorKind, Node, StageRequest};
use crate::ops::{Step as _, Timeline};

pub(crate) use client::ask_server;

use plan::{PublishState, PublishStep, StageStep, Staging, mount_of};

pub(crate) struct Nfs;

impl Attach for Nfs {
    type Target = SharedTarget;
    type Observed = Staging;
    type Step = StageStep;

    fn observe(stage: &Stage<'_, SharedTarget>, timeline: &mut Timeline) -> Result<Staging, Error> {
        let (observer, staging) = (stage.node.observer(), &stage.staging);
        let state = timeline.step("observe", || observer.path_state(staging))?;
        let Some(mounted) = mount_of(&stage.request.volume, &state) else {
            return Ok(Staging::Other(state));
        };
        // The server from which the volume has failed over may never answer.
        if stage
            .node
            .lost_shares(&stage.request.volume)?
            .contains(&mounted.dev)
        {
            return Ok(Staging::Fenced {
                used_at: observer.published_at(mounted.dev, staging)?,
            });
        }
        match timeline.step("nfs.ask", || ask_server(staging, stage.deadline)) {
            Ok(()) => Ok(Staging::Working(access_of(stage.node, staging)?)),
            Err(error) if error.kind == ErrorKind::FailedPrecondition => Ok(Staging::Fenced {
                used_at: observer.published_at(mounted.dev, staging)?,
            }),
            Err(error) => Err(error),
        }
    }

    fn plan(
        request: &StageRequest<SharedTarget>,
        observed: &Staging,
    ) -> Result<Vec<StageStep>, Error> {
        plan::stage(request, observed)
    }

    fn run(
        stage: &Stage<'_, SharedTarget>,
        plan: &[StageStep],
        timeline: &mut Timeline,
    ) -> Result<(), Error> {
        // We do not use `ops::run`, because it would prefix error messages with the step's name.
        plan.iter().try_for_each(|step| {
            timeline.step(step.name(), || match step {
                StageStep::Unmount => stage.staging.unmount_with_copies(stage.deadline),
                StageStep::Mount => {
                    stage
                        .node
                        .logins
                        .wait_until_known_at(stage.request.target.server.ip(), stage.deadline);
                    client::mount(stage)
                }
            })
        })
    }

    fn publish(publish: &Publish<'_, SharedTarget>, timeline: &mut Timeline) -> Result<(), Error> {
        let observed = timeline.step("observe", || observe_publish(publish))?;
        let plan = plan::publish(publish.request, &observed)?;
        plan.iter().try_for_each(|step| {
            timeline.step(step.name(), || match step {
                PublishStep::Unmount => publish.target.unmount_with_copies(publish.deadline),
                PublishStep::MakeDirectory => publish.target.make_directory(),
                PublishStep::Bind(access) => publish.staging.bind_on(&publish.target, *access),
            })
        })
    }
}

fn observe_publish(publish: &Publish<'_, SharedTarget>) -> Result<PublishState, Error> {
    let (request, observer) = (publish.request, publish.node.observer());
    let mut observed = PublishState {
        staging: observer.path_state(&publish.staging)?,
        target: observer.path_state(&publish.target)?,
        published: None,
        used_at: Vec::new(),
    };
    let Some(staged) = mount_of(&request.stage.volume, &observed.staging) else {
        return Ok(observed);
    };
    if matches!(&observed.target, PathState::Mount(mounted) if mounted.dev == staged.dev) {
        observed.published = Some(access_of(publish.node, &publish.target)?);
    } else if request.mode == AccessMode::SingleNodeSingleWriter {
        observed.used_at = observer.published_at(staged.dev, &publish.staging)?;
    }
    Ok(observed)
}

/// Whether a mount allows writes. This reads the mount table, so it does not contact the server.
fn access_of(node: &Node, mount_point: &MountPoint) -> Result<Access, Error> {
    let options = mount_point.options(&node.config.roots.proc)?;
    Ok(match options.mount_is_read_only() {
        true => Access::ReadOnly,
        false => Access::ReadWrite,
    })
}
