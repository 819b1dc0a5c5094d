//! The tiers of `cargo lab test`. They and the command line are a crate above the lab, because they call the benchmark, which itself
//! uses the lab.

#![allow(
    clippy::disallowed_methods,
    reason = "the lab runs the host's tools and waits for machines; the driver's rules are not its own"
)]

pub mod tiers;
