//! Manages the target's TCP ports, each of which belongs to one [`PortGroup`]. It creates the ports, watches for their addresses to appear,
//! and holds and opens them. To hold a port is to drop its replies with a blackhole routing rule, so that nodes keep retrying.
//!
//! With `--access`, each port without TLS has a *twin* for logins with TLS. It belongs to the same group, and plans do not know of it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};

use zvolt_kernel::error::Errno;
use zvolt_kernel::net::AddressEvent;
use zvolt_kernel::nvmet::{self, CONTROLLER_IDS, Outcome, PortSpec, SubsystemSpec};

use super::kernel::PortKernel;
use crate::agent::host::config::AgentConfig;
use crate::agent::host::failure::Failure;
use crate::agent::host::port_group::{PortGroup, PortKind};
use crate::model::host_access::AccessLevel;
use crate::model::subsystem;
use crate::ops::Locked as _;

/// The target's TCP ports, one for each portal.
#[derive(Debug)]
pub(crate) struct Ports {
    kernel: Arc<dyn PortKernel>,
    /// The kind of each TCP port number. Numbers that are not listed are `Plain`.
    kinds: BTreeMap<u16, PortKind>,
    /// The TCP port number of the twins of each kind.
    twins: BTreeMap<PortKind, u16>,
    /// Whether twins listen even without volumes, as other ports do.
    twins_listen: bool,
    /// The pool that each pool address belongs to.
    pools: BTreeMap<IpAddr, String>,
    /// The configfs ID of the first port that the agent creates.
    base: u16,
    /// The ports of the portals, and of former portals that nodes may still use.
    specs: Mutex<Vec<PortSpec>>,
    /// The IDs of the ports whose address is assigned to an interface. A linked port keeps listening when its address is removed.
    available: Mutex<BTreeSet<u16>>,
    /// The pools whose ports are blackholed until [`Ports::end_silence`], each with the kinds of ports that will be opened then.
    silent: Mutex<BTreeMap<String, BTreeSet<PortKind>>>,
}

impl Ports {
    /// Assigns ports of the target to the portals. `twin_port` is the first TCP port for twins.
    pub(crate) fn new(
        kernel: Arc<dyn PortKernel>,
        config: &AgentConfig,
        twin_port: Option<u16>,
    ) -> Arc<Self> {
        let (portals, base) = (config.all_portals(), config.port_id_base);
        let twins = twin_port
            .iter()
            .flat_map(|first| [(PortKind::Plain, *first), (PortKind::Encrypted, first + 1)]);
        let twins: BTreeMap<_, _> = twins.collect();
        let mut kinds: BTreeMap<_, _> = twins
            .iter()
            .map(|(kind, number)| (*number, *kind))
            .collect();
        let mut pools = BTreeMap::new();
        for (group, portals) in &portals {
            let numbers = portals.iter().map(|portal| (portal.port(), group.kind));
            kinds.extend(numbers.filter(|_| group.kind != PortKind::Plain));
            let addresses = portals.iter().map(SocketAddr::ip);
            pools.extend(addresses.filter_map(|ip| Some((ip, group.pool.clone()?))));
        }
        let portals: Vec<SocketAddr> = portals.into_values().flatten().collect();
        let ports = Arc::new(Self {
            specs: Mutex::new(assign_ports(&portals, &[], base)),
            kernel,
            kinds,
            twins,
            twins_listen: config.access.mode == Some(AccessLevel::Tls),
            pools,
            base,
            available: Mutex::default(),
            silent: Mutex::default(),
        });
        for port in ports.newly_available() {
            ports.available.locked().insert(port.id);
        }
        ports
    }

    /// Creates the ports in the target, whether or not an interface has their addresses. `recorded` are the portals in the volumes'
    /// statuses. Nodes connect to those, so a portal that is no longer configured keeps its port too. The kernel refuses to change the
    /// address of a port in use, so a new portal gets a different port.
    pub(crate) fn converge(&self, recorded: &[SocketAddr]) -> Result<(), Failure> {
        let mut in_use = Vec::new();
        for (id, address) in self.kernel.tcp_ports()? {
            if self.kernel.is_listening(id)? {
                in_use.push((id, address));
            }
        }
        let own = self.specs().into_iter().filter_map(|port| port.address);
        let mut addresses: Vec<_> = own.chain(recorded.iter().copied()).collect();
        addresses.extend(
            addresses
                .clone()
                .into_iter()
                .filter_map(|address| self.twin_address(address)),
        );
        let mut specs = assign_ports(&addresses, &in_use, self.base);
        for port in &mut specs {
            port.has_tls = self.group_of(port).kind.has_tls() || self.is_twin(port);
        }
        *self.specs.locked() = specs;
        // The port IDs may have changed, so check again which ports have their address.
        self.available.locked().clear();
        for port in self.newly_available() {
            self.available.locked().insert(port.id);
        }
        for port in &self.specs() {
            self.kernel.converge_port(port)?;
        }
        for port in self.specs() {
            let is_available = self.available.locked().contains(&port.id);
            if !is_available
                && !self.is_twin(&port)
                && let Some(address) = port.address
            {
                tracing::warn!(
                    portal = %address,
                    "no interface has the address of this portal (see ip address): the portal is served as soon as one has"
                );
            }
        }
        Ok(())
    }

    fn is_twin(&self, port: &PortSpec) -> bool {
        port.address
            .is_some_and(|address| self.twins.values().any(|number| *number == address.port()))
    }

    /// The address of a portal's twin; `None` if it has none, or is a twin itself.
    fn twin_address(&self, mut address: SocketAddr) -> Option<SocketAddr> {
        let kind = self.kinds.get(&address.port()).unwrap_or(&PortKind::Plain);
        address.set_port(
            *self
                .twins
                .get(kind)
                .filter(|number| **number != address.port())?,
        );
        Some(address)
    }

    /// The ID of a port's twin.
    pub(crate) fn twin(&self, id: u16) -> Option<u16> {
        let specs = self.specs.locked();
        let twin = self.twin_address(specs.iter().find(|port| port.id == id)?.address?)?;
        Some(specs.iter().find(|port| port.address == Some(twin))?.id)
    }

    /// For a twin, the ports whose twin it is. For any other port, that port itself.
    pub(crate) fn served_by(&self, id: u16) -> Vec<u16> {
        let all = self.specs().into_iter().map(|port| port.id);
        let plain: Vec<u16> = all.filter(|plain| self.twin(*plain) == Some(id)).collect();
        if plain.is_empty() { vec![id] } else { plain }
    }

    /// For each TCP port number, that of its twin.
    pub(crate) fn twin_numbers(&self) -> BTreeMap<u16, u16> {
        let addresses = self.addresses().into_iter();
        addresses
            .filter_map(|a| Some((a.port(), self.twin_address(a)?.port())))
            .collect()
    }

    /// The addresses of all ports.
    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.specs()
            .iter()
            .filter_map(|port| port.address)
            .collect()
    }

    /// The addresses of these ports.
    pub(crate) fn addresses_of(&self, ids: &[u16]) -> Vec<SocketAddr> {
        let ports = self
            .specs()
            .into_iter()
            .filter(|port| ids.contains(&port.id));
        ports.filter_map(|port| port.address).collect()
    }

    fn specs_of(&self, group: &PortGroup) -> Vec<PortSpec> {
        let mut specs = self.specs();
        specs.retain(|port| self.group_of(port) == *group);
        specs
    }

    fn specs_of_pool(&self, pool: &str) -> Vec<PortSpec> {
        let mut specs = self.specs();
        specs.retain(|port| self.group_of(port).pool.as_deref() == Some(pool));
        specs
    }

    fn group_of(&self, port: &PortSpec) -> PortGroup {
        let number = port.address.map(|address| address.port());
        let kind = number.and_then(|number| self.kinds.get(&number));
        PortGroup {
            pool: port.address.and_then(|a| self.pools.get(&a.ip()).cloned()),
            kind: kind.copied().unwrap_or(PortKind::Plain),
        }
    }

    /// Drops the replies of this group's ports that are not listening yet, until [`Ports::open`]. Returns whether any port is held now,
    /// including ports that an earlier agent held before it was killed.
    ///
    /// A port starts to listen when its first subsystem is linked. If a node then asks for a subsystem that is linked a moment later, the
    /// target rejects it permanently (`NVME_SC_CONNECT_INVALID_PARAM` with DNR, `nvmet_alloc_ctrl`), and the node loses its mounts. A node
    /// that gets no answer keeps trying.
    pub(crate) fn hold(&self, group: &PortGroup) -> Result<bool, Failure> {
        let mut silent = self.silent.locked();
        if let Some(opened) = group.pool.as_ref().and_then(|pool| silent.get_mut(pool)) {
            opened.remove(&group.kind);
        }
        drop(silent);
        let mut is_any_held = false;
        for port in &self.specs_of(group) {
            // A twin that does not listen is no sign of a boot, because it may never have been used.
            is_any_held |= self.hold_port(port)? && !self.is_twin(port);
        }
        Ok(is_any_held)
    }

    fn hold_port(&self, port: &PortSpec) -> Result<bool, Failure> {
        let Some(address) = port.address else {
            return Ok(false);
        };
        let held = match self.kernel.is_blackholed(address) {
            Ok(false) if self.kernel.is_listening(port.id)? => return Ok(false),
            Ok(false) => self.kernel.blackhole(address).map(|_| true),
            outcome => outcome,
        };
        Ok(held.unwrap_or_else(|error| {
            tracing::warn!(
                %error,
                "the portal cannot be held, and answers before all exports are linked: hosts that reconnect in that moment may give up"
            );
            false
        }))
    }

    /// Lets every port of this group answer, whichever agent held it. Also links an empty subsystem, so that ports without volumes listen
    /// too. Otherwise a fenced node would get no answer and keep its pending writes, and its mounts would hang until some volume is linked.
    pub(crate) fn open(&self, group: &PortGroup) -> Result<(), Failure> {
        let empty = SubsystemSpec {
            nqn: subsystem::EMPTY.to_owned(),
            serial: "empty".into(),
            model: "zvolt".into(),
            controller_ids: CONTROLLER_IDS,
        };
        self.kernel.converge_subsystem(&empty)?;
        for port in self.usable(group) {
            self.link(&empty.nqn, port)?;
            if let Some(twin) = self.twin(port).filter(|_| self.twins_listen) {
                self.link(&empty.nqn, twin)?;
            }
        }
        let mut silent = self.silent.locked();
        if let Some(opened) = group.pool.as_ref().and_then(|pool| silent.get_mut(pool)) {
            opened.insert(group.kind);
            return Ok(());
        }
        self.let_answer(group)
    }

    /// Drops the replies of all ports on a pool's address, until [`Ports::end_silence`]. Unlike [`Ports::hold`], this includes ports that
    /// are listening. A port keeps listening after its address is removed, with any subsystems that a failed move has left.
    pub(crate) fn begin_silence(&self, pool: &str) -> Result<(), Failure> {
        let mut silent = self.silent.locked();
        silent.insert(pool.to_owned(), BTreeSet::new());
        for address in self.specs_of_pool(pool).iter().filter_map(|p| p.address) {
            self.kernel.blackhole(address)?;
        }
        Ok(())
    }

    /// Lets a pool's ports answer if they were opened since [`Ports::begin_silence`]. The others stay held until they are opened.
    pub(crate) fn end_silence(&self, pool: &str) -> Result<(), Failure> {
        let mut silent = self.silent.locked();
        for kind in silent.remove(pool).unwrap_or_default() {
            let pool = Some(pool.to_owned());
            self.let_answer(&PortGroup { pool, kind })?;
        }
        Ok(())
    }

    fn let_answer(&self, group: &PortGroup) -> Result<(), Failure> {
        for address in self.specs_of(group).iter().filter_map(|port| port.address) {
            match self.kernel.unblackhole(address) {
                Ok(_) => {}
                // Without CAP_NET_ADMIN, we cannot have held the port. So EPERM matters only if another process has held it.
                Err(error)
                    if error.errno == Errno::EPERM && !self.kernel.is_blackholed(address)? => {}
                Err(error) => {
                    return Err(Failure::kernel(format!(
                        "{error}: portal {address} answers nobody while its routing rule exists: delete it (ip rule, priority 1)"
                    )));
                }
            }
        }
        Ok(())
    }

    /// Numbers of the ports of this group that subsystems can be linked to.
    pub(crate) fn usable(&self, group: &PortGroup) -> Vec<u16> {
        let ids: BTreeSet<u16> = self
            .specs_of(group)
            .iter()
            .filter(|port| !self.is_twin(port))
            .map(|port| port.id)
            .collect();
        self.available
            .locked()
            .intersection(&ids)
            .copied()
            .collect()
    }

    /// Links a subsystem. A port whose address is gone is skipped until the address is back.
    pub(crate) fn link(&self, nqn: &str, port: u16) -> Result<(), Failure> {
        match self.kernel.link_port(nqn, port) {
            Ok(Outcome::Changed | Outcome::Unchanged) => Ok(()),
            Err(nvmet::Error::Sys(error)) if error.errno == Errno::EADDRNOTAVAIL => {
                tracing::warn!(nqn, %error, "no interface has the port's address any more: the port is linked when the address is back");
                self.available.locked().remove(&port);
                Ok(())
            }
            Err(error) => Err(Failure::kernel(error)),
        }
    }

    /// The ports whose address has appeared since they were last recorded as available.
    fn newly_available(&self) -> Vec<PortSpec> {
        let can_listen = |address| match self.kernel.can_listen(address) {
            Ok(can_listen) => can_listen,
            Err(error) => {
                tracing::warn!(%error, "cannot find out whether an interface has a portal's address: it is taken to have it");
                true // If that is wrong, linking the port reports it.
            }
        };
        let mut ports = self.specs();
        ports.retain(|port| !self.available.locked().contains(&port.id));
        ports.retain(|port| port.address.is_some_and(can_listen));
        ports
    }

    /// Makes the ports on a pool's address available for links, now that this machine has the address.
    pub(crate) fn add_pool(&self, pool: &str) {
        let ports = self.specs_of_pool(pool).into_iter().map(|port| port.id);
        self.available.locked().extend(ports);
    }

    /// Unlinks all subsystems from the ports on a pool's address, so that those ports stop listening.
    pub(crate) fn remove_pool(&self, pool: &str) -> Result<(), Failure> {
        for port in self.specs_of_pool(pool) {
            self.available.locked().remove(&port.id);
            for nqn in self.kernel.linked_subsystems(port.id)? {
                self.kernel.unlink_port(&nqn, port.id)?;
            }
        }
        Ok(())
    }

    /// Holds the ports whose address has appeared since start-up, and only then makes them available for links. Returns whether there are
    /// any. Skips the addresses of pools, because the agent adds those itself.
    pub(crate) fn add_late_ports(&self) -> bool {
        let mut ports = self.newly_available();
        ports.retain(|port| self.group_of(port).pool.is_none());
        for port in &ports {
            if let Err(error) = self.hold_port(port) {
                tracing::warn!(%error, "a port could not be held while all exports are linked to it");
            }
            self.available.locked().insert(port.id);
        }
        !ports.is_empty()
    }

    fn specs(&self) -> Vec<PortSpec> {
        self.specs.locked().clone()
    }

    /// Whether this event may make a port available.
    pub(crate) fn concerns(&self, event: AddressEvent) -> bool {
        match event {
            AddressEvent::Appeared(ip) => self
                .specs()
                .iter()
                .any(|port| port.address.is_some_and(|address| address.ip() == ip)),
            AddressEvent::Removed => false,
            AddressEvent::Overrun => true,
        }
    }
}

/// Assigns a port to each address: the port that already uses the address, or else the next free ID from `base`.
fn assign_ports(
    addresses: &[SocketAddr],
    in_use: &[(u16, SocketAddr)],
    base: u16,
) -> Vec<PortSpec> {
    let mut free = (base..).filter(|id| in_use.iter().all(|(used, _)| used != id));
    let mut specs: Vec<PortSpec> = Vec::new();
    for address in addresses {
        if specs.iter().any(|port| port.address == Some(*address)) {
            continue;
        }
        let own = in_use.iter().find(|(_, used)| used == address);
        let id = own.map(|(id, _)| *id).or_else(|| free.next());
        specs.extend(id.map(|id| PortSpec {
            id,
            address: Some(*address),
            has_tls: false,
        }));
    }
    specs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_portal_keeps_its_port_and_a_new_address_gets_another() {
        let at = |last: u8| SocketAddr::from(([192, 0, 2, last], 4420));
        let ids = |addresses: &[SocketAddr], in_use: &[(u16, SocketAddr)]| -> Vec<u16> {
            assign_ports(addresses, in_use, 1)
                .iter()
                .map(|port| port.id)
                .collect()
        };
        assert_eq!(ids(&[at(1), at(2)], &[]), [1, 2]);
        assert_eq!(ids(&[at(2), at(1)], &[(1, at(1)), (2, at(2))]), [2, 1]);
        // The host has a new address, while nodes are still connected to the old one.
        assert_eq!(ids(&[at(9), at(1)], &[(1, at(1))]), [2, 1]);
        assert_eq!(ids(&[at(9), at(9)], &[(1, at(1))]), [2]);
    }
}
