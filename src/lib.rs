//! The library behind the program `zvolt`. Only that program and its tests use it.

#![forbid(unsafe_code)]
#![allow(
    unreachable_pub,
    reason = "a program exports nothing: `pub` marks what a module offers to the others"
)]

// In unit tests, tasks can run in a simulation. Outside of one, this crate behaves like tokio.
#[cfg(test)]
extern crate zvolt_sim_runtime as tokio;

mod agent;
pub mod channel;
mod cli;
mod controller;
mod csi;
#[cfg(debug_assertions)]
#[doc(hidden)]
pub mod fuzz;
#[doc(hidden)]
pub mod model;
mod node;
mod ops;
mod serve;
#[doc(hidden)]
pub mod store;
mod telemetry;
#[cfg(test)]
mod tests;
mod zvols;

pub use cli::{command, run};
