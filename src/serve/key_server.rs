//! Sets up what an agent with `--access` needs to hand out keys.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use tokio::sync::watch;

use crate::agent::{AgentConfig, KeyServer};
use crate::channel::ServerKey;
use crate::store::Cluster;
use crate::store::dir::MemberFolder;

/// In a cluster, the members are its Nodes.
pub(super) fn of_cluster(
    config: &AgentConfig,
    key: &ServerKey,
    store: Arc<impl Cluster>,
) -> Option<KeyServer> {
    config.access.mode?;
    let (sender, members) = watch::channel(None);
    tokio::spawn(async move { store.follow_members(sender).await });
    Some(KeyServer {
        key: key.clone(),
        addresses: config.access_addresses(),
        members,
    })
}

/// A standalone host has its key and its members in its store.
pub(super) fn of_standalone(config: &AgentConfig, store: &Path) -> Result<Option<KeyServer>> {
    if config.access.mode.is_none() {
        return Ok(None);
    }
    let folder = MemberFolder::open(store)?;
    let key = key_in(&folder)?;
    let (issuer, (sender, members)) = (key.public().to_string(), watch::channel(None));
    tokio::spawn(async move {
        if let Err(error) = folder.follow(issuer, sender).await {
            tracing::error!(%error, "zvolt access grant and revoke have no effect until this process restarts");
        }
    });
    Ok(Some(KeyServer {
        key,
        addresses: config.access_addresses(),
        members,
    }))
}

/// The lasting key of a standalone host. Nodes recognize the host by it, and it signs their tickets.
pub fn key_in(members: &MemberFolder) -> Result<ServerKey> {
    let stored = members.key(ServerKey::generate()?.private())?;
    ServerKey::parse(&stored).context(
        "the file access/key in the store is damaged: delete it, and grant all nodes again",
    )
}
