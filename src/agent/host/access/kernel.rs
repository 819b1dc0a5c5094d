//! What ports and logins need of the kernel. All calls block. Methods without a comment are described under the same name in
//! [`nvmet::Target`], [`zvolt_kernel::net`] or [`zvolt_kernel::authentication`].

use std::fmt::Debug;
use std::net::SocketAddr;
use std::ops::RangeInclusive;

use zvolt_kernel::SysError;
use zvolt_kernel::dhchap::DhchapKeys;
use zvolt_kernel::keyring::TlsKey;
use zvolt_kernel::net::Connection;
use zvolt_kernel::nvmet::{self, ObservedSubsystem, Outcome, PortSpec, SubsystemSpec};
use zvolt_kernel::zfs::PoolState;

use super::record::AccessRecord;
use crate::agent::host::failure::Failure;
use crate::model::login::Secret;

/// The target's ports, and the routing rules that hold them.
pub(crate) trait PortKernel: Debug + Send + Sync {
    fn tcp_ports(&self) -> Result<Vec<(u16, SocketAddr)>, Failure>;
    fn is_listening(&self, port: u16) -> Result<bool, Failure>;
    fn linked_subsystems(&self, port: u16) -> Result<Vec<String>, Failure>;
    fn converge_port(&self, port: &PortSpec) -> Result<(), Failure>;
    fn converge_subsystem(&self, subsystem: &SubsystemSpec) -> Result<(), Failure>;
    fn link_port(&self, nqn: &str, port: u16) -> Result<Outcome, nvmet::Error>;
    fn unlink_port(&self, nqn: &str, port: u16) -> Result<(), Failure>;
    fn can_listen(&self, address: SocketAddr) -> Result<bool, SysError>;
    fn is_blackholed(&self, address: SocketAddr) -> Result<bool, SysError>;
    fn blackhole(&self, address: SocketAddr) -> Result<(), SysError>;
    fn unblackhole(&self, address: SocketAddr) -> Result<(), SysError>;
}

/// The target's hosts with their keys and connections, and the records in the pools.
pub(crate) trait AccessKernel: PortKernel {
    fn subsystems(&self) -> Result<Vec<String>, Failure>;
    fn observe_one(&self, nqn: &str, nsid: u32) -> Result<Option<ObservedSubsystem>, Failure>;
    fn observe_links(&self, nqn: &str) -> Result<Option<ObservedSubsystem>, Failure>;
    fn allowed_hosts(&self, nqn: &str) -> Result<Vec<String>, Failure>;
    fn controller_ids(&self, nqn: &str) -> Result<Option<RangeInclusive<u16>>, Failure>;
    fn set_controller_ids(&self, nqn: &str, ids: &RangeInclusive<u16>) -> Result<(), Failure>;
    fn set_host_keys(&self, host: &str, keys: &DhchapKeys) -> Result<(), Failure>;
    fn allow_host(&self, nqn: &str, host: &str) -> Result<(), Failure>;
    fn disallow_host(&self, nqn: &str, host: &str) -> Result<(), Failure>;
    fn remove_host(&self, host: &str) -> Result<(), Failure>;
    fn target_skips_io_queues(&self) -> bool;
    fn target_skips_chap_with_tls(&self) -> bool;
    /// Adds a key to the keyring, unless it is there.
    fn add_tls_key(&self, host: &str, nqn: &str, key: &TlsKey) -> Result<(), Failure>;
    /// Removes a key from the keyring, if it is there.
    fn remove_tls_key(&self, host: &str, nqn: &str) -> Result<(), Failure>;
    /// The host NQNs that may have a key for this subsystem.
    fn hosts_with_tls_keys(&self, nqn: &str) -> Result<Vec<String>, Failure>;
    /// A new secret.
    fn random_secret(&self) -> Result<Secret, Failure>;
    /// `None` if the pool is not imported.
    fn pool_state(&self, pool: &str) -> Result<Option<PoolState>, Failure>;
    /// Whether the parent dataset of all volumes exists in the pool.
    fn has_container(&self, pool: &str) -> Result<bool, Failure>;
    /// Whether the container has come by `zfs receive`, and none of its volumes is adopted.
    fn is_backup(&self, pool: &str) -> Result<bool, Failure>;
    /// A pool that was never closed has the default record.
    fn read_record(&self, pool: &str) -> Result<AccessRecord, Failure>;
    /// The record is on disk when this returns.
    fn write_record(&self, pool: &str, record: &AccessRecord) -> Result<(), Failure>;
    /// The connections that this host has accepted at these addresses.
    fn connections_at(&self, portals: &[SocketAddr]) -> Result<Vec<Accepted>, Failure>;
    /// Resets a connection, if it still exists.
    fn reset(&self, accepted: &Accepted) -> Result<(), Failure>;
}

/// A TCP connection to the target.
#[derive(Debug, Clone)]
pub(crate) struct Accepted {
    /// The address and the port by which its node knows it.
    pub(crate) peer_end: SocketAddr,
    pub(crate) connection: Connection,
}
