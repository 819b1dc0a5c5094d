//! The gRPC front end: checks requests, runs each call with its lock and deadline, and turns errors into codes.

pub mod calls;
pub mod check;
pub mod controller;
#[cfg(debug_assertions)]
pub mod fuzz;
pub mod identity;
pub mod node;
mod requests;
mod status;
pub mod topology;
