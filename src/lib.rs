//! The library behind the program `zvolt`. Only that program and its tests use it.

#![forbid(unsafe_code)]
#![allow(
    unreachable_pub,
    reason = "a program exports nothing: `pub` marks what a module offers to the others"
)]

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
#[doc(hidden)]
pub mod store;
mod telemetry;
mod zvols;

pub use cli::{command, run};
