//! `zvolt doctor`: checks this machine for problems. It reads the kernel and a few files, changes nothing, and needs
//! neither the driver nor an API server. It contacts one only if the package's agent is set up for it.

mod access;
mod auto_assembled;
mod channel;
mod cluster;
mod imports;
mod kernels;
mod layout;
mod machine;
mod nfs;
mod node;
mod portals;
mod report;
mod space;
mod storage;
mod write_caches;

use std::net::SocketAddr;

use anyhow::Result;
use clap::Args;
use zvolt_kernel::clock;
use zvolt_kernel::preflight::{Finding, Severity};

use super::Exit;
use super::driver::DriverSocket;
use super::machine::Kubelet;
use super::options::parse_portal;
pub(super) use report::describe_elsewhere;

use super::output::{Output, print, print_json};
use crate::serve::roles::{Role, preflight_findings};
#[cfg(debug_assertions)]
pub(crate) use cluster::fuzz_settings;
use machine::Machine;
use report::Report;

/// Options of `zvolt doctor`.
#[derive(Debug, Args)]
pub(super) struct Options {
    /// Role of this machine; can be given twice. Default: agent if the machine has a pool and an NVMe target, otherwise node
    #[arg(long = "role", value_name = "ROLE", value_enum, value_delimiter = ',')]
    roles: Vec<Role>,
    /// Portal of a storage host to try; can be given several times. Portals that this machine is connected to, or
    /// listens on, are always tried
    #[arg(long = "portal", value_name = "ADDR:PORT", value_delimiter = ',', value_parser = parse_portal)]
    portals: Vec<SocketAddr>,
    /// Another TCP port that this machine must reach; can be given several times
    #[arg(long = "port", value_name = "ADDR:PORT", value_delimiter = ',', value_parser = parse_portal)]
    ports: Vec<SocketAddr>,
    /// Like --port, but nothing has to listen there yet, so a refused connection passes
    #[arg(long = "idle-port", value_name = "ADDR:PORT", value_delimiter = ',', value_parser = parse_portal)]
    idle_ports: Vec<SocketAddr>,
    /// Also check that the pools are built for production: redundant, with a fast log, and apart from the operating system
    #[arg(long)]
    production: bool,
    #[command(flatten)]
    kubelet: Kubelet,
    #[command(flatten)]
    socket: DriverSocket,
    /// Output format
    #[arg(long, short, value_enum, default_value = "table")]
    output: Output,
}

pub(super) fn run(options: &Options) -> Result<Exit> {
    let machine = Machine::inspect(options.kubelet.kubelet_dir.clone());
    let roles = match options.roles.is_empty() {
        true => machine.roles(),
        false => options.roles.clone(),
    };
    let probes = portals::probe_all(&machine.portals(&options.portals));
    let mut findings = preflight_findings(&machine.roots, &machine.kubelet_dir, &roles);
    findings.extend(kernels::findings(&machine));
    findings.extend(auto_assembled::findings(&machine));
    findings.extend(unsynchronised_clock());
    let mut cached = Vec::new();
    if roles.contains(&Role::Agent) {
        findings.extend(storage::findings(&machine));
        findings.extend(cluster::findings(&machine));
        cached = write_caches::cached_zvols(&machine);
        findings.extend(write_caches::findings(&machine, &cached));
        if options.production {
            findings.extend(layout::findings(&machine));
        }
    }
    if roles.contains(&Role::Node) {
        findings.extend(node::findings(&machine));
    }
    // Check the channel regardless of the roles: a storage host that has not used a volume yet is not detected as a node.
    let channel = options.socket.channel(&machine.kubelet_dir);
    findings.extend(channel.as_ref().and_then(channel::finding));
    findings.extend(probes.iter().filter_map(portals::PortalProbe::finding));
    findings.extend(portals::check_ports(&options.ports, &options.idle_ports));
    let access = access::check(&machine, &roles);
    findings.extend(access.warnings);
    let mut notes = access.notes;
    if roles.contains(&Role::Node) {
        notes.extend(node::limits_note(&machine));
    }
    let report = Report::new(&machine, roles, probes, cached, findings, notes);
    match options.output {
        Output::Table => print(&report.table())?,
        Output::Json => print_json(&report)?,
    }
    Ok(match report.worst() {
        None => Exit::Success,
        Some(Severity::Warning) => Exit::WARNINGS,
        Some(Severity::Fault) => Exit::FAULTS,
    })
}

fn unsynchronised_clock() -> Option<Finding> {
    // If the state of the clock cannot be read, report nothing.
    let is_unsynchronised = clock::is_synchronised().is_ok_and(|synchronised| !synchronised);
    is_unsynchronised.then(|| {
        Finding::warning(
            "clock",
            "no time service keeps the clock of this machine",
            "certificates are refused when it is far off, and the logs of two hosts cannot be read side by side",
            "timedatectl set-ntp true  # or install chrony",
        )
    })
}
