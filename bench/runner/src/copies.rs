//! `cargo lab bench copies`: what replicas and moves cost, compared with `zfs send` and `zfs receive` by hand.
//!
//! A test of tier `k8s` measures, since a move in use needs a cluster.

use anyhow::Result;
use clap::ValueEnum;

use crate::recorded::{self, Report};

/// A part of the benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// A full copy with its memory, a publish beside it, and an idle round
    Speed,
    /// The pause of a move in use
    Pause,
    /// Rounds of 20 and of 200 volumes
    Rounds,
}

impl Part {
    /// Its name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Speed => "speed",
            Self::Pause => "pause",
            Self::Rounds => "rounds",
        }
    }
}

/// Measures these parts, or all if none is given.
pub fn run(parts: &[Part]) -> Result<Report> {
    let names: Vec<&str> = parts.iter().map(|part| part.name()).collect();
    recorded::run("cluster::bench::", &names)
}
