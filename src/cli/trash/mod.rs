//! `zvolt trash`, on a storage host. `kubectl zvolt trash` shares the modules below.
//!
//! The commands only record what is wanted: a restore creates a Volume, and a purge sets a property. The agent does the work.

pub(super) mod claim;
pub(super) mod entries;
pub(super) mod restore;
#[cfg(test)]
mod tests;

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Subcommand};
use serde_json::Value;
use tokio::runtime::Runtime;

use self::claim::Api;
use self::entries::{List, Listing, PurgeOptions, Row};
use self::restore::Restore;
use super::options::{host_name, parse_node_id};
use super::output::Output;
use super::store_options::{OpenStore, StoreOptions, with_store};
use super::{Exit, current_thread_runtime};
use crate::agent::adopt::trash::{self, Cause, Entry};
use crate::model::storage_node::StorageNode;
use crate::model::volume::Volume;
use crate::store::kube::KubeStore;
use crate::store::{Objects, Store};

/// Options of `zvolt trash`.
#[derive(Debug, Args)]
pub(super) struct Options {
    #[command(subcommand)]
    command: Command,
    /// Output format; sizes in JSON are bytes
    #[arg(long, short, global = true, value_enum, default_value = "table")]
    output: Output,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List what is in the trash, and what keeps it there
    List(List),
    /// Bring a volume back with its newest data. In a cluster, also create its PersistentVolume and its claim
    #[command(after_help = "\
Examples, as root on the storage host:
  zvolt trash restore shop/db --namespace zvolt-system
  zvolt trash restore shop/db --to shop/db-old --namespace zvolt-system
  zvolt trash restore db")]
    Restore {
        #[command(flatten)]
        restore: Restore,
        /// The --node-id of this host's agent. It matters only if several hosts report the pool. Default: the host name
        #[arg(long, value_name = "ID", env = "ZVOLT_NODE_ID", value_parser = parse_node_id, default_value_t = host_name(), hide_default_value = true)]
        node_id: String,
        #[command(flatten)]
        store: StoreOptions,
    },
    /// Have the agent destroy something in the trash before its time is up
    Purge(PurgeOptions),
}

pub(super) fn run(options: &Options) -> Result<Exit> {
    let (entries, failures) =
        trash::list().context("list the trash, which needs root on a storage host")?;
    let rows = entries.into_iter().map(|entry| Row { host: None, entry });
    let listing = Listing::new(
        rows.collect(),
        failures.iter().map(ToString::to_string).collect(),
    );
    match &options.command {
        Command::List(list) => listing.show(list, options.output),
        Command::Purge(purge) => listing.purge(purge, options.output, |row| {
            Ok(row.entry.purge(purge.extent())?)
        }),
        Command::Restore {
            restore,
            node_id,
            store,
        } => {
            let entry = &listing.find_restorable(&restore.name)?.entry;
            restore::report(&bring_back(entry, restore, node_id, store)?, options.output)
        }
    }
}

fn bring_back(
    entry: &Entry,
    options: &Restore,
    node: &str,
    store_options: &StoreOptions,
) -> Result<Volume> {
    let runtime = current_thread_runtime()?;
    let store = &runtime.block_on(store_options.open())?;
    let hosts = with_store!(
        store,
        runtime.block_on(store.storage_nodes().list())?.objects
    );
    let host = host_of(entry, hosts, node)?;
    match store {
        OpenStore::Cluster(store) => claim::restore(
            &Direct {
                runtime: &runtime,
                store,
            },
            store_options.namespace(),
            entry,
            &host,
            options,
        ),
        OpenStore::Embedded(store) => {
            let volume = standalone_volume(entry, &host, options)?;
            let handle = &volume.metadata.name;
            let read = || Ok::<_, anyhow::Error>(runtime.block_on(store.volumes().get(handle))?);
            match read()? {
                None => drop(runtime.block_on(store.volumes().create(volume.clone()))?),
                Some(other) => ensure!(
                    other.is_restored()
                        && other.metadata.annotations == volume.metadata.annotations,
                    "the volume {handle} exists: delete it, or choose another name with --to"
                ),
            }
            restore::wait(options, || restore::obstacle(read()?))?;
            Ok(volume)
        }
    }
}

fn host_of(entry: &Entry, mut hosts: Vec<StorageNode>, node: &str) -> Result<StorageNode> {
    hosts.retain(|host| {
        host.status
            .pools
            .iter()
            .any(|pool| pool.guid == entry.pool_guid)
    });
    if hosts.len() > 1 {
        hosts.retain(|host| host.spec.node_name == node);
        return hosts
            .pop()
            .context("several hosts report its pool: name this one with --node-id");
    }
    hosts.pop().context("no agent has reported its pool to this store: check --namespace or --store, and start the agent")
}

fn standalone_volume(entry: &Entry, host: &StorageNode, options: &Restore) -> Result<Volume> {
    let spec = entry.spec.as_ref().context("it cannot be restored")?;
    let name = options.new_name.as_ref().unwrap_or(&spec.vol_name);
    ensure!(
        (1..=128).contains(&name.len()) && !name.contains(char::is_control),
        "--to needs a volume name of 1 to 128 bytes"
    );
    let volume = entry
        .to_volume(name, spec.claim.clone(), host)
        .context("it cannot be restored")?;
    if entry.record.cause != Cause::Deleted && volume.metadata.name == entry.record.handle {
        bail!("it is a former copy of {name}, so it needs a name of its own: add --to NAME");
    }
    Ok(volume)
}

/// The API server, as the store reaches it.
struct Direct<'a> {
    runtime: &'a Runtime,
    store: &'a KubeStore,
}

impl Api for Direct<'_> {
    fn get(&self, path: &str) -> Result<Option<Value>> {
        Ok(self.runtime.block_on(self.store.get_at(path))?)
    }

    fn create(&self, list: &str, object: &Value) -> Result<()> {
        Ok(self.runtime.block_on(self.store.create_at(list, object))?)
    }
}
