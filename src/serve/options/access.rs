//! The options that say who may connect to a storage host, and where a node gets its tickets.

use std::path::PathBuf;

use clap::Args;

use super::values::parse_directory;
use crate::agent::AccessSettings;
use crate::model::host_access::AccessLevel;
use crate::node::link::keys::TicketSource;

/// Options of a storage host.
#[derive(Debug, Args)]
pub struct AccessOptions {
    /// Who may connect. closed: each node needs its own key, which it fetches from this host, and NFS answers only the node's addresses.
    /// tls: block volumes also use TLS, which needs tlshd. open: a node's name is enough. The value can change while volumes are in
    /// use. Nodes need --tickets or --tickets-from. Default: open, and no keys are served
    #[arg(long, value_name = "open|closed|tls", env = "ZVOLT_ACCESS", value_parser = parse_level)]
    access: Option<AccessLevel>,
    /// TCP port on which nodes fetch their keys, on each portal's address
    #[arg(long, value_name = "PORT", default_value_t = 4419, env = "ZVOLT_ACCESS_PORT", value_parser = clap::value_parser!(u16).range(1..))]
    access_port: u16,
    /// TCP port for --access tls, on each portal's address. Volumes that are encrypted at rest use the next port
    #[arg(long, value_name = "PORT", default_value_t = 4424, env = "ZVOLT_ACCESS_TLS_PORT", value_parser = clap::value_parser!(u16).range(1..65535))]
    access_tls_port: u16,
    /// Any text, such as a date. Whenever it changes, all nodes get new keys, without a pause of I/O
    #[arg(
        long,
        value_name = "TEXT",
        env = "ZVOLT_ACCESS_ROTATION",
        requires = "access"
    )]
    access_rotation: Option<String>,
}

impl AccessOptions {
    pub fn settings(self) -> AccessSettings {
        AccessSettings {
            mode: self.access,
            port: self.access_port,
            tls_port: self.access_tls_port,
            rotation: self.access_rotation.unwrap_or_default(),
        }
    }
}

fn parse_level(text: &str) -> Result<AccessLevel, &'static str> {
    let mut levels = [AccessLevel::Open, AccessLevel::Closed, AccessLevel::Tls].into_iter();
    levels
        .find(|level| text.eq_ignore_ascii_case(level.as_str()))
        .ok_or("expected open, closed or tls")
}

/// Options of a node.
#[derive(Debug, Args)]
pub struct TicketOptions {
    /// Folder with this node's tickets for closed standalone hosts, one file each, as `zvolt access grant` prints them. Changes apply
    /// without a restart
    #[arg(long, value_name = "DIR", env = "ZVOLT_TICKETS", value_parser = parse_directory)]
    tickets: Option<PathBuf>,
    /// Get the tickets for the closed hosts of a cluster from its controller. The folder has the files `address`, `key` and `token`, as
    /// for --channel
    #[arg(long, value_name = "DIR", env = "ZVOLT_TICKETS_FROM", value_parser = parse_directory, conflicts_with = "tickets")]
    tickets_from: Option<PathBuf>,
}

impl TicketOptions {
    pub fn source(&self, network_domain: Option<String>) -> Option<TicketSource> {
        let controller = self
            .tickets_from
            .clone()
            .map(|folder| TicketSource::Controller(folder, network_domain));
        controller.or(self.tickets.clone().map(TicketSource::Files))
    }
}
