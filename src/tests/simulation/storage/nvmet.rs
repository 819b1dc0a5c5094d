//! The state of the kernel's NVMe target, and how it treats nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::RangeBounds;
use std::sync::atomic::Ordering::Relaxed;

use tokio::sim;
use zvolt_kernel::dhchap::DhchapKey;
use zvolt_kernel::keyring::TlsKey;
use zvolt_kernel::nvmet::{ObservedNamespace, ObservedSubsystem, PortSpec};

use super::{Connect, Features, Namespace, Refusal, machines};
use crate::agent::host::failure::Failure;
use crate::model::names;
use crate::tests::simulation::disks::Opened;
use crate::tests::simulation::io::{Answer, Request};

#[derive(Default)]
pub(super) struct Nvmet {
    pub(super) ports: BTreeMap<u16, PortSpec>,
    /// The portals whose replies are dropped.
    pub(super) held: BTreeSet<SocketAddr>,
    pub(super) subsystems: BTreeMap<String, Subsystem>,
    /// By host NQN. A host without a key connects by its name alone.
    pub(super) host_keys: BTreeMap<String, DhchapKey>,
    /// By subsystem NQN and host NQN.
    pub(super) keyring: BTreeMap<(String, String), TlsKey>,
    pub(super) controllers: BTreeMap<u64, Controller>,
}

#[derive(Default)]
pub(super) struct Subsystem {
    pub(super) serial: String,
    pub(super) hosts: BTreeSet<String>,
    pub(super) ports: BTreeSet<u16>,
    pub(super) namespaces: BTreeMap<u32, Export>,
}

/// A namespace, as the target has it.
pub(super) struct Export {
    pub(super) attributes: ObservedNamespace,
    /// Open while the namespace is enabled.
    pub(super) zvol: Option<Opened>,
    /// The size of the zvol when the target last looked.
    pub(super) size: u64,
    pub(super) is_protected: bool,
}

pub(super) struct Controller {
    pub(super) asked: Connect,
    pub(super) port: u16,
    /// Whether its node has lost power. The target notices that only by the missing keep-alive.
    pub(super) is_abandoned: bool,
}

impl Export {
    pub(super) fn dataset(&self) -> Option<String> {
        self.zvol.as_ref()?.dataset()
    }

    pub(super) fn is_accessible(&self) -> bool {
        self.zvol.is_some() && !self.attributes.is_inaccessible && !self.attributes.is_paused
    }

    pub(super) fn revalidate(&mut self) {
        self.size = self.zvol.as_ref().map_or(0, Opened::size);
    }

    pub(super) fn identify(&self) -> Option<Namespace> {
        Some(Namespace {
            uuid: self.attributes.uuid,
            nguid: self.attributes.nguid,
            size: self.size,
            is_accessible: self.is_accessible(),
            dataset: self.dataset()?,
        })
    }

    pub(super) fn request(&self, request: &Request, features: Features) -> Answer {
        match &self.zvol {
            None if features.can_pause => Answer::Waits,
            None => Answer::Failed("the namespace is disabled".into()),
            Some(_) if !self.is_accessible() => Answer::Waits,
            Some(_) if self.is_protected && matches!(request, Request::Write(_)) => {
                Answer::Failed("the namespace is write-protected".into())
            }
            Some(zvol) => zvol.request(request),
        }
    }
}

impl Nvmet {
    pub(super) fn subsystem(&mut self, nqn: &str) -> Result<&mut Subsystem, Failure> {
        self.subsystems
            .get_mut(nqn)
            .ok_or_else(|| Failure::kernel(format!("subsystem {nqn}: ENOENT")))
    }

    pub(super) fn export(&mut self, nqn: &str, nsid: u32) -> Option<&mut Export> {
        self.subsystems.get_mut(nqn)?.namespaces.get_mut(&nsid)
    }

    pub(super) fn subsystem_of(&self, controller: u64) -> Option<&Subsystem> {
        self.subsystems
            .get(&self.controllers.get(&controller)?.asked.nqn)
    }

    pub(super) fn observe(
        &self,
        nqn: &str,
        nsids: impl RangeBounds<u32>,
    ) -> Option<ObservedSubsystem> {
        let found = self.subsystems.get(nqn)?;
        let namespaces = found.namespaces.range(nsids);
        Some(ObservedSubsystem {
            nqn: nqn.to_owned(),
            serial: found.serial.clone(),
            allowed_hosts: found.hosts.iter().cloned().collect(),
            namespaces: namespaces.map(|(_, n)| n.attributes.clone()).collect(),
            ports: found.ports.iter().copied().collect(),
        })
    }

    pub(super) fn is_listening(&self, port: u16) -> bool {
        self.subsystems.values().any(|s| s.ports.contains(&port))
    }

    pub(super) fn drop_controllers(
        &mut self,
        why: &str,
        is_hit: impl Fn(u64, &Controller) -> bool,
    ) {
        self.controllers.retain(|id, controller| {
            let is_hit = is_hit(*id, controller);
            if is_hit {
                sim::note(format_args!(
                    "nvmet drops controller {id} of {}: {why}",
                    controller.asked.node
                ));
            }
            !is_hit
        });
    }

    pub(super) fn connect(&mut self, asked: Connect) -> Result<u64, Refusal> {
        let port = self.answering_port(&asked).ok_or(Refusal::Silent)?;
        let reject = |why: &str| {
            sim::note(format_args!(
                "nvmet at {} rejects {} for {}: {why}",
                asked.portal, asked.host_nqn, asked.nqn
            ));
            Err(Refusal::Rejected(why.to_owned()))
        };
        let found = self.subsystems.get_mut(&asked.nqn);
        let Some(subsystem) = found.filter(|s| s.ports.contains(&port)) else {
            return reject("the port has no such subsystem");
        };
        if !subsystem.hosts.contains(&asked.host_nqn) {
            return reject("the host is not allowed");
        }
        if let Some(key) = self.host_keys.get(&asked.host_nqn)
            && asked
                .keys
                .as_ref()
                .is_none_or(|keys| keys.mutual().host != *key)
        {
            return reject("the key is wrong");
        }
        // The node's scan makes the target read the sizes again.
        subsystem
            .namespaces
            .values_mut()
            .for_each(Export::revalidate);
        let id = machines().controllers.fetch_add(1, Relaxed) + 1;
        let controller = Controller {
            asked,
            port,
            is_abandoned: false,
        };
        self.controllers.insert(id, controller);
        Ok(id)
    }

    /// The port at which the node gets as far as its Connect command.
    fn answering_port(&self, asked: &Connect) -> Option<u16> {
        let mut ports = self.ports.values();
        let port = ports.find(|p| p.address == Some(asked.portal) && self.is_listening(p.id))?;
        if self.held.contains(&asked.portal) || port.has_tls != names::has_tls(&asked.host_nqn) {
            return None;
        }
        if port.has_tls {
            // The target accepts any of its keys for any host.
            let key = asked.keys.as_ref()?.tls();
            self.keyring.values().find(|known| **known == key)?;
        }
        Some(port.id)
    }

    pub(super) fn writers(&self) -> Vec<(String, String)> {
        let mut writers = Vec::new();
        for (nqn, subsystem) in &self.subsystems {
            let connected = self.controllers.values().filter(|c| c.asked.nqn == *nqn);
            let hosts = connected.map(|c| &c.asked.host_nqn).chain(&subsystem.hosts);
            // The agent's own host NQN names no node.
            let nodes =
                hosts.filter_map(|host| Some(names::node_of(host)).filter(|node| node != host));
            let namespaces = subsystem.namespaces.values();
            let writable = namespaces.filter(|n| n.is_accessible() && !n.is_protected);
            for dataset in writable.filter_map(Export::dataset) {
                writers.extend(nodes.clone().map(|node| (dataset.clone(), node.to_owned())));
            }
        }
        writers
    }
}
