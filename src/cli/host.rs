//! `zvolt host`: drains or forgets a storage host, and prints the key by which its peers know it.

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::{Args, Subcommand};

use super::options::{parse_directory, parse_node_id};
use super::output::print;
use super::store_options::{StoreOptions, with_store};
use super::volume::drain;
use super::{Exit, current_thread_runtime, forget};
use crate::controller::intents::uncordon;
use crate::serve::key_server::key_in;
use crate::store::dir::{DirStore, MemberFolder};

/// Options of `zvolt host`.
#[derive(Debug, Args)]
pub(super) struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Move all volumes and replicas away from a storage host, and give it no new volumes
    #[command(after_help = "\
Example:
    zvolt host drain storage0 --namespace zvolt-system

Without --to, each volume goes to a pool of the same name on another host. If you interrupt the
command, the controller goes on: run it again to watch. The host is empty only when the command
says that it is drained.

Exit status: 1 if something cannot leave. A volume that waits for its next detach does not count.")]
    Drain(drain::Options),
    /// End the drain of a storage host, and let it get new volumes and replicas again. Moves that have begun go on
    Uncordon {
        /// CSI node ID of the storage host
        #[arg(value_parser = parse_node_id)]
        host: String,
        #[command(flatten)]
        store: StoreOptions,
    },
    /// Forget a storage host that is gone for good, so that its claims, snapshots and pods can be deleted
    #[command(after_help = "\
Example:
    zvolt host forget storage0 --namespace zvolt-system --yes

No data and no key is deleted. If the host returns, its pools are not served until you run zvolt adopt
there. If the command is interrupted, run it again.")]
    Forget {
        /// CSI node ID of the storage host
        #[arg(value_parser = parse_node_id)]
        host: String,
        #[command(flatten)]
        options: forget::Options,
    },
    /// Print the public key of this standalone host, for the option --peer of another one
    Identity {
        /// Directory of the embedded store
        #[arg(long, value_name = "DIR", default_value = "/var/lib/zvolt", env = "ZVOLT_STORE", value_parser = parse_directory)]
        store: PathBuf,
    },
}

pub(super) fn run(options: &Options) -> Result<Exit> {
    current_thread_runtime()?.block_on(async {
        match &options.command {
            Command::Drain(options) => return drain::run(options).await,
            Command::Uncordon { host, store } => {
                let store = store.open().await?;
                with_store!(store, uncordon(&*store, host).await?);
                print(&format!("{host} gets new volumes and replicas again.\n"))?;
            }
            Command::Forget { host, options } => forget::host(host, options).await?,
            Command::Identity { store } => {
                // Peers exchange their keys before their first start, so the store may have to be created.
                DirStore::open(store).context("open the store")?;
                print(&format!(
                    "{}\n",
                    key_in(&MemberFolder::open(store)?)?.public()
                ))?;
            }
        }
        Ok(Exit::Success)
    })
}
