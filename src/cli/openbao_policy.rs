//! `zvolt openbao-policy`: prints the OpenBao policy for the keys of one pool.

use anyhow::{Context, Result};
use clap::Args;

use super::options::parse_pool;
use super::output::print;
use crate::agent::PoolPolicy;
use crate::model::encryption::Encryption;
use crate::serve::options::keys::parse_mount;

pub(super) const HELP: &str = "\
Example, on the storage host:
    zvolt openbao-policy tank > tank.hcl

The policy allows the keys with the pool's prefix, and names each other key that the pool's volumes
use. Print it again after zpool reguid, and after you have adopted replicas. Needs root and ZFS. It
changes nothing, and does not connect to OpenBao.";

/// Options of `zvolt openbao-policy`.
#[derive(Debug, Args)]
pub(super) struct Options {
    /// A pool that is imported on this host
    #[arg(value_name = "POOL", value_parser = parse_pool)]
    pool: String,
    /// Also allow a class with `encryption: transit/KEY` or `kv/PATH` that has no volume in the pool yet. May be repeated
    #[arg(long, value_name = "VALUE", value_parser = parse_class)]
    encryption: Vec<Encryption>,
    /// Path of the transit engine
    #[arg(long, value_name = "PATH", default_value = "transit", env = "ZVOLT_OPENBAO_TRANSIT", value_parser = parse_mount)]
    openbao_transit: String,
    /// Path of the KV store
    #[arg(long, value_name = "PATH", default_value = "kv", env = "ZVOLT_OPENBAO_KV", value_parser = parse_mount)]
    openbao_kv: String,
}

fn parse_class(text: &str) -> Result<Encryption, &'static str> {
    Encryption::parse(text).ok_or("expected transit/KEY or kv/PATH")
}

pub(super) fn run(options: &Options) -> Result<()> {
    let pool = &options.pool;
    let mut policy = PoolPolicy::read(pool, &options.openbao_transit, &options.openbao_kv)
        .with_context(|| format!("cannot list the keys of pool {pool}"))?;
    for class in &options.encryption {
        policy.allow_class(class);
    }
    print(&policy.to_string())
}
