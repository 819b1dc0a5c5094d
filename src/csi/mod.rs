//! The gRPC front end: checks requests, runs each call with its lock and deadline, and turns errors into codes.

mod admissions;
mod attach_limit;
mod calls;
mod check;
mod controller;
#[cfg(debug_assertions)]
pub mod fuzz;
pub mod healthz;
mod identity;
pub mod keys;
mod node;
mod notice;
mod pod_waits;
pub mod recreated_socket;
pub mod registration;
mod requests;
pub mod server;
pub mod socket;
mod status;
#[cfg(test)]
mod tests;
mod to_controller;
pub mod topology;
pub mod trace;

pub use admissions::NodeChannel;
pub use controller::{
    AgentMetrics, DirectOptions, Failover, follow_moves, follow_moves_with_peers, follow_owners,
    mark_data, serve_channel,
};
