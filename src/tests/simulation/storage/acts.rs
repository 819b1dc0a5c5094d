//! Carries out `NvmeAct`s, with the calls of `host::real::nvme::target` in their order.

use std::ops::RangeBounds;
use std::time::Instant;

use tokio::sim;
use zvolt_kernel::nvmet::{ObservedNamespace, PortSpec};

use super::nvmet::Export;
use super::{SimHost, change};
use crate::agent::host::access::kernel::{AccessKernel as _, PortKernel as _};
use crate::agent::host::failure::Failure;
use crate::agent::host::nvme::{NvmeAct, ZvolNamespace};
use crate::agent::host::real::nvme::drain::{DRAIN_TIMEOUT, still_busy};
use crate::model::authentication::{Authentication, Guest};
use crate::model::names;
use crate::ops::{Locked as _, clock};
use crate::tests::simulation::io::{Answer, Request};

pub(super) const LOOP_PORT: u16 = u16::MAX;

impl SimHost {
    pub(super) fn run_nvme_act(&self, act: &NvmeAct, deadline: Instant) -> Result<(), Failure> {
        match act {
            NvmeAct::Subsystem(spec) => {
                let _target = self.access.target_lock.locked();
                self.machine.converge_subsystem(spec)
            }
            // The model's controllers have no IDs that could collide.
            NvmeAct::ControllerIds { nqn, .. } => {
                let _target = self.access.target_lock.locked();
                change(&self.machine.nvmet, |nvmet| nvmet.subsystem(nqn).map(drop))
            }
            NvmeAct::Namespace(backing) => self.converge_namespace(backing),
            NvmeAct::Revalidate {
                nqn,
                nsid,
                dataset,
                bytes,
            } => {
                let size = self.machine.disks.open_device(dataset)?.size();
                if size != *bytes {
                    return Err(Failure::kernel(format!(
                        "the device of {dataset} has {size} bytes, and not {bytes}"
                    )));
                }
                self.change_enabled(nqn, *nsid, Export::revalidate)
            }
            NvmeAct::WriteProtect { nqn, nsid } => self.write_protect(nqn, *nsid, deadline),
            NvmeAct::AllowHost {
                nqn,
                host,
                authentication,
            } => match authentication {
                None => self.access.allow(nqn, host),
                Some(authentication) => self.allow_with_keys(nqn, host, authentication),
            },
            NvmeAct::Link { nqn, port } => self.access.link(nqn, *port),
            NvmeAct::MakeInaccessible { nqn, nsid } => {
                self.change_export(nqn, *nsid, "inaccessible", |export| {
                    export.attributes.is_inaccessible = true;
                    export.attributes.is_paused = false;
                })
            }
            NvmeAct::Pause { nqn, nsid, .. } => {
                self.change_export(nqn, *nsid, "paused", |export| {
                    export.attributes.is_paused = !export.attributes.is_inaccessible;
                })?;
                self.drain(nqn, *nsid..=*nsid, deadline)?;
                self.change_export(nqn, *nsid, "disabled", |export| {
                    export.attributes.enabled = false;
                    export.zvol = None;
                })
            }
            NvmeAct::DisallowHost { nqn, host } => {
                self.machine.remove_tls_key(host, nqn)?;
                self.access.disallow(nqn, host)
            }
            NvmeAct::Unlink { nqn, port } => self.access.unlink(nqn, *port),
            NvmeAct::Cut { nqn, ports } => self.access.cut(nqn, ports),
            NvmeAct::RemoveNamespace { nqn, nsid, .. } => {
                self.drain(nqn, *nsid..=*nsid, deadline)?;
                self.remove_namespace(nqn, *nsid)?;
                self.remove_if_guests_have_left(nqn, deadline)
            }
            NvmeAct::Teardown { nqn, .. } => self.teardown(nqn, deadline),
        }
    }

    /// Does nothing if the namespace does not exist.
    fn change_export(
        &self,
        nqn: &str,
        nsid: u32,
        state: &str,
        edit: impl FnOnce(&mut Export),
    ) -> Result<(), Failure> {
        self.machine.set(|nvmet| {
            if let Some(export) = nvmet.export(nqn, nsid) {
                sim::note(format_args!("namespace {nsid} of {nqn} is {state}"));
                edit(export);
            }
        })
    }

    /// Fails unless the namespace is enabled.
    fn change_enabled(
        &self,
        nqn: &str,
        nsid: u32,
        edit: impl FnOnce(&mut Export),
    ) -> Result<(), Failure> {
        change(&self.machine.nvmet, |nvmet| {
            let enabled = nvmet.export(nqn, nsid).filter(|n| n.zvol.is_some());
            let missing = || Failure::kernel(format!("namespace {nsid} of {nqn} is not enabled"));
            enabled.map(edit).ok_or_else(missing)
        })
    }

    fn converge_namespace(&self, backing: &ZvolNamespace) -> Result<(), Failure> {
        let ZvolNamespace {
            nqn, nsid, dataset, ..
        } = backing;
        let zvol = self.machine.disks.open_device(dataset)?;
        let _guests = backing.is_paused.then(|| self.guests.locked());
        change(&self.machine.nvmet, |nvmet| {
            let namespaces = &mut nvmet.subsystem(nqn)?.namespaces;
            let found = namespaces.get(nsid);
            let is_inaccessible = found.is_some_and(|n| n.attributes.is_inaccessible);
            let export = Export {
                attributes: ObservedNamespace {
                    nsid: *nsid,
                    device: format!("/dev/zvol/{dataset}").into(),
                    uuid: backing.uuid,
                    nguid: backing.nguid,
                    enabled: true,
                    is_inaccessible,
                    is_paused: backing.is_paused && !is_inaccessible,
                },
                is_protected: found.is_some_and(|n| n.is_protected),
                size: zvol.size(),
                zvol: Some(zvol),
            };
            let verb = if export.is_accessible() {
                "serves"
            } else {
                "shows"
            };
            sim::note(format_args!("namespace {nsid} of {nqn} {verb} {dataset}"));
            namespaces.insert(*nsid, export);
            Ok(())
        })
    }

    fn allow_with_keys(
        &self,
        nqn: &str,
        host: &str,
        authentication: &Authentication,
    ) -> Result<(), Failure> {
        let keys = authentication.keys(&self.access.admission_keys(authentication, host, nqn)?);
        let _target = self.access.target_lock.locked();
        if let Some(keys) = &keys.dhchap {
            self.machine.set_host_keys(host, keys)?;
        }
        if let Some(key) = keys.tls {
            let identity = (nqn.to_owned(), host.to_owned());
            self.machine
                .set::<_, Failure>(|nvmet| nvmet.keyring.insert(identity, key))?;
        }
        self.machine.allow_host(nqn, host)
    }

    fn write_protect(&self, nqn: &str, nsid: u32, deadline: Instant) -> Result<(), Failure> {
        let agent = names::agent_nqn(&self.machine.name);
        {
            let _target = self.access.target_lock.locked();
            self.machine.converge_port(&PortSpec {
                id: LOOP_PORT,
                address: None,
                has_tls: false,
            })?;
            self.machine.allow_host(nqn, &agent)?;
            self.machine.link_port(nqn, LOOP_PORT)?;
        }
        let protected = match self.flush_namespace(nqn, nsid, deadline) {
            true => self.change_enabled(nqn, nsid, |export| export.is_protected = true),
            false => Err(Failure::kernel("write protection: the flush has timed out")),
        };
        let _target = self.access.target_lock.locked();
        self.machine.unlink_port(nqn, LOOP_PORT)?;
        protected.and(self.machine.disallow_host(nqn, &agent))
    }

    /// Flushes the zvol, if the namespace is enabled. Returns whether the pool has answered in time.
    fn flush_namespace(&self, nqn: &str, nsid: u32, deadline: Instant) -> bool {
        let flush = || {
            let mut nvmet = self.machine.nvmet.lock().unwrap();
            Some(
                nvmet
                    .export(nqn, nsid)?
                    .zvol
                    .as_ref()?
                    .request(&Request::Flush),
            )
        };
        sim::block_until(Some(deadline), || {
            (flush() != Some(Answer::Waits)).then_some(())
        })
        .is_some()
    }

    fn drain(
        &self,
        nqn: &str,
        nsids: impl RangeBounds<u32>,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let found = self.machine.nvmet.lock().unwrap().observe(nqn, nsids);
        for namespace in found.iter().flat_map(|s| &s.namespaces) {
            if !self.flush_namespace(
                nqn,
                namespace.nsid,
                deadline.min(clock::now() + DRAIN_TIMEOUT),
            ) {
                let dataset = self.dataset_behind(namespace).unwrap_or_default();
                return Err(still_busy(&namespace.device, &dataset));
            }
        }
        Ok(())
    }

    /// The present name of the zvol, which may have been renamed since it was opened.
    pub(super) fn dataset_behind(&self, namespace: &ObservedNamespace) -> Option<String> {
        let nvmet = self.machine.nvmet.lock().unwrap();
        let all = nvmet.subsystems.values();
        all.filter_map(|s| s.namespaces.get(&namespace.nsid))
            .filter(|n| {
                n.attributes.uuid == namespace.uuid && n.attributes.device == namespace.device
            })
            .find_map(Export::dataset)
    }

    fn remove_namespace(&self, nqn: &str, nsid: u32) -> Result<(), Failure> {
        self.machine.set(|nvmet| {
            let removed = nvmet.subsystems.get_mut(nqn)?.namespaces.remove(&nsid);
            removed.map(|_| sim::note(format_args!("namespace {nsid} of {nqn} is removed")))
        })
    }

    fn remove_if_guests_have_left(&self, nqn: &str, deadline: Instant) -> Result<(), Failure> {
        let hosts = self.machine.allowed_hosts(nqn)?;
        if hosts.is_empty() || hosts.iter().any(|host| Guest::in_host_nqn(host).is_none()) {
            return Ok(());
        }
        let _guests = self.guests.locked();
        let found = self.machine.nvmet.lock().unwrap().observe(nqn, ..);
        match found {
            Some(found) if found.namespaces.is_empty() => self.teardown(nqn, deadline),
            _ => Ok(()),
        }
    }

    fn teardown(&self, nqn: &str, deadline: Instant) -> Result<(), Failure> {
        let Some(found) = self.machine.observe_links(nqn)? else {
            return Ok(());
        };
        for port in &found.ports {
            self.access.unlink(nqn, *port)?;
        }
        self.drain(nqn, .., deadline)?;
        for host in &found.allowed_hosts {
            self.machine.remove_tls_key(host, nqn)?;
        }
        let _target = self.access.target_lock.locked();
        self.remove_subsystem(nqn)?;
        self.access.announce(nqn)
    }

    fn remove_subsystem(&self, nqn: &str) -> Result<(), Failure> {
        let Some(found) = self.machine.nvmet.lock().unwrap().observe(nqn, ..) else {
            return Ok(());
        };
        for port in found.ports {
            self.machine.unlink_port(nqn, port)?;
        }
        for host in &found.allowed_hosts {
            self.machine.disallow_host(nqn, host)?;
        }
        for namespace in found.namespaces {
            self.remove_namespace(nqn, namespace.nsid)?;
        }
        change(&self.machine.nvmet, |nvmet| {
            if !nvmet.subsystem(nqn)?.namespaces.is_empty() {
                return Err(Failure::kernel(format!("rmdir {nqn}: ENOTEMPTY")));
            }
            nvmet.subsystems.remove(nqn);
            Ok(())
        })?;
        let mut hosts = found.allowed_hosts.iter();
        hosts.try_for_each(|host| self.machine.remove_host(host))
    }
}
