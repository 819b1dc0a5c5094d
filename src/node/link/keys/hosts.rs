//! Where a node learns of storage hosts, and gets its ticket for each: from the controller, or from files.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tonic::Status;
use zvolt_proto::access as proto;
use zvolt_proto::access::tickets_client::TicketsClient;

use super::moves::decode_relocation;
use crate::channel::PublicKey;
use crate::channel::messages::addresses_in;
use crate::model::quote;
use crate::node::link::LinkedNode;
use crate::node::link::to_controller::{self, Attempts, WELCOME_TIMEOUT};
use crate::ops::folder_changes::FolderChanges;

/// A storage host that hands out keys.
#[derive(Debug, Clone, PartialEq)]
pub struct Host {
    pub(super) name: String,
    pub(super) addresses: Vec<SocketAddr>,
    pub(super) key: PublicKey,
    pub(super) ticket: proto::Secret,
    /// The pools for which its logins are taken; `None` means all.
    pub(super) pools: Option<Vec<u64>>,
}

impl Host {
    /// Parses the controller's message; `None` if the host has published no valid key.
    pub fn decode(message: proto::Host) -> Option<Self> {
        Some(Self {
            addresses: addresses_in(&message.addresses),
            key: message.key.parse().ok()?,
            ticket: message.ticket?,
            pools: Some(message.pools),
            name: message.name,
        })
    }
}

/// What `zvolt access grant` prints.
#[derive(Serialize, Deserialize)]
pub struct TicketFile {
    /// The node ID of the storage host.
    pub host: String,
    /// Where it hands out keys.
    pub addresses: Vec<SocketAddr>,
    /// Its public key.
    pub key: String,
    /// The node that the ticket is for.
    pub node: String,
    /// The ticket, in Base64.
    pub ticket: String,
}

impl TicketFile {
    /// Parses a file for this node. An error never quotes the ticket.
    pub fn parse(text: &[u8], node_id: &str) -> Result<Host> {
        const EXPECTED: &str = "expected what `zvolt access grant` prints";
        let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text);
        let file: Self = serde_json::from_slice(text).ok().context(EXPECTED)?;
        ensure!(
            file.node == node_id,
            "the ticket is for node {}, but this node's ID is {}",
            quote(&file.node),
            quote(node_id)
        );
        Ok(Host {
            name: file.host,
            addresses: file.addresses,
            key: file.key.parse().ok().context(EXPECTED)?,
            ticket: proto::Secret {
                value: BASE64.decode(file.ticket).ok().context(EXPECTED)?,
            },
            pools: None,
        })
    }
}

/// Where the tickets come from.
#[derive(Debug, Clone)]
pub enum TicketSource {
    /// From the controller that the files in this folder describe, for the hosts of this network domain.
    Controller(PathBuf, Option<String>),
    /// From the files in this folder.
    Files(PathBuf),
}

impl TicketSource {
    /// Sends each new list of hosts, for ever. During an outage the last list stays in force.
    pub(super) async fn follow(self, node: Arc<dyn LinkedNode>, lists: watch::Sender<Vec<Host>>) {
        let (unseen, mut last_problem) = (lists.subscribe(), String::new());
        let mut attempts = Attempts::default();
        loop {
            let began = Instant::now();
            let ended = match &self {
                Self::Controller(folder, domain) => {
                    follow_controller(folder, (&node, domain.clone()), &lists).await
                }
                Self::Files(folder) => follow_files(folder, node.id(), &lists).await,
            };
            let problem = ended
                .err()
                .map(|error| format!("{error:#}"))
                .unwrap_or_default();
            if !problem.is_empty() && problem != last_problem {
                tracing::warn!(
                    problem,
                    "the storage hosts that hand out keys cannot be listed"
                );
                if !unseen.has_changed().unwrap_or_default() {
                    node.logins()
                        .set_unlisted(format!("it cannot list the storage hosts: {problem}"));
                }
            }
            last_problem = problem;
            attempts.pause_after(began).await;
        }
    }
}

async fn follow_controller(
    folder: &Path,
    (node, domain): (&Arc<dyn LinkedNode>, Option<String>),
    lists: &watch::Sender<Vec<Host>>,
) -> Result<()> {
    let asked = proto::FollowHosts {
        network_domain: domain.unwrap_or_default(),
    };
    let (address, connection, request) = to_controller::connect(folder, node.id(), asked).await?;
    let failed = |status: Status| anyhow!("{address}: {}", status.message());
    let mut client = TicketsClient::new(connection);
    let welcome = timeout(WELCOME_TIMEOUT, client.follow(request)).await;
    let welcome = welcome.with_context(|| format!("{address} does not answer"))?;
    let mut messages = welcome.map_err(failed)?.into_inner();
    while let Some(message) = messages.message().await.map_err(failed)? {
        node.relocations().set(
            message
                .relocations
                .into_iter()
                .map(decode_relocation)
                .collect(),
        );
        lists.send_replace(message.hosts.into_iter().filter_map(Host::decode).collect());
    }
    Ok(())
}

async fn follow_files(
    folder: &Path,
    node_id: &str,
    lists: &watch::Sender<Vec<Host>>,
) -> Result<()> {
    let named = || folder.display().to_string();
    let mut changes = FolderChanges::watch(folder).with_context(named)?;
    loop {
        let mut files = Vec::new();
        for entry in std::fs::read_dir(folder).with_context(named)? {
            let path = entry.with_context(named)?.path();
            if let Some(found) = path.metadata().ok().filter(|found| found.is_file()) {
                files.push((found.modified().ok(), path));
            }
        }
        // Of several tickets for one host, the newest counts.
        files.sort();
        let mut hosts: Vec<Host> = Vec::new();
        for (_, path) in files.iter().rev() {
            match std::fs::read(path)
                .map_err(Into::into)
                .and_then(|text| TicketFile::parse(&text, node_id))
            {
                Ok(host) if hosts.iter().any(|newer| newer.name == host.name) => {}
                Ok(host) => hosts.push(host),
                Err(error) => {
                    tracing::warn!(%error, file = %path.display(), "this ticket is not used")
                }
            }
        }
        lists.send_replace(hosts);
        changes.next().await.with_context(named)?;
    }
}
