//! The whole cluster in one process.

#![allow(dead_code)]

mod io;
mod network;
mod store;
