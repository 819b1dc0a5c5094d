//! The whole cluster in one process.

#![allow(dead_code)]

mod disks;
pub(crate) mod grpc;
mod io;
mod network;
mod node;
pub(crate) mod peers;
mod storage;
mod store;
