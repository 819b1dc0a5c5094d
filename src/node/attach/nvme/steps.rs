//! Runs the steps of a stage over NVMe/TCP.

use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use uuid::Uuid;
use zvolt_kernel::block::{self, DevId};
use zvolt_kernel::error::Errno;
use zvolt_kernel::nvme::{self, Credentials};

use super::connection::{self, Entrance};
use super::disconnect;
use super::plan::NvmeStep;
use crate::node::attach::Stage;
use crate::node::attach::block::stage::StagedDevice;
use crate::node::attach::block::stage_plan::Step;
use crate::node::devices::Waiter;
use crate::node::observe::{DeviceKind, any_live};
use crate::node::{Error, ErrorKind, Node};
use crate::ops::{self, RunError, Step as _, Timeline};

/// How long the kernel may take to remove the device of a namespace that is gone.
const DEVICE_REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long we wait for an answer on a connection to an address that the storage host may no longer have. A pod is waiting meanwhile.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// The state of a running stage.
pub(super) struct StageRun<'a> {
    stage: &'a Stage<'a>,
    device: StagedDevice<'a>,
    namespace_events: Waiter<Uuid>,
    controller_events: Waiter<String>,
    /// Number of I/O queues to ask for. It is lowered when a connect fails because a queue would have no online CPU.
    nr_io_queues: Option<u32>,
    /// Whether a connect has failed for that reason and must be tried again.
    must_retry_connect: bool,
    /// The controller that this plan has connected.
    connected: Option<String>,
}

impl<'a> StageRun<'a> {
    /// Registers the waiters before any step runs, so that no uevent is missed.
    pub(super) fn new(stage: &'a Stage<'a>) -> Self {
        let (node, target) = (stage.node, &stage.request.target);
        Self {
            stage,
            device: StagedDevice::new(stage, DeviceKind::Nvme),
            namespace_events: node.devices.watch_namespace(target.namespace_uuid),
            controller_events: node.devices.watch_controllers(&target.nqn),
            nr_io_queues: node.config.nr_io_queues,
            must_retry_connect: false,
            connected: None,
        }
    }

    /// Runs the plan. If the kernel refuses a connect because a queue would have no online CPU, we retry with fewer queues. The retry is
    /// recorded as a separate step.
    pub(super) fn run(
        &mut self,
        plan: &[Step<NvmeStep>],
        timeline: &mut Timeline,
    ) -> Result<(), Error> {
        let mut rest = plan;
        loop {
            match ops::run(timeline, self.stage.deadline, rest, |step| self.step(step)) {
                Ok(()) => return Ok(()),
                Err(RunError::Failed { step, .. }) if self.must_retry_connect => {
                    let at = rest.iter().position(|s| s.name() == step).unwrap_or(0);
                    rest = &rest[at..];
                }
                Err(stopped) => return Err(self.disconnect_after(stopped.into(), timeline)),
            }
        }
    }

    fn step(&mut self, step: &Step<NvmeStep>) -> Result<(), Error> {
        let (node, deadline) = (self.stage.node, self.stage.deadline);
        match step {
            Step::Device(NvmeStep::AwaitController) => self.await_controller(node, deadline),
            Step::Device(NvmeStep::AskController) => self.ask_controller(node, deadline),
            Step::Device(NvmeStep::Connect) => self.connect(node, deadline),
            Step::Device(NvmeStep::AwaitNamespace) => self.await_namespace(node, deadline),
            Step::Device(NvmeStep::Verify) => self.verify(node, deadline),
            Step::Device(NvmeStep::LimitRequestSize) => self.limit_request_size(node, deadline),
            Step::Unmount => self.stage.unmount(),
            Step::MakeDirectory => self.stage.staging.make_directory(),
            Step::Mount => self.device.mount(),
            Step::Grow => self.device.grow(),
        }
    }

    /// Cleans up after a failed stage: deletes the controller that it connected, unless the volume is mounted or the controller also serves
    /// other volumes. Returns the error to report.
    fn disconnect_after(&self, cause: Error, timeline: &mut Timeline) -> Error {
        let must_stay = self.device.is_mounted || self.device.expected.is_pooled();
        let Some(controller) = self.connected.as_ref().filter(|_| !must_stay) else {
            return cause;
        };
        let (node, nqn) = (self.stage.node, &self.stage.request.target.nqn);
        let delete = || {
            disconnect::disconnect(
                node,
                &node.devices.read_controllers([controller.clone()], nqn)?,
            )
        };
        match timeline.step("fabrics.disconnect", delete) {
            Ok(()) => cause,
            Err(undo) => Error::new(
                cause.kind,
                format!(
                    "{cause}; and {controller}, made by this call, could not be deleted: {undo}"
                ),
            ),
        }
    }

    /// Waits for a controller of the subsystem to be live. The kernel sends a uevent for every reconnect
    /// (`NVME_EVENT=connected`) and for every removal.
    fn await_controller(&mut self, node: &Node, deadline: Instant) -> Result<(), Error> {
        loop {
            let controllers = Entrance::of(self.stage.request).controllers(node)?;
            if controllers.is_empty() {
                return self.connect(node, deadline);
            }
            if any_live(&controllers) {
                return Ok(());
            }
            if !self.controller_events.wait(deadline) {
                let states: Vec<_> = controllers
                    .iter()
                    .map(|c| format!("{} is {}", c.name, c.state))
                    .collect();
                return Err(Error::deadline_exceeded(format!(
                    "{} and did not come back: is the storage host at {} up and reachable?",
                    states.join(", "),
                    self.stage.request.target.portal
                )));
            }
        }
    }

    /// Checks that a live controller really answers, and connects if none does. The kernel reports a controller as live until a keep-alive
    /// fails. A read sent in that window would wait for the old address, perhaps forever, and block this call.
    fn ask_controller(&mut self, node: &Node, deadline: Instant) -> Result<(), Error> {
        for controller in Entrance::of(self.stage.request).controllers(node)? {
            let left = deadline.saturating_duration_since(Instant::now());
            let timeout = ANSWER_TIMEOUT.min(left);
            if controller.state == "live"
                && nvme::active_namespaces(&node.config.roots.dev, &controller.name, timeout)
                    .is_ok()
            {
                return Ok(());
            }
        }
        self.connect(node, deadline)
    }

    /// Connects to the first portal that answers.
    fn connect(&mut self, node: &Node, deadline: Instant) -> Result<(), Error> {
        let target = &self.stage.request.target;
        let mut connected = self.connect_to(node, target.portal, deadline);
        for portal in &target.other_portals {
            match &connected {
                Err(error)
                    if error.kind == ErrorKind::Unavailable
                        && !self.must_retry_connect
                        && Instant::now() < deadline =>
                {
                    tracing::warn!(%error, next = %portal, "another portal is tried");
                }
                _ => break,
            }
            connected = self.connect_to(node, *portal, deadline);
        }
        connected
    }

    fn connect_to(
        &mut self,
        node: &Node,
        portal: SocketAddr,
        deadline: Instant,
    ) -> Result<(), Error> {
        self.must_retry_connect = false;
        let (host, portal) =
            connection::identity_for(node, Entrance::of(self.stage.request), portal, deadline)?;
        let target = (&*self.stage.request.target.nqn, portal);
        let credentials = host.credentials.clone();
        let (queues, events) = (self.nr_io_queues, &self.controller_events);
        match connection::connect(node, target, host, queues, events, deadline) {
            Ok(None) => Ok(()), // The next step waits for the namespace in this case too.
            Ok(connected) => {
                self.connected = connected;
                Ok(())
            }
            Err(nvme::Error::Sys(error)) if error.subject.ends_with("nvme-fabrics") => {
                if error.errno == Errno::EXDEV
                    && let Some(fewer) = nvme::fewer_queues(self.nr_io_queues)
                {
                    self.nr_io_queues = Some(fewer);
                    self.must_retry_connect = true;
                }
                Err(Error::unavailable(Self::explain_connect_error(
                    &error,
                    portal,
                    credentials.as_ref(),
                )))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Explains the errno of a failed connect (`nvmf_create_ctrl`, `nvme_tcp_setup_ctrl`).
    fn explain_connect_error(
        error: &zvolt_kernel::SysError,
        portal: SocketAddr,
        credentials: Option<&Credentials>,
    ) -> String {
        let has_tls = matches!(
            credentials,
            Some(Credentials::Tls | Credentials::DhchapInTls(..))
        );
        let ticket = credentials.map_or_else(
            || format!("; {}", connection::NEEDS_TICKET),
            |_| String::new(),
        );
        let meaning = match error.errno {
            Errno::ECONNREFUSED => {
                format!("nothing listens at {portal}: is the agent running on the storage host?")
            }
            Errno::ETIMEDOUT | Errno::EHOSTUNREACH | Errno::ENETUNREACH => {
                format!(
                    "{portal} does not answer: check the network between this node and the storage host"
                )
            }
            Errno::ENOENT | Errno::ENODEV => "run: modprobe nvme-tcp".into(),
            Errno::EXDEV => {
                "a queue would have no online CPU: bring CPUs online, or lower --nr-io-queues"
                    .into()
            }
            _ if has_tls => format!(
                "no TLS connection to {portal} was made: is tlshd running on this node and on the storage host \
                 (journalctl -u tlshd)?"
            ),
            _ => format!(
                "the target at {portal} refused this host, or does not know the subsystem: has ControllerPublishVolume \
                 succeeded for this node? ({}){ticket}",
                zvolt_kernel::kmsg::quote(&["nvme"])
            ),
        };
        format!("{error}; {meaning}")
    }

    /// Waits until the namespace exists and has the expected size and read-only flag. If this stage connected the controller itself, size
    /// and flag are already up to date, so we only wait for the namespace.
    fn await_namespace(&mut self, node: &Node, deadline: Instant) -> Result<(), Error> {
        let mut rescanned = self.connected.is_some();
        loop {
            let found = self.namespace(node)?;
            let problem = match found {
                Some(id) if self.connected.is_none() => {
                    self.device.expected.pending_problem(node, id)?
                }
                _ => None,
            };
            if found.is_some() && problem.is_none() {
                self.device.id = found; // The step `Verify` checks everything else.
                return Ok(());
            }
            if !rescanned {
                // A live controller may have missed the target's event about a new or changed namespace.
                rescanned = true;
                let controllers = Entrance::of(self.stage.request).controllers(node)?;
                node.observer().rescan(&controllers)?;
            }
            if !self.namespace_events.wait(deadline) {
                return Err(self.missing_namespace_error(problem));
            }
        }
    }

    /// The namespace's device number. `None` if the namespace is missing or has no controller left.
    fn namespace(&self, node: &Node) -> Result<Option<DevId>, Error> {
        let sys = &node.config.roots.sys;
        let uuid = self.stage.request.target.namespace_uuid;
        let Some(namespace) = node.devices.namespace(uuid)? else {
            return Ok(None);
        };
        match nvme::subsystem_of(sys, &namespace.block)? {
            Some(subsystem) if !subsystem.controllers.is_empty() => {
                Ok(block::number(sys, &namespace.block)?)
            }
            _ => Ok(None),
        }
    }

    fn missing_namespace_error(&self, problem: Option<String>) -> Error {
        let target = &self.stage.request.target;
        if let Some(problem) = problem {
            let what = format!("the namespace of {}", target.nqn);
            return self.device.expected.refuse(Path::new(&what), &problem);
        }
        Error::deadline_exceeded(format!(
            "connected to {}, but no namespace with UUID {} appeared: on the storage host, read \
             /sys/kernel/config/nvmet/subsystems/{}/namespaces/*/enable",
            target.nqn, target.namespace_uuid, target.nqn
        ))
    }

    /// Verifies the device. If a pooled volume is detached from this node and attached again right away, its old device may linger for a
    /// moment and fail all I/O. In that case we wait for the new device.
    fn verify(&mut self, node: &Node, deadline: Instant) -> Result<(), Error> {
        let removal_deadline = deadline.min(Instant::now() + DEVICE_REMOVAL_TIMEOUT);
        loop {
            match self.device.verify() {
                Err(error)
                    if error.kind == ErrorKind::Unavailable
                        && self.namespace_events.wait(removal_deadline) =>
                {
                    self.await_namespace(node, deadline)?;
                }
                outcome => return outcome,
            }
        }
    }

    fn limit_request_size(&self, node: &Node, deadline: Instant) -> Result<(), Error> {
        let sys = &node.config.roots.sys;
        let block = block::kernel_name(sys, self.device.verified()?.id)?;
        let limits = node.devices.request_limits();
        let limited = limits.limit(&block, &self.namespace_events, deadline);
        limited.map_err(|error| match error.errno {
            Errno::ETIMEDOUT | Errno::EAGAIN => Error::deadline_exceeded(error.to_string()),
            _ => error.into(),
        })
    }
}
