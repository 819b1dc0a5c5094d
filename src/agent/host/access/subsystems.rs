//! Makes the allowed hosts and the port links of subsystems match the records of their pools.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use zvolt_kernel::nvmet::ObservedSubsystem;

use super::kernel::AccessKernel;
use super::sessions::Offer;
use super::{Access, pool_of};
use crate::agent::host::access::record::{AccessRecord, Facts};
use crate::agent::host::failure::Failure;
use crate::model::authentication::{Authentication, Guest, KeyMaterial};
use crate::model::host_access::AccessLevel;
use crate::model::login::{Login, tls_subsystem};
use crate::model::names;
use crate::model::storage_node::controller_ids_after;
use crate::model::subsystem::Subsystem;
use crate::ops::Locked as _;

/// The nodes whose logins a subsystem allows.
fn nodes_of(subsystem: &ObservedSubsystem) -> BTreeSet<&str> {
    let hosts = subsystem.allowed_hosts.iter();
    hosts.filter_map(|host| Login::node_in(host)).collect()
}

/// The keys of all logins with TLS, by host NQN.
fn tls_logins(record: &AccessRecord) -> BTreeMap<String, KeyMaterial> {
    let nodes = record.nodes.iter();
    let logins = nodes.flat_map(|(node, entry)| entry.logins().map(move |login| (node, login)));
    logins
        .filter(|(_, login)| login.level() == AccessLevel::Tls)
        .filter_map(|(node, login)| Some((login.host_nqn(node), login.keys()?)))
        .collect()
}

fn remove_tls_keys(
    kernel: &dyn AccessKernel,
    guid: u64,
    is_unwanted: impl Fn(&str) -> bool,
) -> Result<(), Failure> {
    let subsystem = tls_subsystem(guid);
    for host in kernel
        .hosts_with_tls_keys(&subsystem)?
        .iter()
        .filter(|host| is_unwanted(host))
    {
        kernel.remove_tls_key(host, &subsystem)?;
    }
    Ok(())
}

impl Access {
    /// Drops what this host knows of a pool that leaves it. If the host is also a node, it keeps its own TLS key.
    pub(crate) fn release(&self, guid: u64) -> Result<(), Failure> {
        self.drop_record(guid);
        remove_tls_keys(&*self.kernel, guid, |host| {
            Login::node_in(host) != Some(&self.node)
        })
    }

    /// A subsystem as the plans of volumes see it: with nodes in place of their logins, and plain ports in place of their twins.
    pub(crate) fn as_planned(&self, mut subsystem: ObservedSubsystem) -> ObservedSubsystem {
        subsystem.ports = self.planned_ports(&subsystem);
        for host in &mut subsystem.allowed_hosts {
            if let Some(node) = Login::node_in(host) {
                *host = names::host_nqn_of_label(node);
            }
        }
        subsystem
    }

    /// The ports, other than twins, that have all the links that the subsystem's hosts need.
    fn planned_ports(&self, subsystem: &ObservedSubsystem) -> Vec<u16> {
        let linked = &subsystem.ports;
        let plain: BTreeSet<u16> = linked
            .iter()
            .flat_map(|id| self.ports.served_by(*id))
            .collect();
        let is_complete = |port: &u16| {
            self.links_for(*port, &subsystem.allowed_hosts)
                .all(|id| linked.contains(&id))
        };
        // A subsystem without hosts needs no link, but the plan has to remove those that it has.
        plain
            .into_iter()
            .filter(|port| subsystem.allowed_hosts.is_empty() || is_complete(port))
            .collect()
    }

    /// Which of a port and its twin these hosts connect to.
    fn links_for(&self, port: u16, hosts: &[String]) -> impl Iterator<Item = u16> + use<> {
        let with_tls = hosts.iter().filter(|host| names::has_tls(host)).count();
        let twin = self.ports.twin(port).filter(|_| with_tls > 0);
        let plain = (twin.is_none() || with_tls < hosts.len()).then_some(port);
        plain.into_iter().chain(twin)
    }

    /// Allows all logins of the node with this host NQN.
    pub(crate) fn allow(self: &Arc<Self>, nqn: &str, host: &str) -> Result<(), Failure> {
        let Some((guid, node)) = pool_of(nqn).zip(Login::node_in(host)) else {
            let _target = self.target_lock.locked();
            return self.kernel.allow_host(nqn, host);
        };
        // A node normally gets its login when its driver connects, so that no admission waits for the disks.
        if self.record(guid)?.logins_of(node).is_empty() {
            let name = self.with_pool(guid, |pool| pool.name.clone());
            let unknown = Box::new(|| {
                Err(Failure::kernel(
                    "the pool's keys for nodes are not stored yet: see status.access of its StorageNode",
                ))
            });
            self.update((&name, guid), Some(node.to_owned()), unknown)?;
        }
        self.converge(nqn, guid, Some(node))
    }

    /// Disallows a host NQN. For that of a node, disallows all its logins.
    pub(crate) fn disallow(&self, nqn: &str, host: &str) -> Result<(), Failure> {
        let _target = self.target_lock.locked();
        let mut hosts = BTreeSet::from([host.to_owned()]);
        if let Some(node) = Login::node_in(host) {
            let allowed = self.kernel.allowed_hosts(nqn)?.into_iter();
            hosts.extend(allowed.filter(|host| Login::node_in(host) == Some(node)));
            // A crash may have left the entry of a login that is no longer allowed.
            let record = pool_of(nqn).and_then(|guid| self.record(guid).ok());
            hosts.extend(
                record
                    .iter()
                    .flat_map(|r| r.logins_of(node))
                    .map(|login| login.host_nqn(node)),
            );
        }
        hosts
            .iter()
            .try_for_each(|host| self.remove_host(nqn, host))
    }

    fn remove_host(&self, nqn: &str, host: &str) -> Result<(), Failure> {
        self.kernel.disallow_host(nqn, host)?;
        self.kernel.remove_host(host)
    }

    /// Links a subsystem to a port, to its twin, or to both.
    pub(crate) fn link(&self, nqn: &str, port: u16) -> Result<(), Failure> {
        let _target = self.target_lock.locked();
        for id in self.links_for(port, &self.kernel.allowed_hosts(nqn)?) {
            self.ports.link(nqn, id)?;
        }
        self.announce(nqn)
    }

    /// Unlinks a subsystem from a port and from its twin.
    pub(crate) fn unlink(&self, nqn: &str, port: u16) -> Result<(), Failure> {
        let _target = self.target_lock.locked();
        self.unlink_with_twin(nqn, port)
    }

    fn unlink_with_twin(&self, nqn: &str, port: u16) -> Result<(), Failure> {
        for id in self.ports.twin(port).into_iter().chain([port]) {
            self.kernel.unlink_port(nqn, id)?;
        }
        Ok(())
    }

    /// Ends all connections to a subsystem at these ports. Hosts that are still allowed reconnect.
    pub(crate) fn cut(&self, nqn: &str, ports: &[u16]) -> Result<(), Failure> {
        // Keep the lock throughout. If we had to wait for it in between, the hosts would be refused.
        let _target = self.target_lock.locked();
        let Some(ObservedSubsystem {
            allowed_hosts: hosts,
            ports: linked,
            ..
        }) = self.kernel.observe_links(nqn)?
        else {
            return Ok(());
        };
        // The plan does not see a port that lacks one of its two links.
        let linked = linked.iter().flat_map(|id| self.ports.served_by(*id));
        let ports: BTreeSet<u16> = linked
            .filter(|id| self.ports.twin(*id).is_some())
            .chain(ports.iter().copied())
            .collect();
        for port in &ports {
            self.unlink_with_twin(nqn, *port)?;
        }
        for id in ports.iter().flat_map(|port| self.links_for(*port, &hosts)) {
            self.ports.link(nqn, id)?;
        }
        self.announce(nqn)
    }

    /// Lets a subsystem assign other controller IDs, if it allows the node of this session.
    pub(crate) fn shift_controller_ids(&self, session: u64, nqn: &str) -> Result<(), Failure> {
        let _target = self.target_lock.locked();
        if !self.state.locked().is_offered_to(session, nqn) {
            return Ok(());
        }
        match self.kernel.controller_ids(nqn)? {
            Some(ids) => self
                .kernel
                .set_controller_ids(nqn, &controller_ids_after(&ids)),
            None => Ok(()),
        }
    }

    /// Tells the nodes of a subsystem where they find it, or that it is gone. The caller holds `target_lock`.
    pub(crate) fn announce(&self, nqn: &str) -> Result<(), Failure> {
        if self.settings.mode.is_none() {
            return Ok(());
        }
        if pool_of(nqn).is_none() {
            // The next update counts the subsystems of format 1 again.
            self.change(|_| {});
            return Ok(());
        }
        let offer = self.kernel.observe_links(nqn)?.map(|found| Offer {
            nodes: nodes_of(&found).into_iter().map(str::to_owned).collect(),
            portals: self.ports.addresses_of(&self.planned_ports(&found)),
        });
        if offer.is_none() && !self.state.locked().guests.is_empty() {
            // The next update lists the guests again.
            self.change(|_| {});
        }
        self.state.locked().set_offer(nqn, offer);
        Ok(())
    }

    /// The keys of a node's admission to a volume whose class has `authentication`, or as a guest; `None` if it has no such admission.
    pub(crate) fn keys_of_admitted(
        &self,
        node: &str,
        nqn: &str,
        authentication: &Authentication,
        guest: Option<Guest>,
    ) -> Result<Option<KeyMaterial>, Failure> {
        let node = names::host_nqn_of_label(node);
        let host = match guest {
            Some(guest) => guest.host_nqn(&node, nqn, Some(authentication)),
            None => authentication.host_nqn(&node, nqn),
        };
        match Subsystem::parse(nqn).is_some() && self.kernel.allowed_hosts(nqn)?.contains(&host) {
            true => self.admission_keys(authentication, &host, nqn).map(Some),
            false => Ok(None),
        }
    }

    /// Adds to `facts` which nodes the subsystems of a pool allow.
    pub(super) fn observe_hosts(&self, guid: u64, facts: &mut Facts) -> Result<(), Failure> {
        if !self.settings.is_closed() {
            return Ok(());
        }
        let (mut has_old_subsystems, mut guests) = (false, BTreeSet::new());
        for nqn in self.kernel.subsystems()? {
            match Subsystem::parse(&nqn).map(|subsystem| subsystem.pool()) {
                Some(Some(pool)) if pool == guid => {
                    for host in self.kernel.allowed_hosts(&nqn)? {
                        let node = Login::node_in(&host).map(str::to_owned);
                        facts.exported.extend(node.clone());
                        facts
                            .allowed_by_name
                            .extend(node.filter(|_| !names::is_authenticated(&host)));
                    }
                }
                Some(None) => has_old_subsystems = true,
                Some(Some(other)) => {
                    let hosts = self.kernel.allowed_hosts(&nqn)?.into_iter();
                    guests.extend(hosts.filter(|host| Guest::in_host_nqn(host).is_some()));
                    has_old_subsystems |= self.state.locked().new_guids.contains_key(&other)
                }
                None => {}
            }
        }
        let mut state = self.state.locked();
        (state.has_old_subsystems, state.guests) = (has_old_subsystems, guests);
        Ok(())
    }

    /// Makes the target accept exactly the logins of `record`.
    pub(super) fn apply(&self, guid: u64, record: &AccessRecord) -> Result<(), Failure> {
        if self.settings.mode.is_none() && *record == AccessRecord::default() {
            return Ok(());
        }
        if self.highest == AccessLevel::Tls {
            let wanted = tls_logins(record);
            for (host, keys) in &wanted {
                self.kernel
                    .add_tls_key(host, &tls_subsystem(guid), &keys.tls())?;
            }
            remove_tls_keys(&*self.kernel, guid, |host| !wanted.contains_key(host))?;
        }
        let all = self.kernel.subsystems()?;
        let mut outcome = Ok(());
        for nqn in all.iter().filter(|nqn| pool_of(nqn) == Some(guid)) {
            outcome = outcome.and(self.converge(nqn, guid, None));
        }
        outcome
    }

    /// Gives a subsystem the logins of its nodes and of `newcomer`, and the links that they need. It adds before it removes, so that no
    /// node is refused in between.
    fn converge(&self, nqn: &str, guid: u64, newcomer: Option<&str>) -> Result<(), Failure> {
        let _target = self.target_lock.locked();
        let record = self.record(guid)?;
        let Some(found) = self.kernel.observe_links(nqn)? else {
            return Ok(());
        };
        let mut wanted = BTreeMap::new();
        for node in nodes_of(&found).into_iter().chain(newcomer) {
            let logins = record.logins_of(node);
            if logins.is_empty() {
                return Err(Failure::kernel(format!(
                    "node {node} has no key for this pool yet"
                )));
            }
            wanted.extend(
                logins
                    .iter()
                    .map(|login| (login.host_nqn(node), login.keys())),
            );
        }
        if wanted.is_empty() {
            return Ok(());
        }
        // A subsystem has both logins and guests if its pool has followed the guests to this host.
        let guests = found
            .allowed_hosts
            .iter()
            .filter(|host| Guest::in_host_nqn(host).is_some());
        let hosts: Vec<String> = wanted.keys().chain(guests).cloned().collect();
        let ports = found.ports.iter().flat_map(|id| self.ports.served_by(*id));
        let links: BTreeSet<u16> = ports
            .flat_map(|port| self.links_for(port, &hosts))
            .collect();
        for port in links.iter().filter(|port| !found.ports.contains(port)) {
            self.ports.link(nqn, *port)?;
        }
        for (host, keys) in wanted
            .iter()
            .filter(|(host, _)| !found.allowed_hosts.contains(host))
        {
            // Set the keys first. Without keys, the target would let the host connect unauthenticated.
            // If the pool has come from a host with a newer kernel, we allow its logins without their keys.
            if let Some(keys) = keys.as_ref().filter(|_| self.has_chap()) {
                self.kernel.set_host_keys(host, &keys.mutual())?;
                if names::has_tls(host) && self.highest == AccessLevel::Tls {
                    self.kernel
                        .add_tls_key(host, &tls_subsystem(guid), &keys.tls())?;
                }
            }
            self.kernel.allow_host(nqn, host)?;
        }
        for host in &found.allowed_hosts {
            if Login::node_in(host).is_some() && !wanted.contains_key(host) {
                self.remove_host(nqn, host)?;
            }
        }
        for port in found.ports.iter().filter(|port| !links.contains(port)) {
            self.kernel.unlink_port(nqn, *port)?;
        }
        // If none of the former hosts is left, the node was removed, and every connection belongs to a revoked login.
        let is_revoked = newcomer.is_none()
            && found
                .allowed_hosts
                .iter()
                .all(|host| Login::node_in(host).is_some() && !wanted.contains_key(host));
        for port in links.iter().filter(|_| is_revoked) {
            self.kernel.unlink_port(nqn, *port)?;
            self.ports.link(nqn, *port)?;
        }
        match links.is_empty() {
            true => Ok(()),
            false => self.announce(nqn),
        }
    }

    /// Without `--access` the kernel is not examined, and a pool has keys only if it was closed before.
    fn has_chap(&self) -> bool {
        self.settings.mode.is_none() || self.highest != AccessLevel::Open
    }
}
