//! The kernel below the product's ports and logins.

use std::net::SocketAddr;
use std::ops::RangeInclusive;

use tokio::sim::{self, Process};
use zvolt_kernel::SysError;
use zvolt_kernel::dhchap::DhchapKeys;
use zvolt_kernel::error::Errno;
use zvolt_kernel::keyring::TlsKey;
use zvolt_kernel::nvmet::{self, ObservedSubsystem, Outcome, PortSpec, SubsystemSpec};
use zvolt_kernel::zfs::PoolState;

use super::nvmet::{Export, Nvmet};
use super::{StorageMachine, change, socket_of};
use crate::agent::host::access::kernel::{Accepted, AccessKernel, PortKernel};
use crate::agent::host::access::record::AccessRecord;
use crate::agent::host::failure::Failure;
use crate::model::login::{Login, Secret};
use crate::model::names;
use crate::model::subsystem::Subsystem;
use crate::model::volume::reason;
use crate::tests::simulation::network;

const RECORD: &str = "record.json";

impl StorageMachine {
    /// A change of the target that cannot fail.
    pub(super) fn set<T, E>(&self, set: impl FnOnce(&mut Nvmet) -> T) -> Result<(), E> {
        change(&self.nvmet, |nvmet| {
            set(nvmet);
            Ok(())
        })
    }

    /// A node whose controller has a revoked login would lose its disks with its next reconnect.
    fn check_logins_in_use(&self, record: &AccessRecord) {
        let nvmet = self.nvmet.lock().unwrap();
        for controller in nvmet.controllers.values().filter(|c| !c.is_abandoned) {
            let asked = &controller.asked;
            let subsystem = &nvmet.subsystems[&asked.nqn];
            if let Some(node) = Login::node_in(&asked.host_nqn)
                && Subsystem::parse(&asked.nqn).and_then(|s| s.pool()) == record.guid
                && subsystem.hosts.contains(&asked.host_nqn)
                && subsystem.namespaces.values().any(Export::is_accessible)
                && record
                    .logins_of(node)
                    .iter()
                    .all(|login| login.host_nqn(node) != asked.host_nqn)
            {
                sim::violate(
                    "rule 17",
                    format_args!(
                        "{} revokes the login with which {node} uses {}",
                        self.name, asked.nqn
                    ),
                );
            }
        }
    }
}

impl PortKernel for StorageMachine {
    fn tcp_ports(&self) -> Result<Vec<(u16, SocketAddr)>, Failure> {
        let ports = &self.nvmet.lock().unwrap().ports;
        Ok(ports
            .values()
            .filter_map(|port| Some((port.id, port.address?)))
            .collect())
    }

    fn is_listening(&self, port: u16) -> Result<bool, Failure> {
        Ok(self.nvmet.lock().unwrap().is_listening(port))
    }

    fn linked_subsystems(&self, port: u16) -> Result<Vec<String>, Failure> {
        let all = &self.nvmet.lock().unwrap().subsystems;
        let linked = all.iter().filter(|(_, s)| s.ports.contains(&port));
        Ok(linked.map(|(nqn, _)| nqn.clone()).collect())
    }

    fn converge_port(&self, port: &PortSpec) -> Result<(), Failure> {
        change(&self.nvmet, |nvmet| {
            if nvmet.is_listening(port.id) && nvmet.ports[&port.id] != *port {
                return Err(Failure::kernel(format!(
                    "port {} is in use by another configuration",
                    port.id
                )));
            }
            nvmet.ports.insert(port.id, port.clone());
            Ok(())
        })
    }

    fn converge_subsystem(&self, spec: &SubsystemSpec) -> Result<(), Failure> {
        self.set(|nvmet| {
            let subsystem = nvmet.subsystems.entry(spec.nqn.clone()).or_default();
            subsystem.serial.clone_from(&spec.serial);
        })
    }

    fn link_port(&self, nqn: &str, port: u16) -> Result<Outcome, nvmet::Error> {
        let is_new = change(&self.nvmet, |nvmet| match nvmet.subsystems.get_mut(nqn) {
            Some(found) if nvmet.ports.contains_key(&port) => Ok(found.ports.insert(port)),
            _ => Err(SysError::new("symlink", nqn, Errno::ENOENT)),
        })?;
        Ok(if is_new {
            Outcome::Changed
        } else {
            Outcome::Unchanged
        })
    }

    fn unlink_port(&self, nqn: &str, port: u16) -> Result<(), Failure> {
        self.set(|nvmet| {
            nvmet.drop_controllers("unlinked", |_, c| c.port == port && c.asked.nqn == nqn);
            nvmet.subsystems.get_mut(nqn).map(|s| s.ports.remove(&port))
        })
    }

    fn can_listen(&self, address: SocketAddr) -> Result<bool, SysError> {
        Ok(address.ip() == network::address_of(&self.name))
    }

    fn is_blackholed(&self, address: SocketAddr) -> Result<bool, SysError> {
        Ok(self.nvmet.lock().unwrap().held.contains(&address))
    }

    fn blackhole(&self, address: SocketAddr) -> Result<(), SysError> {
        self.set(|nvmet| nvmet.held.insert(address))
    }

    fn unblackhole(&self, address: SocketAddr) -> Result<(), SysError> {
        self.set(|nvmet| {
            if nvmet.held.remove(&address) {
                sim::note(format_args!("portal {address} is no longer held"));
            }
        })
    }
}

impl AccessKernel for StorageMachine {
    fn subsystems(&self) -> Result<Vec<String>, Failure> {
        let all = &self.nvmet.lock().unwrap().subsystems;
        Ok(all.keys().cloned().collect())
    }

    fn observe_one(&self, nqn: &str, nsid: u32) -> Result<Option<ObservedSubsystem>, Failure> {
        Ok(self.nvmet.lock().unwrap().observe(nqn, nsid..=nsid))
    }

    fn observe_links(&self, nqn: &str) -> Result<Option<ObservedSubsystem>, Failure> {
        Ok(self.nvmet.lock().unwrap().observe(nqn, ..0))
    }

    fn allowed_hosts(&self, nqn: &str) -> Result<Vec<String>, Failure> {
        let found = self.observe_links(nqn)?;
        Ok(found.map(|s| s.allowed_hosts).unwrap_or_default())
    }

    /// The simulated target has none.
    fn controller_ids(&self, _: &str) -> Result<Option<RangeInclusive<u16>>, Failure> {
        Ok(None)
    }

    fn set_controller_ids(&self, _: &str, _: &RangeInclusive<u16>) -> Result<(), Failure> {
        Ok(())
    }

    fn set_host_keys(&self, host: &str, keys: &DhchapKeys) -> Result<(), Failure> {
        self.set(|nvmet| nvmet.host_keys.insert(host.to_owned(), keys.host.clone()))
    }

    fn allow_host(&self, nqn: &str, host: &str) -> Result<(), Failure> {
        change(&self.nvmet, |nvmet| {
            if nvmet.subsystem(nqn)?.hosts.insert(host.to_owned()) {
                sim::note(format_args!("{nqn} allows {host}"));
            }
            Ok(())
        })
    }

    fn disallow_host(&self, nqn: &str, host: &str) -> Result<(), Failure> {
        self.set(|nvmet| {
            if nvmet.subsystem(nqn).is_ok_and(|s| s.hosts.remove(host)) {
                sim::note(format_args!("{nqn} no longer allows {host}"));
            }
        })
    }

    fn remove_host(&self, host: &str) -> Result<(), Failure> {
        self.set(|nvmet| {
            if !nvmet.subsystems.values().any(|s| s.hosts.contains(host)) {
                nvmet.host_keys.remove(host);
            }
        })
    }

    fn target_skips_io_queues(&self) -> bool {
        false
    }

    fn target_skips_chap_with_tls(&self) -> bool {
        false
    }

    fn add_tls_key(&self, host: &str, nqn: &str, key: &TlsKey) -> Result<(), Failure> {
        self.set(|nvmet| {
            let entry = nvmet.keyring.entry((nqn.to_owned(), host.to_owned()));
            entry.or_insert_with(|| key.clone());
        })
    }

    fn remove_tls_key(&self, host: &str, nqn: &str) -> Result<(), Failure> {
        self.set(|nvmet| nvmet.keyring.remove(&(nqn.to_owned(), host.to_owned())))
    }

    fn hosts_with_tls_keys(&self, nqn: &str) -> Result<Vec<String>, Failure> {
        let keyring = &self.nvmet.lock().unwrap().keyring;
        let own = keyring.keys().filter(|(subsystem, _)| subsystem == nqn);
        Ok(own.map(|(_, host)| host.clone()).collect())
    }

    fn random_secret(&self) -> Result<Secret, Failure> {
        let bytes = sim::random(0..u64::MAX).to_le_bytes().repeat(4);
        Ok(Secret::from_bytes(&bytes).unwrap())
    }

    fn pool_state(&self, pool: &str) -> Result<Option<PoolState>, Failure> {
        Ok(self.disks.pool_state(pool))
    }

    fn has_container(&self, pool: &str) -> Result<bool, Failure> {
        Ok(self.disks.datasets().contains(&names::container(pool)))
    }

    fn is_backup(&self, _: &str) -> Result<bool, Failure> {
        Ok(false)
    }

    fn read_record(&self, _: &str) -> Result<AccessRecord, Failure> {
        let text = self.disks.read_file(RECORD).map_err(record_failure)?;
        Ok(text
            .map(|text| serde_json::from_slice(&text).unwrap())
            .unwrap_or_default())
    }

    fn write_record(&self, _: &str, record: &AccessRecord) -> Result<(), Failure> {
        let text = serde_json::to_vec(record).unwrap();
        self.disks
            .write_file(RECORD, text)
            .map_err(record_failure)?;
        if Process::current().is_alive() {
            self.check_logins_in_use(record);
        }
        Ok(())
    }

    fn connections_at(&self, portals: &[SocketAddr]) -> Result<Vec<Accepted>, Failure> {
        let mut all = self.accepted();
        all.retain(|accepted| portals.contains(&accepted.connection.local));
        Ok(all)
    }

    fn reset(&self, accepted: &Accepted) -> Result<(), Failure> {
        self.set(|nvmet| {
            nvmet.drop_controllers("reset", |id, c| {
                socket_of(&c.asked.node, id) == accepted.peer_end
            })
        })
    }
}

fn record_failure(failure: Failure) -> Failure {
    Failure::transient(reason::NODE_SECRET, failure.message)
}
