//! `zvolt space`: shows what holds the space of this host's pools.

use anyhow::{Context as _, Result};
use clap::Args;
use zvolt_kernel::zfs::Zfs;

use super::Exit;
use super::kubectl::round_size;
use super::options::parse_pool;
use super::output::{self, Output, print, print_json};
use crate::agent::usage::{Holder, Usage};

pub(super) const HELP: &str = "\
Examples, on a storage host:
    zvolt space
    zvolt space tank --output json | jq '.[].holders[:10]'

Needs root, and neither the driver nor an API server. docs/space.md explains the rows.

Exit status: 1 also when one of the pools cannot be read.";

/// Options of `zvolt space`.
#[derive(Debug, Args)]
pub(super) struct Options {
    /// Pools of this host. Default: all imported pools
    #[arg(value_name = "POOL", value_parser = parse_pool)]
    pools: Vec<String>,
    /// Output format; sizes in JSON are bytes
    #[arg(long, short, value_enum, default_value = "table")]
    output: Output,
}

pub(super) fn run(options: &Options) -> Result<Exit> {
    let zfs = Zfs::load().context("run this on a storage host")?;
    let mut pools = options.pools.clone();
    if pools.is_empty() {
        pools.extend(zfs.pools()?.into_iter().map(|pool| pool.name));
    }
    let mut all = Vec::new();
    for pool in &pools {
        match Usage::read(&zfs, pool) {
            Ok(usage) => all.push(usage),
            Err(error) => eprintln!("zvolt: pool {pool} cannot be read (see zpool list): {error}"),
        }
    }
    match options.output {
        Output::Json => print_json(&all)?,
        Output::Table => print(&table(&all))?,
    }
    Ok(Exit::success_if(all.len() == pools.len()))
}

/// The claim or else the dataset, with its bytes.
pub(super) fn describe(holder: &Holder) -> String {
    let size = round_size(holder.bytes);
    match &holder.claim {
        Some(claim) => format!("claim {claim} ({size})"),
        None => format!("{} ({size})", holder.dataset),
    }
}

fn table(all: &[Usage]) -> String {
    let mut rows = Vec::new();
    for usage in all {
        let mut add = |kind: &str, bytes: u64, largest: Option<&Holder>| {
            rows.push([
                usage.name.clone(),
                kind.to_owned(),
                round_size(bytes),
                format!("{} %", bytes.saturating_mul(100) / usage.size.max(1)),
                largest.map_or("-".to_owned(), describe),
            ]);
        };
        for (kind, bytes) in &usage.used {
            let largest = usage.holders.iter().find(|it| it.used_for == *kind);
            add(kind.as_str(), *bytes, largest);
        }
        add("free", usage.free, None);
    }
    output::table(
        ["POOL", "USE", "SIZE", "SHARE", "LARGEST"],
        rows.into_iter(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::usage::Use;

    #[test]
    fn the_rows_add_up_to_the_pool_and_name_the_largest_holder() {
        let volume = |claim: &str, gib: u64| Holder {
            dataset: "tank/csi/block/v".into(),
            claim: Some(claim.into()),
            used_for: Use::Volumes,
            bytes: gib << 30,
        };
        let holders = vec![volume("shop/web", 1), volume("shop/db", 5)];
        let text = table(&[Usage::new("tank", 7 << 30, 3 << 30, holders)]);
        let text = Vec::from_iter(text.split_whitespace()).join(" ");
        for row in [
            "tank volumes 6 GiB 60 % claim shop/db (5 GiB)",
            "tank other data 1 GiB 10 % -",
            "tank free 3 GiB 30 % -",
        ] {
            assert!(text.contains(row), "{text}");
        }
    }
}
