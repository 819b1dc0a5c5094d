//! Carries out `NvmeAct`s on the kernel's NVMe target.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use zvolt_kernel::nvmet::{NamespaceSpec, ObservedNamespace, ObservedSubsystem, Target};
use zvolt_kernel::{block, keyring};

use super::backlog::{Backlogs, Change};
use super::loopback::Loopback;
use super::{drain, read_only_flag};
use crate::agent::host::access::Access;
use crate::agent::host::access::ports::Ports;
use crate::agent::host::config::{AgentConfig, Roots};
use crate::agent::host::failure::Failure;
use crate::agent::host::nvme::{NvmeAct, ZvolNamespace};
use crate::model::authentication::Guest;
use crate::model::login::Login;
use crate::model::names;
use crate::model::subsystem::Subsystem;
use crate::ops::Locked as _;
use crate::zvols::{Opened, Zvols};

/// The NVMe target of this host.
#[derive(Debug)]
pub struct KernelTarget {
    sys: PathBuf,
    pub(super) dev: PathBuf,
    pub(super) target: Target,
    zvols: Arc<Zvols>,
    /// The target's TCP ports, one for each portal.
    pub(crate) ports: Arc<Ports>,
    pub(super) loopback: Loopback,
    pub(crate) backlogs: Arc<Backlogs>,
    access: Arc<Access>,
    /// Keeps a new guest out of a subsystem that is being removed because its last guest has left.
    guests: Mutex<()>,
}

impl KernelTarget {
    pub(crate) fn new(
        config: &AgentConfig,
        zvols: Arc<Zvols>,
        access: Arc<Access>,
    ) -> Result<Self, Failure> {
        let Roots { sys, dev, nvmet } = &config.roots;
        let target = Target::at(nvmet);
        let taken = target.tcp_ports()?;
        // The loop port gets the highest free ID. The portals' IDs count up from the base, and change with the settings.
        let free = (0..=u16::MAX)
            .rev()
            .find(|id| taken.iter().all(|(used, _)| used != id));
        Ok(Self {
            sys: sys.clone(),
            dev: dev.clone(),
            guests: Mutex::default(),
            backlogs: Backlogs::new(&config.roots),
            target,
            zvols,
            ports: access.ports.clone(),
            loopback: Loopback::new(sys, dev, &config.node_name, free.unwrap_or(u16::MAX)),
            access,
        })
    }

    /// All of zvolt's subsystems with all their namespaces. This is slow, because it reads the whole target.
    pub fn subsystems(&self) -> Result<Vec<ObservedSubsystem>, Failure> {
        let mut found = Vec::new();
        for nqn in self.target.subsystems()? {
            if Subsystem::parse(&nqn).is_some() {
                found.extend(self.target.observe(&nqn)?);
            }
        }
        Ok(found)
    }

    /// Runs one act; every wait inside it ends by `deadline`.
    pub fn act(&self, act: &NvmeAct, deadline: Instant) -> Result<(), Failure> {
        match act {
            NvmeAct::Subsystem(spec) => {
                let _target = self.access.target_lock.locked();
                self.target.converge_subsystem(spec)?;
            }
            NvmeAct::ControllerIds { nqn, ids } => {
                let _target = self.access.target_lock.locked();
                self.target.set_controller_ids(nqn, ids)?;
            }
            NvmeAct::Namespace(backing) => {
                self.converge_namespace(backing, &self.zvols.appear(&backing.dataset, deadline)?)?;
            }
            NvmeAct::Revalidate {
                nqn,
                nsid,
                dataset,
                bytes,
            } => self.revalidate(nqn, *nsid, dataset, *bytes)?,
            NvmeAct::WriteProtect { nqn, nsid } => self.write_protect(nqn, *nsid, deadline)?,
            NvmeAct::AllowHost {
                nqn,
                host,
                authentication: None,
            } => self.access.allow(nqn, host)?,
            NvmeAct::AllowHost {
                nqn,
                host,
                authentication: Some(authentication),
            } => {
                let keys =
                    authentication.keys(&self.access.admission_keys(authentication, host, nqn)?);
                let _target = self.access.target_lock.locked();
                // Set the keys before allowing the host. Without keys, the target would let it connect unauthenticated.
                if let Some(keys) = &keys.dhchap {
                    self.target.set_host_keys(host, keys)?;
                }
                if let Some(key) = &keys.tls {
                    keyring::add(host, nqn, key)?;
                }
                self.target.allow_host(nqn, host)?;
            }
            NvmeAct::Link { nqn, port } => self.access.link(nqn, *port)?,
            NvmeAct::MakeInaccessible { nqn, nsid } => {
                self.target.make_inaccessible(nqn, *nsid)?;
            }
            NvmeAct::Pause { nqn, nsid, dataset } => {
                self.target.pause_namespace(nqn, *nsid)?;
                let found = self.target.observe_one(nqn, *nsid)?;
                let namespaces = found.map(|s| s.namespaces).unwrap_or_default();
                let _opened = self.drain(&namespaces, Some(dataset), deadline)?;
                self.target.disable_namespace(nqn, *nsid)?;
                self.note_closed(nqn, *nsid);
            }
            NvmeAct::DisallowHost { nqn, host } => {
                self.forget_tls_key(nqn, host)?;
                self.access.disallow(nqn, host)?;
            }
            NvmeAct::Unlink { nqn, port } => self.access.unlink(nqn, *port)?,
            NvmeAct::Cut { nqn, ports } => self.access.cut(nqn, ports)?,
            NvmeAct::RemoveNamespace { nqn, nsid, dataset } => {
                let found = self.target.observe_one(nqn, *nsid)?;
                let namespaces = found.map(|s| s.namespaces).unwrap_or_default();
                let opened = self.drain(&namespaces, dataset.as_deref(), deadline)?;
                let removed = self.target.remove_namespace(nqn, *nsid);
                drain::close_in_background(opened, dataset.as_deref());
                removed?;
                self.note_closed(nqn, *nsid);
                self.remove_if_guests_have_left(nqn, deadline)?;
            }
            NvmeAct::Teardown { nqn, dataset } => {
                self.teardown(nqn, dataset.as_deref(), deadline)?
            }
        }
        Ok(())
    }

    /// Removes an empty pooled subsystem of another host's pool. No new admission would ever use it.
    fn remove_if_guests_have_left(&self, nqn: &str, deadline: Instant) -> Result<(), Failure> {
        let hosts = self.target.allowed_hosts(nqn)?;
        if hosts.is_empty() || hosts.iter().any(|host| Guest::in_host_nqn(host).is_none()) {
            return Ok(());
        }
        let _guests = self.guests.locked();
        match self.target.observe(nqn)? {
            Some(found) if found.namespaces.is_empty() => self.teardown(nqn, None, deadline),
            _ => Ok(()),
        }
    }

    /// Removes the TLS key of an admission from the keyring, if it may have one. The key of a login stays.
    fn forget_tls_key(&self, nqn: &str, host: &str) -> Result<(), Failure> {
        match names::is_authenticated(host) && Login::node_in(host).is_none() {
            true => keyring::remove(host, nqn).map_err(Failure::kernel),
            false => Ok(()),
        }
    }

    /// The caller keeps the zvol open until the target has opened it too. The first open of a zvol can be slow, and the target would hold
    /// its global lock during that time.
    pub(super) fn converge_namespace(
        &self,
        backing: &ZvolNamespace,
        opened: &Opened,
    ) -> Result<(), Failure> {
        let namespace = NamespaceSpec {
            nsid: backing.nsid,
            device: opened.device.clone(),
            uuid: backing.uuid,
            nguid: backing.nguid,
            is_paused: backing.is_paused,
        };
        let _guests = backing.is_paused.then(|| self.guests.locked());
        // A move that fails because the pool hangs must not let the node send its requests again.
        let is_held_back = !backing.is_paused && self.backlogs.is_held_back(&namespace.device);
        if is_held_back {
            self.target
                .hold_back_after_pause(&backing.nqn, backing.nsid)?;
        }
        let converged = read_only_flag::export(&self.sys, backing, &namespace.device, || {
            let converged = self.target.converge_namespace(&backing.nqn, &namespace);
            Ok(converged.map(drop)?)
        });
        // Even after a failure the namespace may be enabled, and then this act is not repeated.
        self.backlogs.note(Change::Exported {
            nqn: backing.nqn.clone(),
            nsid: backing.nsid,
            device: namespace.device,
            dataset: backing.dataset.clone(),
            is_held_back,
        });
        converged
    }

    fn note_closed(&self, nqn: &str, nsid: u32) {
        let nqn = nqn.to_owned();
        self.backlogs.note(Change::Closed { nqn, nsid });
    }

    /// Checks that the zvol's device has the new size, and makes the target reread it.
    fn revalidate(&self, nqn: &str, nsid: u32, dataset: &str, bytes: u64) -> Result<(), Failure> {
        let device = self.zvols.device_of(dataset)?;
        let file = block::open(&device)?;
        let size = block::size_bytes(&file, &device)?;
        if size != bytes {
            return Err(Failure::kernel(format!(
                "{} has {size} bytes, but volsize of {dataset} is {bytes}: ZFS has not resized the device yet, and the agent tries again",
                device.display()
            )));
        }
        Ok(self.target.revalidate_size(nqn, nsid)?)
    }

    /// Admits the agent, switches the protection on, and removes the agent again, even after a failure.
    fn write_protect(&self, nqn: &str, nsid: u32, deadline: Instant) -> Result<(), Failure> {
        let admitted = {
            let _target = self.access.target_lock.locked();
            self.loopback.admit_agent(&self.target, nqn)
        };
        let protected = admitted.and_then(|()| self.loopback.write_protect(nqn, nsid, deadline));
        let _target = self.access.target_lock.locked();
        let removed = self.loopback.remove_agent(&self.target, nqn);
        protected.and(removed)
    }

    /// Waits until the zvols behind inaccessible namespaces have finished the requests that the target accepted. Returns the open zvols, so
    /// that the target is not the last to close them: the last close waits for the pool.
    fn drain(
        &self,
        namespaces: &[ObservedNamespace],
        dataset: Option<&str>,
        deadline: Instant,
    ) -> Result<Vec<std::fs::File>, Failure> {
        let mut opened = Vec::new();
        for namespace in namespaces.iter().filter(|n| n.enabled) {
            if let Some(device) = drain::device_of(namespace) {
                opened.push(block::open(&device)?);
                let dataset = dataset.unwrap_or_default();
                drain::wait_for_requests(&self.sys, &device, dataset, deadline)?;
            }
        }
        Ok(opened)
    }

    /// Removes a subsystem in the order of rule 8.
    fn teardown(&self, nqn: &str, dataset: Option<&str>, deadline: Instant) -> Result<(), Failure> {
        let Some(found) = self.target.observe(nqn)? else {
            return Ok(());
        };
        for port in &found.ports {
            self.access.unlink(nqn, *port)?;
        }
        let opened = self.drain(&found.namespaces, dataset, deadline)?;
        for host in &found.allowed_hosts {
            self.forget_tls_key(nqn, host)?;
        }
        let _target = self.access.target_lock.locked();
        let removed = self.target.remove_subsystem(nqn).map(drop);
        drain::close_in_background(opened, dataset);
        removed?;
        for namespace in &found.namespaces {
            self.note_closed(nqn, namespace.nsid);
        }
        self.access.announce(nqn)
    }
}
