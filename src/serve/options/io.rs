//! A node's options for the I/O of its volumes.

use clap::Args;

use crate::model::trim::TrimInterval;
use crate::node::io::FlushPolicy;
use crate::node::trim::TrimOptions;

#[derive(Debug, Clone, Args)]
pub struct IoOptions {
    /// Skip the flushes of a volume while its storage host vouches that each write is durable when it is answered. That saves a round
    /// trip in each commit, but a power cut can lose confirmed writes if somebody has changed the zvol's property sync by hand
    #[arg(long, env = "ZVOLT_SKIP_FLUSHES")]
    skip_flushes: bool,
    /// Send every flush to the storage host. That is the default, and this option overrides --skip-flushes
    #[arg(long, env = "ZVOLT_KEEP_FLUSHES")]
    keep_flushes: bool,
    /// How often to trim the volumes that have no trimInterval, because an earlier release has created them: a time such as 1d, or off
    #[arg(long, env = "ZVOLT_TRIM_INTERVAL", value_name = "TIME", default_value = "off", value_parser = parse_trim_interval)]
    trim_interval: TrimInterval,
    /// The shortest time from the mount of a volume to its first trim, unless its interval is shorter
    #[arg(
        long,
        env = "ZVOLT_TRIM_DELAY",
        value_name = "SECONDS",
        default_value_t = 10
    )]
    trim_delay: u32,
}

fn parse_trim_interval(text: &str) -> Result<TrimInterval, &'static str> {
    TrimInterval::parse(text).ok_or("expected a time from 30s to 90d, such as 12h or 7d, or off")
}

impl IoOptions {
    pub fn trims(&self) -> TrimOptions {
        TrimOptions {
            interval: self.trim_interval,
            delay: self.trim_delay.into(),
        }
    }

    pub fn flush_policy(&self) -> FlushPolicy {
        match self.keep_flushes || !self.skip_flushes {
            true => FlushPolicy::Keep,
            false => FlushPolicy::SkipIfAllowed,
        }
    }
}
