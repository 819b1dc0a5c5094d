//! One machine that is storage host and consumer at once: a subsystem on a loop device, exported over the loopback network.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::MutexGuard;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use uuid::Uuid;
use zvolt_kernel::nvme::{
    self, ConnectOptions, Connected, Controller, HostIdentity, Namespace, Transport,
};
use zvolt_kernel::nvmet::{
    CONTROLLER_IDS, NamespaceSpec, ObservedNamespace, Outcome, PortSpec, SubsystemSpec, Target,
};
use zvolt_kernel::uevent::{Received, Uevent, UeventSocket};

use super::format::host::{LoopDevice, one_test_at_a_time};
use super::{WAIT, has_linux};

pub(super) const SYS: &str = "/sys";
pub(super) const DEV: &str = "/dev";
pub(super) const NVMET: &str = "/sys/kernel/config/nvmet";
pub(super) const MODEL: &str = "zvolt";
/// Differs from the number in the name of the block device, which is 1 for the first namespace: neither may be taken for the
/// other.
pub(super) const NSID: u32 = 7;
pub(super) const DISK_BYTES: u64 = 32 << 20;

/// How long the emulated machine may take for one step.
const PATIENCE: Duration = Duration::from_secs(60);

pub(super) fn deadline() -> Instant {
    Instant::now() + PATIENCE
}

pub(super) fn sys() -> &'static Path {
    Path::new(SYS)
}

/// A loop device of [`DISK_BYTES`].
pub(super) fn new_disk() -> LoopDevice {
    LoopDevice::new_in(tempfile::tempdir_in("/var/tmp").unwrap(), DISK_BYTES)
}

/// The identity by which a host connects, with its own number for each test.
fn host_identity(number: u16) -> HostIdentity {
    let id = Uuid::from_u128(0x1000 + u128::from(number));
    HostIdentity {
        credentials: None,
        nqn: format!("nqn.2014-08.org.nvmexpress:uuid:{id}"),
        id,
    }
}

/// A target and what a host needs to connect to it. Dropping the value disconnects the host and removes the target.
pub(super) struct Fabric {
    pub(super) target: Target,
    pub(super) port: PortSpec,
    pub(super) subsystem: SubsystemSpec,
    pub(super) namespace: NamespaceSpec,
    pub(super) host: HostIdentity,
    pub(super) events: UeventSocket,
    pub(super) disk: LoopDevice,
    _lock: MutexGuard<'static, ()>,
}

impl Fabric {
    /// The specs and a device; nothing is exported yet. One test runs at a time, because uevents are of the whole machine.
    pub(super) fn new(ip: &str) -> Self {
        let lock = one_test_at_a_time();
        static NEXT: AtomicU16 = AtomicU16::new(1);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let disk = new_disk();
        Self {
            target: Target::at(NVMET),
            port: PortSpec {
                id: 1000 + number,
                address: Some(SocketAddr::new(ip.parse().unwrap(), 5000 + number)),
                has_tls: false,
            },
            subsystem: SubsystemSpec {
                nqn: format!("nqn.2026-11.zvolt.test:{number}"),
                serial: format!("serial-{number}"),
                model: MODEL.into(),
                controller_ids: CONTROLLER_IDS,
            },
            namespace: NamespaceSpec {
                nsid: NSID,
                device: disk.device.clone(),
                uuid: Uuid::from_u128(0xaaaa_0000 + u128::from(number)),
                nguid: *Uuid::from_u128(0xbbbb_0000 + u128::from(number)).as_bytes(),
                is_paused: false,
            },
            host: host_identity(number),
            events: UeventSocket::open().unwrap(),
            disk,
            _lock: lock,
        }
    }

    /// A target that already exports its namespace to the host.
    pub(super) fn exported(ip: &str) -> Self {
        let fabric = Self::new(ip);
        fabric.target.converge_port(&fabric.port).unwrap();
        fabric.export();
        fabric
    }

    /// Creates the subsystem and its namespace, allows the host, and links the subsystem to the port.
    pub(super) fn export(&self) {
        self.target.converge_subsystem(&self.subsystem).unwrap();
        self.target
            .converge_namespace(self.nqn(), &self.namespace)
            .unwrap();
        self.target.allow_host(self.nqn(), &self.host.nqn).unwrap();
        self.link();
    }

    /// Links the subsystem to the port.
    pub(super) fn link(&self) -> Outcome {
        self.target.link_port(self.nqn(), self.port.id).unwrap()
    }

    /// Unlinks the subsystem from the port.
    pub(super) fn unlink(&self) -> Outcome {
        self.target.unlink_port(self.nqn(), self.port.id).unwrap()
    }

    /// The only namespace of the subsystem, as the target has it.
    pub(super) fn observe_namespace(&self) -> ObservedNamespace {
        let mut seen = self.target.observe(self.nqn()).unwrap().unwrap();
        assert_eq!(seen.namespaces.len(), 1, "{seen:?}");
        seen.namespaces.remove(0)
    }

    pub(super) fn nqn(&self) -> &str {
        &self.subsystem.nqn
    }

    /// A host that is not allowed.
    pub(super) fn other_host(&self) -> HostIdentity {
        host_identity(self.port.id + 10_000)
    }

    pub(super) fn subsystem_dir(&self) -> PathBuf {
        Path::new(NVMET).join("subsystems").join(self.nqn())
    }

    pub(super) fn options(&self) -> ConnectOptions {
        let (transport, reconnects) = match self.port.address {
            Some(portal) => (
                Transport::Tcp {
                    portal,
                    host_traddr: None,
                    host_iface: None,
                },
                true,
            ),
            None => (Transport::Loop { port: self.port.id }, false),
        };
        ConnectOptions {
            transport,
            subsystem_nqn: self.nqn().into(),
            host: self.host.clone(),
            nr_io_queues: Some(1),
            queue_size: None,
            ctrl_loss_tmo: reconnects.then_some(-1),
            reconnect_delay: reconnects.then_some(1),
            fast_io_fail_tmo: Some(30),
            keep_alive_tmo: None,
        }
    }

    pub(super) fn connect(&self) -> Result<Connected, nvme::Error> {
        nvme::connect(Path::new(DEV), &self.options())
    }

    /// Connects, and waits for the namespace. Returns the name of the controller, and the namespace.
    pub(super) fn attach(&self) -> (String, Namespace) {
        let name = format!("nvme{}", self.connect().unwrap().instance);
        // The kernel sends both events, in either order. One that is not read here would later look like a reconnect.
        let (mut namespace, mut connected) = (None, false);
        self.await_event("the controller and its namespace", |event| {
            connected |= is_connected(event, &name);
            if is_new_disk(event) {
                namespace = nvme::namespace(sys(), &event.devname)
                    .unwrap()
                    .filter(|n| n.uuid == Some(self.namespace.uuid))
                    .or(namespace.take());
            }
            connected && namespace.is_some()
        });
        (name, namespace.unwrap())
    }

    /// Waits for the next event that `wanted` accepts.
    pub(super) fn await_event(
        &self,
        what: &str,
        mut wanted: impl FnMut(&Uevent) -> bool,
    ) -> Uevent {
        let end = deadline();
        loop {
            match self.events.recv(Some(end)).unwrap() {
                Received::Event(event) if wanted(&event) => return event,
                Received::Event(_) => {}
                other => panic!("{other:?} while waiting for {what}"),
            }
        }
    }

    /// Waits until the kernel announces the namespace.
    pub(super) fn await_namespace(&self, uuid: Uuid) -> Namespace {
        let mut found = None;
        self.await_event("the namespace", |event| {
            if is_new_disk(event) {
                found = nvme::namespace(sys(), &event.devname).unwrap();
            }
            found.as_ref().is_some_and(|n| n.uuid == Some(uuid))
        });
        found.unwrap()
    }

    pub(super) fn await_removal(&self, name: &str) {
        self.await_event("a removal", |event| {
            event.action == "remove" && event.devname == name
        });
    }

    /// Waits until a controller is gone whose host the target refuses when it tries to reconnect. Linux before 6.12 ignores that and
    /// tries again for ever, until somebody deletes the controller.
    pub(super) fn await_refusal(&self, controller: &str) {
        if has_linux(6, 12) {
            return self.await_removal(controller);
        }
        let state = || self.controller(controller).map(|c| c.state);
        WAIT.until("the controller reconnects", || {
            (state()? == "connecting").then_some(())
        });
        nvme::delete(sys(), controller).unwrap();
    }

    /// Waits until the controller is live again after a loss.
    pub(super) fn await_reconnect(&self, controller: &str) {
        self.await_event("a reconnect", |event| is_connected(event, controller));
        assert_eq!(self.controller(controller).unwrap().state, "live");
    }

    pub(super) fn controller(&self, name: &str) -> Option<Controller> {
        nvme::controller(sys(), name).unwrap()
    }

    pub(super) fn controllers(&self) -> Vec<Controller> {
        let mut all = nvme::controllers(sys()).unwrap();
        all.retain(|c| c.subsystem_nqn == self.nqn());
        all
    }
}

fn is_new_disk(event: &Uevent) -> bool {
    event.action == "add" && event.subsystem == "block" && event.devtype == "disk"
}

fn is_connected(event: &Uevent, controller: &str) -> bool {
    let connected = ("NVME_EVENT".into(), "connected".into());
    event.devname == controller && event.pairs.contains(&connected)
}

impl Drop for Fabric {
    fn drop(&mut self) {
        for controller in self.controllers() {
            let _ = nvme::delete(sys(), &controller.name);
        }
        let _ = self.target.remove_subsystem(self.nqn());
        let _ = self.target.remove_port(self.port.id);
        let _ = self.target.remove_host(&self.host.nqn);
        let _ = self.target.remove_host(&self.other_host().nqn);
    }
}
