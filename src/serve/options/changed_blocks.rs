//! The options by which backup tools get the changed blocks of snapshots.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};

use anyhow::{Result, ensure};
use clap::Args;
use tokio::sync::watch;

use super::copies::{parse_switch, portals_at, ports_of};
use crate::agent::{AgentConfig, ChangedBlocks, CopySettings};
use crate::channel::ServerKey;
use crate::channel::peers::LinkSettings;
use crate::controller::changed_blocks::route::AgentRoute;
use crate::store::kube::KubeStore;

/// Whether changed blocks are listed.
#[derive(Debug, Args)]
pub struct ChangedBlocksSwitch {
    /// Tell backup tools which blocks of a snapshot are allocated or have changed, by CSI's SnapshotMetadata service. In a cluster, the
    /// controller and the agents all need this, and the Service, Secret and ConfigMap named zvolt-channel must exist
    #[arg(long, env = "ZVOLT_CHANGED_BLOCKS", value_parser = parse_switch)]
    changed_blocks: bool,
}

impl ChangedBlocksSwitch {
    /// The controller's end and the agent's end in a process that has both.
    pub fn of_standalone(&self) -> Option<(AgentRoute, ChangedBlocks)> {
        self.changed_blocks.then(|| {
            let agent = Arc::new(OnceLock::new());
            (
                AgentRoute::Local(agent.clone()),
                ChangedBlocks::Local(agent),
            )
        })
    }

    /// The controller's end in a cluster.
    pub fn of_controller(&self, store: Arc<KubeStore>) -> Option<AgentRoute> {
        self.changed_blocks.then(|| AgentRoute::in_cluster(store))
    }
}

/// Where an agent answers the controller's requests for changed blocks.
#[derive(Debug, Args)]
pub struct ChangedBlocksOptions {
    #[command(flatten)]
    switch: ChangedBlocksSwitch,
    /// Address of this host at which the controller asks for changed blocks. Default: the addresses of --portal
    #[arg(long, value_name = "ADDR", env = "ZVOLT_CHANGED_BLOCKS_ADDRESS", value_parser = parse_address)]
    changed_blocks_address: Option<IpAddr>,
    /// Port on which the controller asks for changed blocks. It is open only with --changed-blocks
    #[arg(long, value_name = "PORT", default_value_t = 4417, env = "ZVOLT_CHANGED_BLOCKS_PORT", value_parser = clap::value_parser!(u16).range(1..))]
    changed_blocks_port: u16,
}

impl ChangedBlocksOptions {
    /// The agent's end in a cluster. It begins to follow the controllers' public key.
    pub fn of_agent(
        &self,
        config: &AgentConfig,
        key: ServerKey,
        copies: Option<&CopySettings>,
        store: Arc<KubeStore>,
    ) -> Result<Option<ChangedBlocks>> {
        if !self.switch.changed_blocks {
            return Ok(None);
        }
        let (port, mut taken) = (self.changed_blocks_port, ports_of(config));
        taken.extend(
            copies
                .and_then(|copies| copies.links.addresses.first())
                .map(SocketAddr::port),
        );
        ensure!(
            !taken.contains(&port),
            "--changed-blocks-port {port} is also a port for nodes or copies: choose one that is not among {taken:?}"
        );
        let links = LinkSettings {
            name: config.node_name.clone(),
            key,
            addresses: match self.changed_blocks_address {
                Some(address) => vec![SocketAddr::new(address, port)],
                None => portals_at(config, port),
            },
            bandwidth: None,
            has_tls: true,
        };
        let (sender, issuer) = watch::channel(None);
        tokio::spawn(async move { store.mirror_issuer(&sender).await });
        Ok(Some(ChangedBlocks::Remote { links, issuer }))
    }
}

pub fn parse_address(text: &str) -> Result<IpAddr, &'static str> {
    let address = text.trim().trim_matches(['[', ']']).parse::<IpAddr>().ok();
    let expected = "expected an IP address that the controller can connect to, without a port: 10.0.0.1 or fd00::1";
    address
        .filter(|address| !address.is_unspecified())
        .ok_or(expected)
}
