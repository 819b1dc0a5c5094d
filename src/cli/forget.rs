//! `zvolt host forget` and `zvolt pool forget`.

use anyhow::{Context, Result, ensure};
use clap::Args;
use tokio::time::{Instant, sleep_until};

use super::output::{print, table};
use super::store_options::{StoreOptions, with_store};
use crate::controller::forget::{Gone, forget};
use crate::controller::requests::{Observed, Setting, title};
use crate::model::names;
use crate::model::volume::Volume;
use crate::store::agents::RENEWAL_PERIOD;
use crate::store::kube::KubeStore;
use crate::store::{Objects, Store};

/// The options of both commands.
#[derive(Debug, Args)]
pub(super) struct Options {
    /// Forget it. Without this, only print what would happen
    #[arg(long, short = 'y')]
    yes: bool,
    /// Go on although a failover could save volumes. Their copies in other pools stay, even if their claims are deleted
    #[arg(long)]
    without_failover: bool,
    #[command(flatten)]
    store: StoreOptions,
}

impl Options {
    fn setting(&self) -> Setting {
        Setting {
            suffix: self.store.suffix(),
            ..Setting::default()
        }
    }
}

pub(super) async fn host(node: &str, options: &Options) -> Result<()> {
    let opened = options.store.open().await?;
    let store = opened.cluster().context(
        "only a cluster forgets hosts, so pass --namespace; a standalone host forgets a peer when it is started without that --peer",
    )?;
    let mut setting = options.setting();
    setting.down = opened.down_agents(|_| true).await;
    let has_lease = store.renewals().await?.contains_key(node);
    if !has_lease && stays_without_lease(store, node).await? {
        setting.down.insert(node.to_owned());
    }
    let seen = Observed::read(store, &setting).await?;
    let gone = Gone::host(&seen, &store.pools().list().await?.objects, node)?;
    let is_named = seen
        .volumes
        .iter()
        .any(|v| gone.has_volume(v) || gone.has_copy_of(v));
    ensure!(
        has_lease || is_named || seen.host(node).is_some() || !gone.pools.is_empty(),
        "there is no storage host {node}, or it is forgotten already: see kubectl zvolt hosts"
    );
    // A kernel serves its volumes without an agent.
    let is_used = |v: &Volume| gone.has_volume(v) && !v.status.mapped_initiators.is_empty();
    ensure!(
        !seen.volumes.iter().any(is_used)
            || store.node(node).await?.is_none_or(|node| !node.is_ready),
        "Node {node} is Ready, and may still serve volumes that are in use: start its agent, or switch it off"
    );
    if carry_out(store, &seen, &gone, options).await? {
        // The alert about the agent ends with this, so it goes on if the command is interrupted.
        store.delete_lease(node).await?;
        print(&format!("{node} is forgotten.\n"))?;
    }
    Ok(())
}

/// A running agent creates its Lease again, and its StorageNode too.
async fn stays_without_lease(store: &KubeStore, node: &str) -> Result<bool> {
    if store
        .storage_nodes()
        .get(&names::handle_of(node))
        .await?
        .is_some()
    {
        sleep_until(Instant::now() + RENEWAL_PERIOD * 3 / 2).await;
    }
    Ok(!store.renewals().await?.contains_key(node))
}

pub(super) async fn pool(name: &str, options: &Options) -> Result<()> {
    let store = options.store.open().await?;
    with_store!(store, forget_pool(&*store, name, options).await)
}

async fn forget_pool(store: &impl Store, name: &str, options: &Options) -> Result<()> {
    let seen = Observed::read(store, &options.setting()).await?;
    let gone = Gone::pool(&seen, &store.pools().list().await?.objects, name)?;
    if carry_out(store, &seen, &gone, options).await? {
        print(&format!("Pool {name} is forgotten.\n"))?;
    }
    Ok(())
}

/// Prints the plan. Returns whether it was carried out.
async fn carry_out(
    store: &impl Store,
    seen: &Observed,
    gone: &Gone,
    options: &Options,
) -> Result<bool> {
    ensure!(
        seen.unreadable.is_empty(),
        "these volumes cannot be read, so use the version of zvolt that the agents run: {}",
        seen.unreadable.join(", ")
    );
    print(&table(
        ["KIND", "NAME", "RESULT"],
        rows(seen, gone).into_iter(),
    ))?;
    let mut savable = seen.volumes.iter().filter(|v| gone.needs_failover(v));
    if let Some(volume) = savable.next() {
        let handle = &volume.metadata.name;
        let which = match &gone.host {
            Some(node) if gone.has_volume(volume) => {
                format!("--all-of {node} --host-is-off {node}")
            }
            Some(node) => format!("{handle} --host-is-off {node}"),
            None => handle.clone(),
        };
        ensure!(
            options.without_failover,
            "nothing was changed, because a failover can save volumes: run zvolt volume failover {which}{} first, or give them up \
             with --without-failover",
            seen.setting.suffix
        );
    }
    match options.yes {
        true => forget(store, gone)
            .await
            .context("it is not forgotten completely, so run the command again")?,
        false => print("Nothing was changed. To forget it, run the command again with --yes.\n")?,
    }
    Ok(options.yes)
}

fn rows(seen: &Observed, gone: &Gone) -> Vec<[String; 3]> {
    let mut rows = Vec::new();
    let mut add =
        |kind: &str, name: &str, result: &str| rows.push([kind, name, result].map(str::to_owned));
    if let Some(node) = &gone.host {
        add("host", node, "its StorageNode and its Lease are deleted");
    }
    for pool in &gone.pools {
        let result = match pool.is_replaced {
            true => {
                "another pool has its name: if that has its data, as after zpool reguid, run zvolt adopt first"
            }
            false => "is not served again until it is adopted",
        };
        add(
            "pool",
            &format!("{} (GUID {})", pool.place, pool.guid),
            result,
        );
    }
    for volume in &seen.volumes {
        let result = if gone.needs_failover(volume) {
            "needs a failover to its copy in another pool"
        } else if gone.has_volume(volume) {
            "is lost: its pods get I/O errors, and its claim can be deleted"
        } else if volume
            .spec
            .replica
            .as_ref()
            .is_some_and(|place| gone.contains(place))
        {
            "gets a new replica as soon as a pool can take it"
        } else if gone.has_copy_of(volume) {
            "stays where it is, without its copy there"
        } else {
            continue;
        };
        add("volume", &title(volume), result);
    }
    for snapshot in seen.snapshots.iter().filter(|s| gone.has_snapshot(s)) {
        add(
            "snapshot",
            &snapshot.metadata.name,
            "is lost, and can be deleted",
        );
    }
    rows
}
