//! The steps of a stage: from the publish context to a verified device and a mounted filesystem.

use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::path::Path;
use std::time::{Duration, Instant};

use uuid::Uuid;
use zvolt_kernel::block::{self, DevId};
use zvolt_kernel::error::Errno;
use zvolt_kernel::mount::{self, Access, FsMount};
use zvolt_kernel::nvme;

use crate::model::volume::FsType;
use crate::zvols::Opened;

use super::super::connection;
use super::super::observe::DeviceKind;
use super::super::paths::MountPoint;
use super::super::plan::is_pooled;
use super::super::waiters::Waiter;
use super::super::{Error, ErrorKind, Node, StageRequest};
use super::verify::{ExpectedDevice, NEEDS_REPLAY, VerifiedDevice};
use super::{expand, unmount};

/// How long the kernel may take to remove the device of a namespace that is gone.
const DEVICE_REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a target may take to answer on a connection to an address that it may have lost. A pod waits meanwhile.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// The state of a running stage.
#[derive(Debug)]
pub(super) struct StageRun<'a> {
    request: &'a StageRequest,
    device_kind: DeviceKind,
    mount_point: &'a MountPoint,
    namespace_events: Waiter<Uuid>,
    controller_events: Waiter<String>,
    /// Number of I/O queues to ask for. It is lowered when a connect fails because a queue would have no online CPU.
    nr_io_queues: Option<u32>,
    /// Whether a connect has failed for that reason and must be tried again.
    pub(super) must_retry_connect: bool,
    /// The controller that this plan has connected.
    connected: Option<String>,
    device: Option<DevId>,
    /// Keeps a zvol open until it is mounted, because only the first open waits for a ZFS lock that all zvols share.
    zvol: Option<Opened>,
    verified: Option<VerifiedDevice>,
    is_mounted: bool,
}

impl<'a> StageRun<'a> {
    /// Registers the waiters before any step runs, so that no uevent is missed.
    pub(super) fn new(
        node: &'a Node,
        request: &'a StageRequest,
        device_kind: DeviceKind,
        mount_point: &'a MountPoint,
    ) -> Self {
        Self {
            request,
            device_kind,
            mount_point,
            namespace_events: node.devices.watch_namespace(request.target.namespace_uuid),
            controller_events: node.devices.watch_controllers(&request.target.nqn),
            nr_io_queues: node.config.nr_io_queues,
            must_retry_connect: false,
            connected: None,
            device: None,
            zvol: None,
            verified: None,
            is_mounted: false,
        }
    }

    /// The controller that this plan has connected, unless something is mounted from it or it serves other volumes too.
    pub(super) fn controller_to_delete(&self) -> Option<&str> {
        self.connected
            .as_deref()
            .filter(|_| !self.is_mounted && !is_pooled(&self.request.target))
    }

    fn expected(&self) -> ExpectedDevice<'a> {
        ExpectedDevice {
            volume: &self.request.volume,
            target: &self.request.target,
            device_kind: self.device_kind,
        }
    }

    /// Waits for a controller of the subsystem to be live. The kernel sends a uevent for every reconnect
    /// (`NVME_EVENT=connected`) and for every removal.
    pub(super) fn await_controller(&mut self, node: &Node, deadline: Instant) -> Result<(), Error> {
        loop {
            let controllers = node.devices.controllers(&self.request.target.nqn)?;
            if controllers.is_empty() {
                return self.connect(node, deadline);
            }
            if controllers.iter().any(|c| c.state == "live") {
                return Ok(());
            }
            if !self.controller_events.wait(deadline) {
                let states: Vec<_> = controllers
                    .iter()
                    .map(|c| format!("{} is {}", c.name, c.state))
                    .collect();
                return Err(Error::new(
                    ErrorKind::DeadlineExceeded,
                    format!(
                        "{} and did not come back: is the storage host at {} up and reachable?",
                        states.join(", "),
                        self.request.target.portal
                    ),
                ));
            }
        }
    }

    /// The kernel calls a connection live until a keep-alive has failed. A read that is sent before that waits for the old
    /// address, perhaps for ever, and this call with it.
    pub(super) fn ask_controller(&mut self, node: &Node, deadline: Instant) -> Result<(), Error> {
        for controller in node.devices.controllers(&self.request.target.nqn)? {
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
    pub(super) fn connect(&mut self, node: &Node, deadline: Instant) -> Result<(), Error> {
        let target = &self.request.target;
        let mut connected = self.connect_to(node, target.portal, deadline);
        for portal in &target.other_portals {
            match &connected {
                Err(error)
                    if error.kind() == ErrorKind::Unavailable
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
        let target = (&*self.request.target.nqn, portal);
        let host = connection::identity_for(node, self.request)?;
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
                Err(Error::new(
                    ErrorKind::Unavailable,
                    self.explain_connect_error(&error, portal),
                ))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Explains the errno of a failed connect (`nvmf_create_ctrl`, `nvme_tcp_setup_ctrl`).
    fn explain_connect_error(&self, error: &zvolt_kernel::SysError, portal: SocketAddr) -> String {
        let target = &self.request.target;
        let has_tls = target.authentication.as_ref().is_some_and(|a| a.has_tls());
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
                 succeeded for this node? The kernel log has the reason (dmesg | grep nvme)"
            ),
        };
        format!("{error}; {meaning}")
    }

    /// Waits for the namespace, and until it has the expected size and access. On a controller that this plan has connected it
    /// has both from the start.
    pub(super) fn await_namespace(&mut self, node: &Node, deadline: Instant) -> Result<(), Error> {
        let mut rescanned = self.connected.is_some();
        loop {
            let found = self.namespace(node)?;
            let problem = match found {
                Some(id) if self.connected.is_none() => {
                    self.expected().pending_problem(node, id)?
                }
                _ => None,
            };
            if found.is_some() && problem.is_none() {
                self.device = found; // The step `Verify` checks everything else.
                return Ok(());
            }
            if !rescanned {
                // A live controller may have missed the target's event about a new or changed namespace.
                rescanned = true;
                for controller in node.devices.controllers(&self.request.target.nqn)? {
                    if controller.state == "live" {
                        nvme::rescan(&node.config.roots.sys, &controller.name)?;
                    }
                }
            }
            if !self.namespace_events.wait(deadline) {
                return Err(self.missing_namespace_error(problem));
            }
        }
    }

    /// The namespace's device; `None` also if no controller leads to it any more.
    fn namespace(&self, node: &Node) -> Result<Option<DevId>, Error> {
        let sys = &node.config.roots.sys;
        let uuid = self.request.target.namespace_uuid;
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
        let target = &self.request.target;
        if let Some(problem) = problem {
            let what = format!("the namespace of {}", target.nqn);
            return self.expected().refuse(Path::new(&what), &problem);
        }
        Error::new(
            ErrorKind::DeadlineExceeded,
            format!(
                "connected to {}, but no namespace with UUID {} appeared: on the storage host, read \
                 /sys/kernel/config/nvmet/subsystems/{}/namespaces/*/enable",
                target.nqn, target.namespace_uuid, target.nqn
            ),
        )
    }

    pub(super) fn await_zvol(&mut self, node: &Node, deadline: Instant) -> Result<(), Error> {
        let dataset = &self.request.target.dataset;
        let Some(zvol) = node.devices.zvols().wait_for(dataset, deadline)? else {
            return Err(Error::new(
                ErrorKind::DeadlineExceeded,
                format!(
                    "no device of zvol {dataset} has appeared on this host: is its pool imported (zpool list), and \
                     is volmode dev (zfs get volmode {dataset})?"
                ),
            ));
        };
        self.device = Some(zvol.id);
        self.zvol = Some(zvol);
        Ok(())
    }

    /// When a pooled volume has left this node and comes back at once, its old device may still exist for a moment, though it
    /// accepts no I/O. Then this waits for the new device.
    pub(super) fn verify(&mut self, node: &Node, deadline: Instant) -> Result<(), Error> {
        let patience = deadline.min(Instant::now() + DEVICE_REMOVAL_TIMEOUT);
        loop {
            match self.verify_once(node) {
                Err(error)
                    if error.kind() == ErrorKind::Unavailable
                        && self.device_kind == DeviceKind::Nvme
                        && self.namespace_events.wait(patience) =>
                {
                    self.await_namespace(node, deadline)?;
                }
                outcome => return outcome,
            }
        }
    }

    fn verify_once(&mut self, node: &Node) -> Result<(), Error> {
        let device = self
            .device
            .ok_or_else(|| Error::new(ErrorKind::Internal, "the device was not waited for"))?;
        if self.device_kind == DeviceKind::Zvol {
            // Another node may have written to the zvol, so this machine's cached pages are dropped.
            let zvol = block::node(&node.config.roots.sys, &node.config.roots.dev, device)?;
            block::flush(&zvol.open()?, &zvol.path)?;
        }
        let verified = self.expected().verify(node, device)?;
        let awaits_replay = verified.superblock.is_some_and(|s| s.needs_recovery);
        if awaits_replay && self.request.access == Access::ReadOnly {
            return Err(self.expected().refuse(&verified.node.path, NEEDS_REPLAY));
        }
        self.verified = Some(verified);
        Ok(())
    }

    fn verified(&self) -> Result<&VerifiedDevice, Error> {
        self.verified
            .as_ref()
            .ok_or_else(|| Error::new(ErrorKind::Internal, "the device was not verified"))
    }

    pub(super) fn limit_request_size(&self, node: &Node, deadline: Instant) -> Result<(), Error> {
        let sys = &node.config.roots.sys;
        let block = block::kernel_name(sys, self.verified()?.id)?;
        let limits = node.devices.request_limits();
        let limited = limits.limit(&block, &self.namespace_events, deadline);
        limited.map_err(|error| match error.errno {
            Errno::ETIMEDOUT | Errno::EAGAIN => {
                Error::new(ErrorKind::DeadlineExceeded, error.to_string())
            }
            _ => error.into(),
        })
    }

    /// Makes the kernel refuse writes to a zvol on this machine. Nothing else does for a volume that is read-only here (rule 5).
    pub(super) fn set_access(&self, access: Access) -> Result<(), Error> {
        let VerifiedDevice { node, .. } = self.verified()?;
        if block::set_access(&node.open()?, &node.path, access)? == access {
            return Ok(());
        }
        let dataset = &self.request.target.dataset;
        let why = format!("writes to it cannot be allowed: see zfs get readonly {dataset}");
        Err(self.expected().refuse(&node.path, &why))
    }

    pub(super) fn mount(&mut self, deadline: Instant) -> Result<(), Error> {
        let (fs_type, _) = self.expected().expected_filesystem()?;
        let VerifiedDevice { id, node, .. } = self.verified()?;
        let (id, source) = (*id, node.path.clone());
        let options = self.mount_options(fs_type);
        let mount = FsMount {
            fs_type: fs_type.as_str(),
            source: &source,
            access: self.request.access,
            options: &options,
        };
        mount::mount_at(
            &mount,
            self.mount_point.parent.as_fd(),
            &self.mount_point.name,
        )
        .map_err(|error| {
            let kind = match error.errno {
                Errno::EINVAL if !self.request.mount_flags.is_empty() => ErrorKind::InvalidArgument,
                Errno::EROFS => return self.expected().refuse(&source, NEEDS_REPLAY),
                Errno::EBUSY => ErrorKind::FailedPrecondition,
                _ => ErrorKind::Internal,
            };
            Error::new(kind, error.to_string())
        })?;
        self.is_mounted = true;
        self.check_mounted_device(id, &source, deadline)
    }

    /// Checks that the mounted device is the verified one, because `mount` was given only a path.
    fn check_mounted_device(
        &mut self,
        id: DevId,
        source: &Path,
        deadline: Instant,
    ) -> Result<(), Error> {
        let seen = mount::state_at(self.mount_point.parent.as_fd(), &self.mount_point.name)?;
        match seen {
            Some(seen) if seen.is_mount_root && seen.dev == id => Ok(()),
            _ => {
                unmount(self.mount_point, deadline)?;
                self.is_mounted = false;
                Err(self
                    .expected()
                    .refuse(source, "another device took its name"))
            }
        }
    }

    fn mount_options(&self, fs_type: FsType) -> Vec<String> {
        let mut options = self.request.mount_flags.clone();
        let mut add = |option: &str| {
            if !options.iter().any(|o| o == option) {
                options.push(option.to_owned());
            }
        };
        match (fs_type, self.request.access) {
            // An XFS clone has the UUID of its origin, and both may be mounted on this node.
            (FsType::Xfs, Access::ReadWrite) => add("nouuid"),
            (FsType::Xfs, Access::ReadOnly) => {
                add("nouuid");
                // A read-only mount must never replay the log (rule 5). If the device refuses writes, the kernel refuses to
                // mount a filesystem that needs a replay. Otherwise it needs this option, and shows the filesystem without
                // the replay.
                if !self.request.target.read_only.is_set() {
                    add("norecovery");
                }
            }
            (FsType::Ext4, Access::ReadOnly) => add("noload"), // rule 5
            (FsType::Ext4, Access::ReadWrite) => {}
        }
        options
    }

    /// Grows the filesystem, because that of a restored or expanded volume may be smaller than its device.
    pub(super) fn grow(&self, node: &Node) -> Result<(), Error> {
        let superblock = self.verified.as_ref().and_then(|v| v.superblock);
        let size = superblock.map(|s| s.size_bytes);
        expand::grow(node, &self.request.volume, self.mount_point, size)
    }
}
