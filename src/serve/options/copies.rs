//! The options by which a storage host copies volumes to and from other hosts.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Result, ensure};
use clap::{ArgAction, Args};

use crate::agent::{AgentConfig, CopySettings};
use crate::channel::peers::{LinkSettings, Peer};
use crate::channel::{PublicKey, ServerKey};
use crate::model::names;
use crate::model::parameters::{parse_bytes_per_second, parse_truth};

/// The port of a `--peer` that names none, and of a host that has peers.
const DEFAULT_PORT: u16 = 4418;

/// How a storage host copies volumes.
#[derive(Debug, Args)]
pub struct CopyOptions {
    /// Port on which other storage hosts reach this one for replicas and moves, at the addresses of --portal; usually 4418. Both hosts of
    /// a copy need one. 0 turns it off. Default: off
    #[arg(long, value_name = "PORT", env = "ZVOLT_COPY_PORT")]
    copy_port: Option<u16>,
    /// Limit for all copies that this host sends, in bytes per second, as in 100M or 1Gi. All units are powers of 1024. The last increment
    /// of a move is not limited. Default: no limit
    #[arg(long, value_name = "RATE", env = "ZVOLT_COPY_BANDWIDTH", value_parser = parse_rate)]
    copy_bandwidth: Option<u64>,
    /// If this is false on both hosts, the data of a copy goes over plain TCP. That is faster, but whoever is on its path can read and
    /// change it. Requests always use TLS
    #[arg(long, value_name = "BOOL", default_value_t = true, env = "ZVOLT_COPY_TLS", action = ArgAction::Set, value_parser = parse_switch)]
    copy_tls: bool,
    /// With zvolt standalone: after a boot, serve a replicated volume only once its --peer has said that it has not taken over. If this
    /// is false and the peer does not answer, both hosts may serve the volume
    #[arg(long, value_name = "BOOL", default_value_t = false, env = "ZVOLT_AWAIT_PEERS", action = ArgAction::Set, value_parser = parse_switch)]
    await_peers: bool,
}

impl CopyOptions {
    /// The settings of the agent, or `None` if it has no port for copies. `key` is called only if it has one.
    pub fn settings(
        &self,
        config: &AgentConfig,
        peers: &[Peer],
        key: impl FnOnce() -> Result<ServerKey>,
    ) -> Result<Option<CopySettings>> {
        let port = self
            .copy_port
            .unwrap_or(if peers.is_empty() { 0 } else { DEFAULT_PORT });
        if port == 0 {
            ensure!(
                peers.is_empty(),
                "--peer needs a port for copies: leave out --copy-port 0"
            );
            return Ok(None);
        }
        let taken = ports_of(config);
        ensure!(
            !taken.contains(&port),
            "--copy-port {port} is also a port for nodes: choose one that is not among {taken:?}"
        );
        let peers = merge(peers, &config.node_name)?;
        let links = LinkSettings {
            name: config.node_name.clone(),
            key: key()?,
            addresses: portals_at(config, port),
            bandwidth: self.copy_bandwidth,
            has_tls: self.copy_tls,
        };
        ensure!(
            peers.iter().all(|peer| peer.key != *links.key.public()),
            "a --peer has the key of this host: use what zvolt host identity prints on the other host"
        );
        Ok(Some(CopySettings {
            links,
            peers,
            awaits_peers: self.await_peers,
        }))
    }
}

/// The addresses of the portals, with another port.
pub fn portals_at(config: &AgentConfig, port: u16) -> Vec<SocketAddr> {
    let mut addresses = Vec::new();
    for mut address in config.portals.iter().copied() {
        address.set_port(port);
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    addresses
}

/// The TCP ports on which the host may serve nodes.
pub fn ports_of(config: &AgentConfig) -> Vec<u16> {
    const NFS_PORT: u16 = 2049;
    let (access, mut ports) = (&config.access, vec![NFS_PORT]);
    ports.extend(
        config
            .all_portals()
            .values()
            .flatten()
            .map(SocketAddr::port),
    );
    if access.mode.is_some() {
        ports.extend([
            access.port,
            access.tls_port,
            access.tls_port.saturating_add(1),
        ]);
    }
    ports.sort_unstable();
    ports.dedup();
    ports
}

/// A peer that is named several times has several addresses.
fn merge(peers: &[Peer], own_name: &str) -> Result<Vec<Peer>> {
    let mut merged: Vec<Peer> = Vec::new();
    for peer in peers {
        let name = &peer.name;
        ensure!(
            name != own_name,
            "--peer {name} is this host: name only other hosts, by their --node-id"
        );
        match merged.iter_mut().find(|known| known.name == *name) {
            Some(known) => {
                ensure!(
                    known.key == peer.key,
                    "--peer {name} has two keys: use the one that zvolt host identity prints there"
                );
                known.addresses.extend(&peer.addresses);
            }
            None => merged.push(peer.clone()),
        }
    }
    Ok(merged)
}

/// Parses `NAME=KEY@ADDRESS`, optionally followed by `:PORT`.
pub fn parse_peer(text: &str) -> Result<Peer, &'static str> {
    let form = "expected NAME=KEY@ADDRESS: the other host's --node-id, what zvolt host identity prints there, and the address of its portal";
    let (name, rest) = text.trim().split_once('=').ok_or(form)?;
    let (key, address) = rest.split_once('@').ok_or(form)?;
    // A key ends with '=', so without a name it is taken for one.
    if !names::is_node_id(name) || key.is_empty() {
        return Err(form);
    }
    let key = key
        .parse::<PublicKey>()
        .ok()
        .filter(PublicKey::is_well_formed);
    let key = key.ok_or(
        "expected as KEY all 60 characters that zvolt host identity prints on the other host",
    )?;
    let bare = address
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
        .unwrap_or(address);
    let address = match bare.parse::<IpAddr>() {
        Ok(ip) => Some(SocketAddr::new(ip, DEFAULT_PORT)),
        Err(_) => address.parse::<SocketAddr>().ok(),
    };
    let address = address
        .filter(|address| !address.ip().is_unspecified() && address.port() != 0)
        .ok_or("expected the other host's IP address after '@': 10.0.0.2, 10.0.0.2:4418 or [fd00::2]:4418")?;
    Ok(Peer {
        name: name.to_owned(),
        key,
        addresses: vec![address],
    })
}

fn parse_rate(text: &str) -> Result<u64, &'static str> {
    let expected = "expected bytes per second from 1K on, as in 500K, 100M or 1.5Gi; for no limit, leave the option out";
    parse_bytes_per_second(text).ok_or(expected)
}

pub fn parse_switch(text: &str) -> Result<bool, &'static str> {
    parse_truth(text).ok_or("expected true or false")
}

/// Treats arbitrary text as the values of these options and those of changed blocks, for the fuzz target `settings`.
#[cfg(debug_assertions)]
pub fn fuzz(text: &str) {
    use super::changed_blocks::parse_address;

    if let Ok(address) = parse_address(text) {
        assert_eq!(parse_address(&format!("[{address}]")), Ok(address));
    }
    if let Ok(rate) = parse_rate(text) {
        assert_eq!(parse_rate(&rate.to_string()), Ok(rate));
    }
    if let Ok(peer) = parse_peer(text) {
        let printed = format!("{}={}@{}", peer.name, peer.key, peer.addresses[0]);
        assert_eq!(parse_peer(&printed), Ok(peer));
    }
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;

    use super::*;
    use crate::serve::options::Standalone;

    /// `THEIRS` and `OURS` in the options stand for keys.
    fn settings(options: &str) -> Result<Option<CopySettings>> {
        let (ours, theirs) = (ServerKey::generate()?, ServerKey::generate()?);
        let line = format!("zvolt standalone --node-id a --portal 10.0.0.1:4420 {options}")
            .replace("=OURS@", &format!("={}@", ours.public()))
            .replace("THEIRS@", &format!("{}@", theirs.public()));
        let matches = crate::cli::command().try_get_matches_from(line.split_whitespace())?;
        let options = Standalone::from_arg_matches(matches.subcommand().unwrap().1)?;
        let config = options.storage.config("a", &options.node.network);
        options
            .copies
            .settings(&config, &options.peers, || Ok(ours))
    }

    #[test]
    fn replica_options_become_the_settings_of_the_agent() {
        assert!(settings("").unwrap().is_none() && settings("--copy-port 0").unwrap().is_none());
        assert!(settings("--copy-port 5000").unwrap().unwrap().links.has_tls);
        assert!(
            !settings("--peer b=THEIRS@10.0.0.2")
                .unwrap()
                .unwrap()
                .awaits_peers
        );
        let options = "--peer b=THEIRS@10.0.0.2:5000,b=THEIRS@[fd00::2] --copy-bandwidth 1.5Gi --copy-tls false";
        let CopySettings { links, peers, .. } = settings(options).unwrap().unwrap();
        assert_eq!(
            (links.bandwidth, links.has_tls, peers.len()),
            (Some(3 << 29), false, 1)
        );
        assert_eq!(format!("{:?}", links.addresses), "[10.0.0.1:4418]");
        assert_eq!(
            format!("{:?}", peers[0].addresses),
            "[10.0.0.2:5000, [fd00::2]:4418]"
        );
    }

    #[test]
    fn replica_options_that_are_wrong_say_what_to_write() {
        for (options, advice) in [
            ("--peer THEIRS@10.0.0.2", "expected NAME=KEY"),
            ("--peer b=AAAA@10.0.0.2", "60 characters"),
            ("--peer b=THEIRS@storage1", "IP address"),
            ("--peer a=THEIRS@10.0.0.2", "is this host"),
            ("--peer b=OURS@10.0.0.2", "the key of this host"),
            ("--peer b=THEIRS@10.0.0.2,b=OURS@10.0.0.3", "two keys"),
            ("--peer b=THEIRS@10.0.0.2 --copy-port 0", "leave out"),
            ("--copy-port 4420", "port for nodes"),
            ("--copy-port 4419 --access closed", "port for nodes"),
            ("--copy-bandwidth 100", "bytes per second"),
            ("--copy-bandwidth 100Mb", "bytes per second"),
        ] {
            let error = settings(options).map(|_| ()).unwrap_err().to_string();
            assert!(error.contains(advice), "{options}: {error}");
        }
    }
}
