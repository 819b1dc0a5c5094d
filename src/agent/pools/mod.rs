//! Moves pools between storage hosts. A pool with an address of its own (`--pool-address`) is *movable*: any host that sees its disks can
//! serve it. The address, subsystems, namespaces and file handles stay the same, so nodes only see a dropped connection, reconnect, and
//! continue writing.
//!
//! The Pool object says which host should serve the pool. Before a host imports the pool, it takes a lock in that object, so that no two
//! hosts try at the same time. ZFS must also find that no other host uses the pool. A host that sees a newer claim by another host removes
//! the pool's address.

mod decide;
mod first_start;
pub(crate) mod history;
mod importer;
pub(crate) mod known;
pub(crate) mod moves;
pub(crate) mod report;
mod reserves;
pub(crate) mod settle;
mod write_caches;
