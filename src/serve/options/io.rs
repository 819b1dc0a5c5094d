//! A node's options for the I/O of its volumes.

use clap::Args;

use crate::node::io::FlushPolicy;

#[derive(Debug, Clone, Args)]
pub struct IoOptions {
    /// Skip the flushes of a volume while its storage host vouches that each write is durable when it is answered. That saves a round
    /// trip in each commit, but a power cut can lose confirmed writes if somebody has changed the zvol's property sync by hand
    #[arg(long, env = "ZVOLT_SKIP_FLUSHES")]
    skip_flushes: bool,
    /// Send every flush to the storage host. That is the default, and this option overrides --skip-flushes
    #[arg(long, env = "ZVOLT_KEEP_FLUSHES")]
    keep_flushes: bool,
}

impl IoOptions {
    pub fn flush_policy(&self) -> FlushPolicy {
        match self.keep_flushes || !self.skip_flushes {
            true => FlushPolicy::Keep,
            false => FlushPolicy::SkipIfAllowed,
        }
    }
}
