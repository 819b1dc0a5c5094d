//! The agent connects to its own target through a loop port to switch on Namespace Write Protect (rule 5).

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use zvolt_kernel::module;
use zvolt_kernel::nvme::{self, ConnectOptions, HostIdentity, Transport, WriteProtect};
use zvolt_kernel::nvmet::{PortSpec, Target};

use crate::agent::host::failure::Failure;
use crate::model::names;
use crate::model::volume::reason;

/// How long one command may take: the target first flushes the namespace.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// The agent's role as an NVMe host (initiator) of its own target.
#[derive(Debug)]
pub(crate) struct Loopback {
    sys: PathBuf,
    dev: PathBuf,
    port: PortSpec,
    host: HostIdentity,
}

impl Loopback {
    /// Creates the loopback for the agent of `node`. `port` is the ID of a target port that only this agent uses.
    pub(crate) fn new(sys: &Path, dev: &Path, node: &str, port: u16) -> Self {
        let nqn = names::agent_nqn(node);
        Self {
            sys: sys.to_owned(),
            dev: dev.to_owned(),
            port: PortSpec {
                id: port,
                address: None,
                has_tls: false,
            },
            host: HostIdentity {
                credentials: None,
                id: names::host_id(&nqn),
                nqn,
            },
        }
    }

    /// The port's number.
    pub(crate) fn port(&self) -> u16 {
        self.port.id
    }

    /// Adds the agent to the subsystem's allowed hosts, and links the subsystem to the loop port. Several volumes share the agent's host
    /// entry and the port, so the caller must hold the lock `KernelTarget::hosts`.
    pub(crate) fn admit_agent(&self, target: &Target, nqn: &str) -> Result<(), Failure> {
        target.converge_port(&self.port)?;
        target.allow_host(nqn, &self.host.nqn)?;
        // The first link loads the module nvme-loop, if it is installed.
        target
            .link_port(nqn, self.port.id)
            .map(drop)
            .map_err(|error| self.explain(error))
    }

    /// Connects, write-protects the namespace, reads the setting back, and disconnects.
    pub(crate) fn write_protect(
        &self,
        nqn: &str,
        nsid: u32,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let options = ConnectOptions {
            transport: Transport::Loop { port: self.port.id },
            subsystem_nqn: nqn.to_owned(),
            host: self.host.clone(),
            nr_io_queues: Some(1),
            queue_size: None,
            ctrl_loss_tmo: None,
            reconnect_delay: None,
            fast_io_fail_tmo: None,
            keep_alive_tmo: None,
        };
        let connected = nvme::connect(&self.dev, &options).map_err(|error| self.explain(error))?;
        let controller = format!("nvme{}", connected.instance);
        let protected = self.set_and_verify(&controller, nsid, deadline);
        let deleted = nvme::delete(&self.sys, &controller).map_err(Failure::kernel);
        protected.and(deleted)
    }

    fn set_and_verify(
        &self,
        controller: &str,
        nsid: u32,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let timeout = || COMMAND_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()));
        nvme::set_write_protect(&self.dev, controller, nsid, WriteProtect::On, timeout())
            .map_err(Failure::kernel)?;
        match nvme::write_protect(&self.dev, controller, nsid, timeout())
            .map_err(Failure::kernel)?
        {
            WriteProtect::On => Ok(()),
            WriteProtect::Off => Err(Failure::kernel(format!(
                "write protection of namespace {nsid} was switched on, but the target reports that it is off: {}",
                zvolt_kernel::kmsg::quote(&["nvmet"])
            ))),
        }
    }

    /// Unlinks the loop port, which disconnects the agent, and removes the agent's host entry. This is idempotent. The caller must hold the
    /// lock `KernelTarget::hosts`.
    pub(crate) fn remove_agent(&self, target: &Target, nqn: &str) -> Result<(), Failure> {
        target.unlink_port(nqn, self.port.id)?;
        target.disallow_host(nqn, &self.host.nqn)?;
        target.remove_host(&self.host.nqn)?;
        Ok(())
    }

    /// Adds a hint to the error if the module nvme-loop seems to be missing. A module that is built into the kernel seems missing too.
    fn explain(&self, error: impl std::fmt::Display) -> Failure {
        if module::is_present(&self.sys, "nvme_loop") {
            return Failure::kernel(error);
        }
        Failure::transient(
            reason::KERNEL,
            format!(
                "{error}: to make a volume read-only, the target needs the kernel module nvme-loop. If it is not loaded, run \
                 modprobe nvme-loop; to load it at every boot: echo nvme-loop > /etc/modules-load.d/nvme-loop.conf. If modprobe \
                 finds no such module, this kernel is built without it, as that of Debian 12: boot another on this storage host"
            ),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_without_nvme_loop_says_what_to_run() {
        let root = tempfile::tempdir().unwrap();
        let loopback = Loopback::new(root.path(), root.path(), "storage0", 9);
        let failure = loopback
            .write_protect("nqn.2026-11.t:v", 1, Instant::now())
            .unwrap_err();
        assert!(failure.message.contains("modprobe nvme-loop"), "{failure}");
        assert!(
            failure.message.contains("nvme-fabrics: ENOENT"),
            "{failure}"
        );
        std::fs::create_dir_all(root.path().join("module/nvme_loop")).unwrap();
        let failure = loopback
            .write_protect("nqn.2026-11.t:v", 1, Instant::now())
            .unwrap_err();
        assert!(!failure.message.contains("modprobe"), "{failure}");
    }
}
