//! What the release tool and the lab both need on the host that builds: commands, a cache, Debian's packages, progress and
//! clean-up. None of it is in the driver.

#![allow(
    clippy::disallowed_methods,
    reason = "it runs the host's tools; the driver's rules are not its own"
)]

pub mod cache;
pub mod cargo;
pub mod cleanup;
pub mod command;
pub mod debian;
pub mod folders;
pub mod host;
pub mod progress;
pub mod threads;
