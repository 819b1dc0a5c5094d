//! Tier `host`: the modules of the kernel crate as root on any Linux, with loop devices, mounts and namespaces.

#![allow(clippy::unwrap_used, reason = "a fixture that fails ends the test")]

mod addresses;
mod format;
mod mkfs;
mod mounts;
mod preflight;
mod replay;
mod uevent;
