//! The interface for moving a pool between storage hosts.

use std::net::SocketAddr;
use std::time::Instant;

use super::claim::ClaimedPools;
use super::failure::Failure;
use crate::model::volume::Volume;

/// Operations on pools that can move between hosts. All calls block.
pub trait PoolHost: ClaimedPools {
    /// The GUIDs of the pools with this name on the disks of this host, whether they are imported or not.
    fn pools_on_disks(&self, name: &str) -> Result<Vec<u64>, Failure>;
    /// Fails unless this host sees the pool's disks, and has an interface for its address.
    fn check_importable(&self, name: &str, guid: u64) -> Result<(), Failure>;
    /// Whether the disk labels say that this host was the last to import the pool. Returns `false` if the disks do not answer.
    fn has_own_labels(&self, name: &str, guid: u64) -> bool;
    /// Imports a pool from the disks, unless another host is using it.
    fn import_pool(&self, name: &str, guid: u64, deadline: Instant) -> Result<(), Failure>;
    /// Exports a pool that nodes can no longer reach. NFS clients lose their locks, even if the export fails.
    fn export_pool(&self, name: &str, deadline: Instant) -> Result<(), Failure>;
    /// Brings back the devices that a failed export has taken from these zvols of a pool. Fails while that export still runs.
    fn restore_devices(&self, pool: &str, zvols: &[String]) -> Result<(), Failure>;
    /// Fails while a zvol of the pool is used on this host itself.
    fn check_pool_unused(&self, name: &str) -> Result<(), Failure>;
    /// Whether all of the pool's addresses are assigned to this host.
    fn has_address(&self, pool: &str) -> Result<bool, Failure>;
    /// Whether any host accepts connections at this portal.
    fn is_answering(&self, portal: SocketAddr) -> bool;
    /// Assigns the pool's address to this host. If the address is new here, nothing answers on it until [`Self::announce_address`].
    fn take_address(&self, pool: &str) -> Result<(), Failure>;
    /// Starts answering on the pool's address, and announces the address to the network.
    fn announce_address(&self, pool: &str) -> Result<(), Failure>;
    /// Removes the pool's address from this host.
    fn drop_address(&self, pool: &str) -> Result<(), Failure>;
    /// Keeps the host's shutdown from writing to a pool that another host has taken over, until [`Self::take_address`].
    fn note_lost(&self, pool: &str);
    /// Makes the kernel's NFS upcalls about these volumes wait, instead of being refused, until the volumes are exported.
    fn expect_shares(&self, volumes: &[&Volume]);
    /// Removes every NVMe export of the pool without notifying the nodes, which will reconnect to the pool's next host.
    fn remove_exports(&self, pool: &str, guid: u64, deadline: Instant) -> Result<(), Failure>;
}
