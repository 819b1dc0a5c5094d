//! The gRPC front end: checks requests, runs each call with its lock and deadline, and turns errors into codes.

mod calls;
pub mod check;
pub mod controller;
#[cfg(debug_assertions)]
pub mod fuzz;
pub mod healthz;
mod identity;
mod node;
mod pod_waits;
pub mod recreated_socket;
pub mod registration;
mod requests;
pub mod server;
pub mod socket;
pub mod status;
#[cfg(test)]
mod tests;
pub mod topology;
pub mod trace;
