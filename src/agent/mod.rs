//! The agent, which runs on each storage host. It makes the host's volumes, snapshots and pools match their specs.
//!
//! The store's watch triggers a reconcile. It observes the host, plans, runs the steps and writes the status. Each object has one
//! reconcile at a time, and different objects are reconciled in parallel. The agent keeps no state outside its pools, apart from a cache
//! of holes: after a crash it observes again.
//!
//! Each module imports only from those below it in this list:
//!
//! | modules | job |
//! | --- | --- |
//! | `event_loop` | starts the agent, queues reconciles, and schedules reports |
//! | `adopt`, `by_hand`, `inventory`, `usage` | what commands do on a host without a running agent |
//! | `copies` | copies volumes to other pools, for replicas, moves and failovers |
//! | `changed_blocks` | lists the allocated and changed blocks of snapshots, for backups |
//! | `access` | hands keys to nodes, and takes them away |
//! | `pools`, `imports`, `snapshots`, `volumes` | one folder for each kind of object: what it observes, and its plans |
//! | `reconcile` | runs the plan of any kind of object |
//! | `export`, `keys` | plans for each kind of export; when a key is changed or deleted |
//! | `host` | one trait for each subject of the kernel, and `host::real`, which implements them |
//!
//! `tests` has the simulated host, the crash tests, and the tests of the whole agent.

mod access;
pub mod adopt;
pub mod by_hand;
mod changed_blocks;
mod copies;
mod event_loop;
mod export;
#[cfg(debug_assertions)]
pub mod fuzz;
pub(crate) mod host;
mod imports;
pub mod inventory;
mod keys;
mod pools;
mod reconcile;
mod snapshots;
#[cfg(test)]
mod tests;
pub(crate) mod usage;
mod volumes;

pub use self::access::KeyServer;
pub use self::changed_blocks::ChangedBlocks;
pub use self::copies::CopySettings;
pub use self::event_loop::agent::Agent;
pub use self::event_loop::metrics::Pools;
pub use self::host::config::{AccessSettings, AgentConfig, KeySettings, Login, OpenBao, Roots};
pub use self::host::properties::{CACHE_LOST_AT, KEY as KEY_PROPERTY};
pub use self::host::real::keys::HELPER as KEY_HELPER;
pub use self::host::real::keys::PoolPolicy;
pub use self::host::real::keys::helper::run as run_key_helper;
pub use self::host::real::nfs::has_shares as has_nfs_shares;
pub use self::host::real::nfs::rival::is_server_taken as is_nfs_server_taken;
pub use self::host::real::nvme::backlog::{FLUSH_HELPER, run_flush_helper};
pub use self::host::real::pools::seen::{SeenPool, seen_pools};
pub use self::host::real::shutdown;
pub use self::host::real::zfs::bases::Bases;
pub use self::reconcile::error::Error;
