//! What happens to an installation over the years, on the cluster of `cargo lab up --kubernetes`. The tests act as its administrator,
//! with kubectl, Helm and the power switches. They never repair anything.

mod bench;
pub(crate) mod fixture;
mod reboots;
mod releases;
mod writers;
