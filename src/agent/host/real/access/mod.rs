//! Ports and logins on the real kernel.

pub(crate) mod file;

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};

use zvolt_kernel::dhchap::DhchapKeys;
use zvolt_kernel::keyring::{self, TlsKey};
use zvolt_kernel::net::{self, AddressEvents};
use zvolt_kernel::nvmet::{self, ObservedSubsystem, Outcome, PortSpec, SubsystemSpec, Target};
use zvolt_kernel::zfs::{PoolState, Zfs};
use zvolt_kernel::{SysError, authentication};

use super::zfs::bases::is_unadopted;
use super::zfs_errors::zfs_failure;
use crate::agent::host::access::Access;
use crate::agent::host::access::kernel::{Accepted, AccessKernel, PortKernel};
use crate::agent::host::access::ports::Ports;
use crate::agent::host::access::record::AccessRecord;
use crate::agent::host::claim::ClaimedPools as _;
use crate::agent::host::config::AgentConfig;
use crate::agent::host::failure::Failure;
use crate::agent::host::machine::{HostEvent, HostEventSender};
use crate::model::host_access::AccessLevel;
use crate::model::login::Secret;

/// Finds out what the kernel supports, and starts to watch for the addresses of the portals.
pub(super) fn start(
    config: &AgentConfig,
    zfs: Arc<Zfs>,
    host_events: Arc<HostEventSender>,
) -> Result<Arc<Access>, Failure> {
    let highest = match config.access.mode {
        None => AccessLevel::Open,
        Some(_) => {
            let support = authentication::probe_target(&config.roots.nvmet)?;
            if support.has_chap {
                authentication::load_target_module(&config.roots.sys);
            }
            AccessLevel::highest((support.has_chap, support.has_tls))
        }
    };
    let target = Target::at(&config.roots.nvmet);
    // Subscribe before the ports look for their addresses, so that none is missed.
    let events = AddressEvents::open()?;
    let kernel = Arc::new(Kernel { zfs, target });
    let access = Access::new(config, kernel, highest, host_events.clone());
    let ports = Arc::downgrade(&access.ports);
    std::thread::Builder::new()
        .name("addresses".into())
        .spawn(move || watch_addresses(events, &ports, &host_events))
        .map_err(|e| SysError::io("clone", "addresses".as_ref(), &e))?;
    Ok(access)
}

fn watch_addresses(mut events: AddressEvents, ports: &Weak<Ports>, host_events: &HostEventSender) {
    loop {
        let event = events.recv();
        let Some(ports) = ports.upgrade() else { return };
        match event {
            Ok(event) if ports.concerns(event) && ports.add_late_ports() => {
                host_events.send(HostEvent::AddressAppeared)
            }
            Ok(_) => {}
            Err(error) => {
                tracing::error!(%error, "address changes cannot be received any more: restart the agent when a portal's address appears");
                return;
            }
        }
    }
}

#[derive(Debug)]
struct Kernel {
    zfs: Arc<Zfs>,
    target: Target,
}

impl PortKernel for Kernel {
    fn tcp_ports(&self) -> Result<Vec<(u16, SocketAddr)>, Failure> {
        Ok(self.target.tcp_ports()?)
    }

    fn is_listening(&self, port: u16) -> Result<bool, Failure> {
        Ok(self.target.is_listening(port)?)
    }

    fn linked_subsystems(&self, port: u16) -> Result<Vec<String>, Failure> {
        Ok(self.target.linked_subsystems(port)?)
    }

    fn converge_port(&self, port: &PortSpec) -> Result<(), Failure> {
        Ok(self.target.converge_port(port).map(drop)?)
    }

    fn converge_subsystem(&self, subsystem: &SubsystemSpec) -> Result<(), Failure> {
        Ok(self.target.converge_subsystem(subsystem).map(drop)?)
    }

    fn link_port(&self, nqn: &str, port: u16) -> Result<Outcome, nvmet::Error> {
        self.target.link_port(nqn, port)
    }

    fn unlink_port(&self, nqn: &str, port: u16) -> Result<(), Failure> {
        Ok(self.target.unlink_port(nqn, port).map(drop)?)
    }

    fn can_listen(&self, address: SocketAddr) -> Result<bool, SysError> {
        net::can_listen(address)
    }

    fn is_blackholed(&self, address: SocketAddr) -> Result<bool, SysError> {
        net::is_blackholed(address)
    }

    fn blackhole(&self, address: SocketAddr) -> Result<(), SysError> {
        net::blackhole(address).map(drop)
    }

    fn unblackhole(&self, address: SocketAddr) -> Result<(), SysError> {
        net::unblackhole(address).map(drop)
    }
}

impl AccessKernel for Kernel {
    fn subsystems(&self) -> Result<Vec<String>, Failure> {
        Ok(self.target.subsystems()?)
    }

    fn observe_one(&self, nqn: &str, nsid: u32) -> Result<Option<ObservedSubsystem>, Failure> {
        Ok(self.target.observe_one(nqn, nsid)?)
    }

    fn observe_links(&self, nqn: &str) -> Result<Option<ObservedSubsystem>, Failure> {
        Ok(self.target.observe_links(nqn)?)
    }

    fn allowed_hosts(&self, nqn: &str) -> Result<Vec<String>, Failure> {
        Ok(self.target.allowed_hosts(nqn)?)
    }

    fn controller_ids(&self, nqn: &str) -> Result<Option<RangeInclusive<u16>>, Failure> {
        Ok(self.target.controller_ids(nqn)?)
    }

    fn set_controller_ids(&self, nqn: &str, ids: &RangeInclusive<u16>) -> Result<(), Failure> {
        Ok(self.target.set_controller_ids(nqn, ids)?)
    }

    fn set_host_keys(&self, host: &str, keys: &DhchapKeys) -> Result<(), Failure> {
        Ok(self.target.set_host_keys(host, keys)?)
    }

    fn allow_host(&self, nqn: &str, host: &str) -> Result<(), Failure> {
        Ok(self.target.allow_host(nqn, host).map(drop)?)
    }

    fn disallow_host(&self, nqn: &str, host: &str) -> Result<(), Failure> {
        Ok(self.target.disallow_host(nqn, host).map(drop)?)
    }

    fn remove_host(&self, host: &str) -> Result<(), Failure> {
        Ok(self.target.remove_host(host).map(drop)?)
    }

    fn target_skips_io_queues(&self) -> bool {
        authentication::target_skips_io_queues()
    }

    fn target_skips_chap_with_tls(&self) -> bool {
        authentication::target_skips_chap_with_tls()
    }

    fn add_tls_key(&self, host: &str, nqn: &str, key: &TlsKey) -> Result<(), Failure> {
        Ok(keyring::add_once(host, nqn, key).map(drop)?)
    }

    fn remove_tls_key(&self, host: &str, nqn: &str) -> Result<(), Failure> {
        Ok(keyring::remove(host, nqn)?)
    }

    fn hosts_with_tls_keys(&self, nqn: &str) -> Result<Vec<String>, Failure> {
        Ok(keyring::hosts_of(nqn)?)
    }

    fn random_secret(&self) -> Result<Secret, Failure> {
        Secret::generate().ok_or_else(|| Failure::kernel("getrandom has failed"))
    }

    fn pool_state(&self, pool: &str) -> Result<Option<PoolState>, Failure> {
        self.zfs.pool_state(pool).map_err(zfs_failure)
    }

    fn has_container(&self, pool: &str) -> Result<bool, Failure> {
        self.zfs.has_container(pool)
    }

    fn is_backup(&self, pool: &str) -> Result<bool, Failure> {
        is_unadopted(&self.zfs, pool).map_err(zfs_failure)
    }

    fn read_record(&self, pool: &str) -> Result<AccessRecord, Failure> {
        file::read(&self.zfs, pool)
    }

    fn write_record(&self, pool: &str, record: &AccessRecord) -> Result<(), Failure> {
        file::write(&self.zfs, pool, record)
    }

    fn connections_at(&self, portals: &[SocketAddr]) -> Result<Vec<Accepted>, Failure> {
        let found = net::connections_at(portals)?.into_iter();
        Ok(found
            .map(|connection| Accepted {
                peer_end: connection.peer_end(),
                connection,
            })
            .collect())
    }

    fn reset(&self, accepted: &Accepted) -> Result<(), Failure> {
        Ok(accepted.connection.reset()?)
    }
}
