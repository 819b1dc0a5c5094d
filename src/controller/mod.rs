//! The controller: writes the desired state into the store and waits for the agent. It never touches the kernel.
//!
//! Any number of controllers may serve one store, without a leader. Each decides based on an object's latest state, and its write or delete
//! fails if the object has changed since. If two controllers reserve the same space in a pool, the agent refuses one of the volumes.

mod attach;
pub mod attach_limit;
pub mod changed_blocks;
mod channel;
pub mod context;
mod deletions;
pub mod drains;
mod errors;
mod facts;
pub mod failovers;
pub mod forget;
mod healing;
pub mod holders;
pub mod intents;
mod metrics;
pub mod moves;
mod owners;
mod pending;
pub mod placement;
pub mod requests;
mod server;
pub mod snapshots;
pub mod volumes;
pub mod wait;

pub use self::attach::{DirectOptions, Failover};
pub use self::metrics::agents::AgentMetrics;
pub use self::owners::follow_owners;
pub use self::server::serve_channel;
pub use self::volumes::marks::mark_data;
