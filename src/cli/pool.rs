//! `zvolt pool`: shows which storage host has which pool, moves a pool to another host, and declares a pool or its caches lost.

use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::options::parse_node_id;
use super::output::{Output, print, print_json, table};
use super::store_options::{OpenStore, StoreOptions};
use super::{Exit, current_thread_runtime, forget};
use crate::model::forgotten::Forgettable as _;
use crate::model::names;
use crate::model::pool::Pool;
use crate::model::storage_node::StorageNode;
use crate::store::agents::{LEASE_DURATION, RENEWAL_PERIOD};
use crate::store::kube::KubeStore;
use crate::store::{self, Change, Objects, Store, stale_mounts, time};

/// Options of `zvolt pool`.
#[derive(Debug, Args)]
pub(super) struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the pools that have volumes, which storage host has each, and since when
    List(List),
    /// Move a pool to another storage host, and wait until that host serves it. Pods keep running
    #[command(after_help = "\
Example:
    zvolt pool move tank --to storage1 --namespace zvolt-system

The pool needs an address of its own (--pool-address) on both hosts, and both must see its disks. If its
current host is dead, ZFS decides whether the new host may import it. For that, the pool needs
multihost=on.")]
    Move(Move),
    /// Declare that a pool has lost confirmed writes. The mounts of its volumes then fail, as after the loss of a write cache
    #[command(after_help = "\
Example:
    zvolt pool caches-lost tank --namespace zvolt-system --yes
    zpool import -F tank

Run it before you import the pool, because nodes go on writing as soon as the pool is back.")]
    CachesLost(CachesLost),
    /// Forget a pool that is gone for good, so that its claims, snapshots and pods can be deleted
    #[command(after_help = "\
Example:
    zvolt pool forget tank --namespace zvolt-system --yes

No data and no key is deleted. If the pool returns, it is not served until you run zvolt adopt on its
host. If the command is interrupted, run it again.")]
    Forget {
        /// Name or GUID of the pool
        pool: String,
        #[command(flatten)]
        options: forget::Options,
    },
}

#[derive(Debug, Args)]
struct CachesLost {
    /// Name or GUID of the pool
    pool: String,
    /// End the mounts. Without this, only list their volumes
    #[arg(long, short = 'y')]
    yes: bool,
    #[command(flatten)]
    store: StoreOptions,
}

#[derive(Debug, Args)]
struct List {
    #[command(flatten)]
    store: StoreOptions,
    /// Output format
    #[arg(long, short, value_enum, default_value = "table")]
    output: Output,
}

#[derive(Debug, Args)]
struct Move {
    /// Name or GUID of the pool
    pool: String,
    /// CSI node ID of the storage host to move the pool to
    #[arg(long, value_name = "ID", value_parser = parse_node_id)]
    to: String,
    /// Seconds to wait
    #[arg(long, value_name = "SECONDS", default_value_t = 120, value_parser = clap::value_parser!(u32).range(1..=3600))]
    timeout: u32,
    #[command(flatten)]
    store: StoreOptions,
}

pub(super) fn run(options: &Options) -> Result<Exit> {
    current_thread_runtime()?.block_on(async {
        match &options.command {
            Command::List(list) => match list.store.open().await? {
                OpenStore::Cluster(store) => print_pools(&*store, list.output).await,
                OpenStore::Embedded(store) => print_pools(&*store, list.output).await,
            },
            Command::CachesLost(lost) => match lost.store.open().await? {
                OpenStore::Cluster(store) => declare_caches_lost(&*store, lost).await,
                OpenStore::Embedded(store) => declare_caches_lost(&*store, lost).await,
            },
            Command::Forget { pool, options } => forget::pool(pool, options).await,
            Command::Move(wanted) => match wanted.store.open().await? {
                OpenStore::Cluster(store) => {
                    check_agent_runs(&store, &wanted.to).await?;
                    move_pool(&*store, wanted).await
                }
                OpenStore::Embedded(store) => move_pool(&*store, wanted).await,
            },
        }
    })?;
    Ok(Exit::Success)
}

async fn print_pools(store: &impl Store, output: Output) -> Result<()> {
    let pools = store.pools().list().await?.objects;
    if output == Output::Json {
        return print_json(&pools);
    }
    let header = ["POOL", "HOST", "SINCE", "HEALTH", "ADDRESS", "MOVES TO"];
    let or_dash = |text: &str| match text {
        "" => "-".to_owned(),
        text => text.to_owned(),
    };
    let rows = pools.iter().map(|pool| {
        let (status, wanted) = (&pool.status, &pool.spec.owner_node);
        if pool.is_forgotten() {
            return [status.name.as_str(), "", "", "FORGOTTEN", "", ""].map(or_dash);
        }
        let moves_to = if *wanted == status.node { "" } else { wanted };
        [
            status.name.as_str(),
            &status.node,
            &status.since,
            &status.health,
            &status.address,
            moves_to,
        ]
        .map(or_dash)
    });
    print(&table(header, rows))
}

async fn declare_caches_lost(store: &impl Store, lost: &CachesLost) -> Result<()> {
    let pool = find(store.pools().list().await?.objects, &lost.pool)?;
    let cause = format!("the caches of pool {} were declared lost", pool.status.name);
    let guid = pool.spec.pool_guid.parse()?;
    let listed = store.volumes().list().await?;
    let mut rows = Vec::new();
    for volume in listed.objects {
        let incoming = volume.as_incoming_to(&pool.status.node, &pool.status.name);
        if !volume.is_in_pool(pool.last_host(), (&pool.status.name, guid)) && incoming.is_none() {
            continue;
        }
        for host in &volume.status.published_initiators {
            let fate = match (volume.local_consumer().as_ref() == Some(host), lost.yes) {
                (true, _) => "cannot be cut off: stop its pods",
                (false, true) => "is being ended",
                (false, false) => "would be ended with --yes",
            };
            rows.push(
                [volume.metadata.name.as_str(), names::node_of(host), fate].map(str::to_owned),
            );
        }
        if lost.yes {
            stale_mounts::declare(store.volumes(), volume, &cause).await?;
        }
    }
    print(&table(["VOLUME", "NODE", "MOUNT"], rows.into_iter()))?;
    if !listed.unreadable.is_empty() {
        bail!(
            "these volumes cannot be read, so stop their pods if they are in this pool: {}",
            listed.unreadable.join(", ")
        );
    }
    Ok(())
}

async fn move_pool(store: &impl Store, wanted: &Move) -> Result<()> {
    let mut changes = store.pools().watch(None);
    let mut pool = find(store.pools().list().await?.objects, &wanted.pool)?;
    check_target(
        &pool,
        &store.storage_nodes().list().await?.objects,
        &wanted.to,
    )?;
    // To retry a move, first reset the owner to the current host. An agent that has given up tries again only when the spec changes.
    let host = pool.status.node.clone();
    if pool.spec.owner_node == wanted.to && !host.is_empty() {
        pool = set_owner(store, pool, &host).await?;
    }
    pool = set_owner(store, pool, &wanted.to).await?;
    let deadline = Instant::now() + Duration::from_secs(wanted.timeout.into());
    let name = pool.status.name.clone();
    while pool.status.node != wanted.to {
        let Ok(change) = timeout_at(deadline, changes.next()).await else {
            bail!(
                "pool {name} is not on {} after {} s: the events of its Pool object say why, and whether the move is still tried; \
                 see also the logs of the agents",
                wanted.to,
                wanted.timeout
            );
        };
        match change.context("the store was closed")? {
            Change::Stored(now) if now.metadata.name == pool.metadata.name => {
                pool = Pool::clone(&now);
            }
            _ => {}
        }
    }
    print(&format!("pool {name} is on {} now\n", wanted.to))
}

async fn set_owner(store: &impl Store, mut pool: Pool, node: &str) -> Result<Pool> {
    while pool.spec.owner_node != node {
        node.clone_into(&mut pool.spec.owner_node);
        match store.pools().update_spec(pool.clone()).await {
            Ok(written) => pool = written,
            Err(store::Error::Conflict(..)) => {
                pool = find(store.pools().list().await?.objects, &pool.spec.pool_guid)?;
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(pool)
}

/// Fails if the agent of this host has stopped renewing its Lease. Its StorageNode is no evidence, because that still says that the host
/// can take the pool.
async fn check_agent_runs(store: &KubeStore, node: &str) -> Result<()> {
    // Skip the check if the Lease cannot be read: an older agent has none, and the user may lack the permission.
    let renewal = async || store.renewals().await.ok()?.remove(node);
    let Some(first) = renewal().await else {
        return Ok(());
    };
    if first >= time::micros(SystemTime::now() - LEASE_DURATION) {
        return Ok(());
    }
    // The Lease looks expired, but that host's clock may be behind. Wait and see whether the Lease is renewed.
    sleep_until(Instant::now() + RENEWAL_PERIOD * 3 / 2).await;
    if renewal().await.as_ref() == Some(&first) {
        bail!(
            "the agent of {node} is down, and has not renewed its Lease since {first}: start it first"
        );
    }
    Ok(())
}

/// The pool with this name or GUID.
fn find(pools: Vec<Pool>, wanted: &str) -> Result<Pool> {
    let is_wanted = |pool: &Pool| pool.status.name == wanted || pool.spec.pool_guid == wanted;
    let mut found: Vec<Pool> = pools.into_iter().filter(is_wanted).collect();
    // A pool that has replaced a forgotten one often has its name.
    if !found.iter().all(Pool::is_forgotten) {
        found.retain(|pool| !pool.is_forgotten());
    }
    match found.len() {
        0 => bail!("no pool {wanted} has volumes: see zvolt pool list"),
        1 => Ok(found.remove(0)),
        _ => bail!("several hosts have a pool {wanted}: give its GUID (zpool get guid {wanted})"),
    }
}

/// Fails before anything is changed if the host could not serve the pool.
fn check_target(pool: &Pool, hosts: &[StorageNode], to: &str) -> Result<()> {
    let name = &pool.status.name;
    if pool.status.node == to {
        return Ok(());
    }
    if pool.status.address.is_empty() {
        bail!(
            "pool {name} has no address of its own, so its nodes would not find it on {to}: start the agents of both hosts with \
             --pool-address {name}=ADDRESS/PREFIX"
        );
    }
    let Some(host) = hosts.iter().find(|host| host.spec.node_name == to) else {
        bail!("no agent runs on a storage host {to}: see kubectl get storagenodes");
    };
    if !host.status.standby.contains(&pool.spec.pool_guid) {
        bail!(
            "{to} cannot take over pool {name}: it does not see the pool's disks, or its agent was started without --pool-address {name}=…"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches as _};

    use super::*;
    use crate::model::write_cache::STALE_CONDITION;
    use crate::store::dir::DirStore;
    use crate::store::{conformance, full};

    #[tokio::test]
    async fn a_loss_that_is_declared_before_the_import_reaches_a_volume_without_a_pool_guid() {
        let dir = tempfile::tempdir().unwrap();
        let store = DirStore::open(dir.path()).unwrap();
        let (pools, volumes) = (store.pools(), store.volumes());
        let mut volume = volumes.create(conformance::volume("v")).await.unwrap();
        let pool = Pool::new("7", &volume.spec.owner_node);
        let mut pool = pools.create(pool).await.unwrap();
        pool.status.name.clone_from(&volume.spec.pool);
        pools.update_status(pool).await.unwrap();
        volume.status = full::volume("v").status;
        volume.status.pool_guid = None;
        volumes.update_status(volume).await.unwrap();

        let command = CachesLost::augment_args(Command::new("caches-lost"));
        let matches = command.get_matches_from(["caches-lost", "7", "--yes"]);
        let lost = CachesLost::from_arg_matches(&matches).unwrap();
        declare_caches_lost(&store, &lost).await.unwrap();
        let declared = volumes.get("v").await.unwrap().unwrap();
        assert!(declared.condition(STALE_CONDITION).is_some());
    }

    #[test]
    fn a_pool_is_not_moved_to_a_host_that_cannot_serve_it() {
        let mut pool = Pool::new("7", "a");
        (pool.status.name, pool.status.node) = ("tank".into(), "a".into());
        let mut host = StorageNode::new("b");
        let refused = |pool: &Pool, host: &StorageNode, to: &str| {
            let checked = check_target(pool, std::slice::from_ref(host), to);
            checked.unwrap_err().to_string()
        };
        assert!(refused(&pool, &host, "b").contains("--pool-address"));
        pool.status.address = "10.0.0.50".into();
        assert!(refused(&pool, &host, "c").contains("no agent runs"));
        assert!(refused(&pool, &host, "b").contains("does not see"));
        host.status.standby = vec!["7".into()];
        check_target(&pool, &[host], "b").unwrap();
        check_target(&pool, &[], "a").unwrap();
        assert!(find(vec![pool.clone(), pool], "tank").is_err(), "two hosts");
    }
}
