//! A node's options for the I/O of its volumes.

use clap::Args;

use crate::node::io::FlushPolicy;

#[derive(Debug, Clone, Args)]
pub(in crate::cli) struct IoOptions {
    /// Send every flush to the storage host. By default, the node skips the flushes of a volume while its storage host vouches that each
    /// write is durable when it is answered, which saves a round trip in each commit
    #[arg(long, env = "ZVOLT_KEEP_FLUSHES")]
    keep_flushes: bool,
}

impl IoOptions {
    pub(super) fn flush_policy(&self) -> FlushPolicy {
        match self.keep_flushes {
            true => FlushPolicy::Keep,
            false => FlushPolicy::SkipIfAllowed,
        }
    }
}
