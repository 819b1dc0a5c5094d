//! Measures how long it takes to publish a volume. Three sides do the same work in turn: the driver over its socket, a
//! plain sequence of system calls (*the floor*), and child processes (*the baseline*).
//!
//! The program `zvolt-bench` runs in the machines of the lab. It reads a [`job::Job`] from standard input and prints a
//! [`sample::Sample`] per line, both as JSON. `cargo lab bench` creates the jobs and writes the reports. `zvolt bench`
//! runs a single job on the machine that it is started on.

#![allow(
    clippy::disallowed_methods,
    reason = "the baseline measures child processes"
)]

pub mod baseline;
pub mod driver;
pub mod floor;
pub mod job;
pub mod load;
pub mod rounds;
pub mod sample;
