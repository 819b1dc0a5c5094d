//! The whole cluster in one process.

#![allow(dead_code)]

mod disks;
mod io;
mod network;
mod node;
mod storage;
mod store;
