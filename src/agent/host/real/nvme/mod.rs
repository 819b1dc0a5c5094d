//! Implements `NvmeTarget` on the kernel's NVMe target (nvmet).

pub(crate) mod backlog;
pub(crate) mod drain;
pub(crate) mod loopback;
pub(crate) mod namespace_ids;
mod read_only_flag;
pub(crate) mod target;

use std::net::SocketAddr;
use std::time::Instant;

use zvolt_kernel::nvmet::{ObservedNamespace, ObservedSubsystem};

use super::KernelHost;
use super::zfs::local_use;
use crate::agent::host::failure::Failure;
use crate::agent::host::nvme::{NvmeAct, NvmeTarget};
use crate::agent::host::port_group::PortGroup;
use crate::model::authentication::{Authentication, Method};
use crate::zvols::exported;

impl NvmeTarget for KernelHost {
    fn ports(&self, group: &PortGroup) -> Vec<u16> {
        self.nvme.ports.usable(group)
    }

    fn loop_port(&self) -> u16 {
        self.nvme.loopback.port()
    }

    fn converge_ports(&self, in_use: &[SocketAddr]) -> Result<(), Failure> {
        self.nvme.ports.converge(in_use)
    }

    fn hold_ports(&self, group: &PortGroup) -> Result<bool, Failure> {
        self.nvme.ports.hold(group)
    }

    fn open_ports(&self, group: &PortGroup) -> Result<(), Failure> {
        self.nvme.ports.open(group)
    }

    fn observe_subsystem(
        &self,
        nqn: &str,
        nsid: u32,
    ) -> Result<Option<ObservedSubsystem>, Failure> {
        let found = self.nvme.target.observe_one(nqn, nsid)?;
        Ok(found.map(|found| self.access.as_planned(found)))
    }

    fn subsystems(&self) -> Result<Vec<ObservedSubsystem>, Failure> {
        self.nvme.subsystems()
    }

    fn allocate_namespace_id(&self, pool: &str, guid: u64) -> Result<u32, Failure> {
        self.namespace_ids.allocate(pool, guid)
    }

    fn new_authentication(&self, method: Method) -> Result<Authentication, Failure> {
        self.access.new_authentication(method)
    }

    fn zvol_behind(&self, namespace: &ObservedNamespace) -> Result<Option<String>, Failure> {
        match crate::zvols::open(&namespace.device) {
            Ok(zvol) => Ok(Some(zvol.dataset)),
            Err(error) if !namespace.device.exists() => {
                tracing::warn!(%error, "the device behind an export is gone");
                Ok(None)
            }
            // Fail instead of returning `None`. The device may be the right one, and its namespace must not be replaced while nodes use it.
            Err(error) => Err(Failure::kernel(error)),
        }
    }

    fn note_sole_user(&self, handle: &str, namespace: Option<(&str, u32)>) -> Result<(), Failure> {
        let dev = &self.nvme.dev;
        match namespace {
            Some((nqn, nsid)) => {
                exported::mark(dev, handle, &self.nvme.target.namespace_dir(nqn, nsid)?)?;
            }
            None => exported::unmark_if_gone(dev, handle)?,
        }
        Ok(())
    }

    fn act_on_target(&self, act: &NvmeAct, deadline: Instant) -> Result<(), Failure> {
        if let NvmeAct::Namespace(backing) = act
            && backing.is_resumed
            && !backing.is_admitted_here
        {
            let opened = self.zvols.appear(&backing.dataset, deadline)?;
            local_use::check_not_mounted_meanwhile(self, &opened, backing.mounts.is_some())?;
            return self.nvme.converge_namespace(backing, &opened);
        }
        self.nvme.act(act, deadline)
    }
}
