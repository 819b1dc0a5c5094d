//! The steps of a stage and a publish. Mirrors `node/attach/`.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use zvolt_kernel::mount::Access;
use zvolt_kernel::nvme::Controller;

use super::Driver;
use super::observe::device_of;
use crate::model::names;
use crate::model::publish::{Content, Published, SharedTarget, Target};
use crate::node::decisions::connection::{Entrance, Initiator, initiator_for};
use crate::node::decisions::gates::Purpose;
use crate::node::decisions::nfs_plan::{self, PublishStep, StageStep, Staging};
use crate::node::decisions::nvme_plan::{NvmeStep, device_steps};
use crate::node::decisions::publish_plan::{self, LayerState, PublishState};
use crate::node::decisions::stage_plan::{self, StageState, Step};
use crate::node::decisions::{DeviceKind, ExpectedDevice, any_live};
use crate::node::relocations::restore_confirmed_path;
use crate::node::{Error, PublishRequest, StageRequest};
use crate::ops::clock;
use crate::tests::simulation::io::{Answer, Request};
use crate::tests::simulation::network;
use crate::tests::simulation::node::kernel::State;
use crate::tests::simulation::node::kernel::mounts::{Backing, STAGING, ask_server};
use crate::tests::simulation::node::kernel::nvme::number_of;
use crate::tests::simulation::storage::Refusal;

/// How long a connect to an unreachable host takes to fail.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// What the steps of a stage have found or made so far.
#[derive(Default)]
struct Progress {
    connected: Option<u32>,
    disk: Option<u32>,
}

impl Driver {
    pub(super) fn stage(
        &self,
        request: &StageRequest<Published>,
        deadline: Instant,
    ) -> Result<(), Error> {
        match request.target.clone() {
            Published::Device(target) => self.stage_device(&request.with_target(target), deadline),
            Published::Share(target) => self.stage_share(&request.with_target(target), deadline),
        }?;
        restore_confirmed_path(self, request, deadline);
        Ok(())
    }

    pub(super) fn publish(
        &self,
        request: &PublishRequest<Published>,
        pod: &str,
        deadline: Instant,
    ) -> Result<(), Error> {
        match request.stage.target.clone() {
            Published::Device(target) => {
                self.publish_device(&request.with_target(target), pod, deadline)
            }
            Published::Share(target) => {
                self.publish_share(&request.with_target(target), pod, deadline)
            }
        }
    }

    fn stage_device(&self, request: &StageRequest, deadline: Instant) -> Result<(), Error> {
        let StageRequest { volume, target, .. } = request;
        let state = self.kernel.state();
        let observed = StageState {
            staging: state.path_state(volume, STAGING),
            staging_access: state.access_at(volume, STAGING),
            controllers: self.controllers(&state, Entrance::of(request)),
            used_at: state.published_at(volume),
        };
        drop(state);
        let steps = device_steps(target, &observed.controllers);
        let plan = stage_plan::plan(request, &observed, DeviceKind::Nvme, steps)?;
        let _entered = self.gates.enter(&target.nqn, Purpose::Connect, deadline)?;
        let mut progress = Progress::default();
        let outcome = plan
            .iter()
            .try_for_each(|step| self.stage_step(request, step, &mut progress, deadline));
        if outcome.is_err() && !ExpectedDevice::new(request, DeviceKind::Nvme).is_pooled() {
            self.disconnect(progress.connected, "a stage has failed");
        }
        outcome
    }

    fn stage_step(
        &self,
        request: &StageRequest,
        step: &Step<NvmeStep>,
        progress: &mut Progress,
        deadline: Instant,
    ) -> Result<(), Error> {
        let StageRequest { volume, target, .. } = request;
        let entrance = Entrance::of(request);
        let mut must_connect = false;
        match step {
            Step::Device(NvmeStep::Connect) => must_connect = true,
            Step::Device(NvmeStep::AwaitController) => {
                must_connect = self.wait_for("a live controller", deadline, |state| {
                    let found = self.controllers(state, entrance);
                    (found.is_empty() || any_live(&found)).then_some(found.is_empty())
                })?;
            }
            Step::Device(NvmeStep::AskController) => {
                let state = self.kernel.state();
                let is_silent =
                    |c: &Controller| state.nvme.active_namespaces(number_of(c)).is_none();
                must_connect = self.controllers(&state, entrance).iter().all(is_silent);
            }
            Step::Device(NvmeStep::AwaitNamespace) => {
                progress.disk =
                    Some(
                        self.wait_for("the namespace, in its full size", deadline, |state| {
                            let (number, disk) = state.nvme.find(target.namespace_uuid)?;
                            (disk.size >= target.size_bytes).then_some(number)
                        })?,
                    );
            }
            Step::Device(NvmeStep::Verify) => {
                self.verify(request, progress.disk.unwrap(), deadline)?
            }
            Step::Unmount => self.unmount(volume, STAGING, deadline)?,
            Step::Mount => self.mount(
                volume,
                STAGING,
                Backing::Disk(progress.disk.unwrap()),
                request.access,
            )?,
            Step::Device(NvmeStep::LimitRequestSize) | Step::MakeDirectory | Step::Grow => {}
        }
        if must_connect {
            let initiator = initiator_for(
                &self.host_nqn,
                &self.logins,
                entrance,
                target.portal,
                deadline,
            )?;
            progress.connected = self.connect(&target.nqn, initiator)?;
        }
        Ok(())
    }

    fn verify(&self, request: &StageRequest, disk: u32, deadline: Instant) -> Result<(), Error> {
        let Target {
            nqn,
            nguid,
            content,
            ..
        } = &request.target;
        if self
            .kernel
            .state()
            .nvme
            .disks
            .get(&disk)
            .is_some_and(|found| found.nqn != *nqn || found.nguid != *nguid)
        {
            return Err(Error::failed_precondition(
                "the disk has other identifiers than the publish context",
            ));
        }
        match content {
            Content::Raw => Ok(()),
            Content::Filesystem { .. } => self.complete("the superblock", deadline, |state| {
                state.nvme.request(disk, &request.volume, &Request::Read)
            }),
        }
    }

    fn publish_device(
        &self,
        request: &PublishRequest,
        pod: &str,
        deadline: Instant,
    ) -> Result<(), Error> {
        use publish_plan::Step;
        let volume = &request.stage.volume;
        let mut observed = self.observe_publish(&request.stage, pod);
        if publish_plan::must_restage(request, &observed) {
            if !observed.staging.is_gone() {
                self.unmount(volume, STAGING, deadline)?;
            }
            self.stage_device(&request.stage, deadline)?;
            observed = self.observe_publish(&request.stage, pod);
        }
        let plan = publish_plan::plan(request, &observed)?;
        plan.into_iter().try_for_each(|step| match step {
            Step::Verify(device) => self.verify(&request.stage, device.minor, deadline),
            Step::Unmount => self.unmount(volume, pod, deadline),
            Step::Bind(access) => self.bind(volume, pod, access),
            Step::BindNode(access) => self.mount(
                volume,
                pod,
                Backing::RawDisk(observed.device.unwrap().minor),
                access,
            ),
            Step::MakeLayer(_) | Step::MakeDirectory | Step::MakeFile => Ok(()),
        })
    }

    fn observe_publish(
        &self,
        StageRequest { volume, target, .. }: &StageRequest,
        pod: &str,
    ) -> PublishState {
        let state = self.kernel.state();
        let raw = state
            .nvme
            .find(target.namespace_uuid)
            .filter(|_| target.content == Content::Raw);
        PublishState {
            device_kind: DeviceKind::Nvme,
            staging: state.path_state(volume, STAGING),
            staging_access: state.access_at(volume, STAGING),
            target: state.path_state(volume, pod),
            target_access: state.access_at(volume, pod),
            has_shut_down: state
                .mounted(volume, STAGING)
                .is_some_and(|(_, found)| found.failure.is_some()),
            errors: 0,
            device: raw.map(|(disk, _)| device_of(disk)),
            layer: LayerState::Unwanted,
            used_at: match raw {
                Some((disk, _)) => {
                    let binds = state
                        .filesystems_of(volume)
                        .filter(|found| found.disk() == Some(disk));
                    binds
                        .flat_map(|found| found.pods())
                        .map(PathBuf::from)
                        .collect()
                }
                None => state.published_at(volume),
            },
        }
    }

    fn stage_share(
        &self,
        request: &StageRequest<SharedTarget>,
        deadline: Instant,
    ) -> Result<(), Error> {
        let StageRequest { volume, target, .. } = request;
        nfs_plan::check_request(request)?;
        let is_lost = self.is_lost_share(volume, STAGING);
        let observed = self.wait_for("the NFS server", deadline, |state| {
            Some(match state.mounted(volume, STAGING) {
                None => Staging::Other(state.path_state(volume, STAGING)),
                Some((_, found)) if is_lost || state.is_stale(found)? => Staging::Fenced {
                    used_at: state.published_at(volume),
                },
                Some(_) => Staging::Working(state.access_at(volume, STAGING)),
            })
        })?;
        let plan = nfs_plan::stage(request, &observed)?;
        plan.into_iter().try_for_each(|step| match step {
            StageStep::Unmount => self.unmount(volume, STAGING, deadline),
            StageStep::Mount => {
                self.logins
                    .wait_until_known_at(target.server.ip(), deadline);
                self.complete("the NFS server", deadline, |_| {
                    ask_server(self.kernel.node, target, &Request::Read)
                })?;
                self.mount(
                    volume,
                    STAGING,
                    Backing::Share(target.clone()),
                    request.access,
                )
            }
        })
    }

    fn publish_share(
        &self,
        request: &PublishRequest<SharedTarget>,
        pod: &str,
        deadline: Instant,
    ) -> Result<(), Error> {
        let volume = &request.stage.volume;
        nfs_plan::check_request(&request.stage)?;
        let state = self.kernel.state();
        let observed = nfs_plan::PublishState {
            staging: state.path_state(volume, STAGING),
            target: state.path_state(volume, pod),
            published: state
                .mounted(volume, STAGING)
                .and_then(|(_, found)| found.mounts.get(pod).copied()),
            used_at: state.published_at(volume),
        };
        drop(state);
        let plan = nfs_plan::publish(request, &observed)?;
        plan.into_iter().try_for_each(|step| match step {
            PublishStep::Unmount => self.unmount(volume, pod, deadline),
            PublishStep::MakeDirectory => Ok(()),
            PublishStep::Bind(access) => self.bind(volume, pod, access),
        })
    }

    fn mount(
        &self,
        volume: &str,
        place: &str,
        backing: Backing,
        access: Access,
    ) -> Result<(), Error> {
        self.kernel.change(|state| {
            if let Backing::Disk(disk) | Backing::RawDisk(disk) = &backing
                && !state.nvme.disks.contains_key(disk)
            {
                return Err(Error::unavailable("the disk is gone"));
            }
            state.mount(volume, place, backing, access);
            Ok(())
        })
    }

    fn bind(&self, volume: &str, pod: &str, access: Access) -> Result<(), Error> {
        self.kernel.change(|state| {
            let (_, staged) = state
                .mounted(volume, STAGING)
                .ok_or_else(|| Error::internal("the staging mount is gone"))?;
            state.mount(volume, pod, staged.backing.clone(), access);
            Ok(())
        })
    }

    pub(super) fn controllers(&self, state: &State, entrance: Entrance<'_>) -> Vec<Controller> {
        entrance.select(&self.host_nqn, state.nvme.controllers_of(entrance.nqn))
    }

    pub(super) fn connect(&self, nqn: &str, initiator: Initiator) -> Result<Option<u32>, Error> {
        if names::has_tls(&initiator.nqn) && !self.kernel.has_tls {
            return Err(Error::unavailable("this kernel has no TLS for NVMe"));
        }
        let portal = initiator.portal;
        self.kernel.wait(clock::now() + CONNECT_TIMEOUT, |_| {
            network::machine_of(portal.ip()).filter(|host| network::is_open(self.kernel.node, host))
        });
        let connected = self
            .kernel
            .change(|state| state.nvme.connect(nqn, initiator));
        connected.map_err(|refusal| match refusal {
            Refusal::Silent => Error::unavailable(format!("{portal} does not answer")),
            Refusal::Rejected(why) => {
                Error::unavailable(format!("{portal} has rejected this node: {why}"))
            }
        })
    }

    pub(super) fn wait_for<T>(
        &self,
        what: &str,
        deadline: Instant,
        look: impl FnMut(&mut State) -> Option<T>,
    ) -> Result<T, Error> {
        let found = self.kernel.wait(deadline, look);
        found.ok_or_else(|| Error::deadline_exceeded(format!("timed out waiting for {what}")))
    }

    /// Repeats a request while it waits.
    pub(super) fn complete(
        &self,
        what: &str,
        deadline: Instant,
        send: impl Fn(&mut State) -> Answer,
    ) -> Result<(), Error> {
        self.wait_for(what, deadline, |state| match send(state) {
            Answer::Waits => None,
            Answer::Done(_) => Some(Ok(())),
            Answer::Failed(why) => Some(Err(Error::unavailable(format!("{what}: {why}")))),
        })?
    }
}
