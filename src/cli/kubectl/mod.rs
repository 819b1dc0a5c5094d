//! `kubectl zvolt`: the commands that this program has when it is started under the name `kubectl-zvolt`. They run on a workstation, and
//! change nothing in the cluster, except for `attach-mode`, `trash` and `trim`.
//!
//! `client` runs kubectl, and `lists` reads objects with it. `cluster` holds what was read. `views`, `problems` and `subject` are pure
//! functions of that. `machines` runs a command in the driver's pods, for `examine` and `bundle`.

mod attach_mode;
mod bundle;
mod client;
mod cluster;
mod examine;
#[cfg(debug_assertions)]
mod fuzz;
mod lists;
mod machines;
mod mounts;
mod objects;
mod patience;
mod ports;
mod problems;
mod production;
mod redact;
mod show;
mod space;
mod subject;
#[cfg(test)]
mod tests;
mod trash;
mod trim;
mod views;
mod wait;

use std::ffi::OsStr;
use std::path::Path;

use anyhow::Result;
use clap::{Args, CommandFactory, Parser, Subcommand};

use super::Exit;
use super::options::parse_namespace;
use super::output::Output;
use client::Kubectl;
#[cfg(debug_assertions)]
pub use fuzz::kubectl as fuzz_kubectl;
use lists::{Scope, Session};
pub(super) use views::{format_age, round_size};

/// The file name under which kubectl looks for the plugin.
const PROGRAM: &str = "kubectl-zvolt";

/// Show zvolt's hosts, pools and volumes in a Kubernetes cluster, and find out what is wrong
#[derive(Debug, Parser)]
#[command(
    name = PROGRAM,
    bin_name = "kubectl zvolt",
    version,
    max_term_width = 100,
    after_help = "\
Without a command, it runs status. Only attach-mode, trim, trash restore and trash purge change
anything. All commands need kubectl, and use its configuration and its login. The rights that they
need are in docs/troubleshooting.md."
)]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    common: Common,
}

/// The options of all commands.
#[derive(Debug, Args)]
struct Common {
    /// Namespace of claims and pods. Default: that of the context; for status and bundle, all namespaces
    #[arg(long, short, global = true, value_name = "NAMESPACE", value_parser = parse_namespace)]
    namespace: Option<String>,
    /// Look at the claims and pods of all namespaces, even if --namespace is given
    #[arg(long, short = 'A', global = true)]
    all_namespaces: bool,
    /// Output format; sizes in JSON are bytes
    #[arg(long, short, global = true, value_enum, default_value = "table")]
    output: Output,
    /// Namespace in which zvolt is installed. Default: search all namespaces for it
    #[arg(long, global = true, value_name = "NAMESPACE", env = "ZVOLT_NAMESPACE", value_parser = parse_namespace)]
    driver_namespace: Option<String>,
    #[command(flatten)]
    kubectl: Kubectl,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show what is wrong in the cluster, with the command to run next, and then a summary
    #[command(after_help = "\
Exit status: 0 nothing is wrong, 1 something is wrong or could not be read.")]
    Status,
    /// List the storage hosts, and whether their agents run
    #[command(alias = "host")]
    Hosts,
    /// List the pools of all storage hosts, with their health and free space
    #[command(alias = "pool")]
    Pools,
    /// Show what holds the space of each pool: run zvolt space on all storage hosts, or on some
    #[command(after_help = "\
Exit status: 1 also when a host could not be asked, 4 there is no such host.")]
    Space(space::Options),
    /// List the volumes, with their claims, sizes, pools and states
    #[command(
        alias = "volume",
        after_help = "\
Examples:
    kubectl zvolt volumes -n shop
    kubectl zvolt volumes -A -o json

Only -A shows volumes that have no claim."
    )]
    Volumes,
    /// Show who has what: the nodes that have access to each volume or wait for it, and their pods
    #[command(alias = "attachment", alias = "admissions")]
    Attachments,
    /// List the snapshots, with their VolumeSnapshots and the claims of which they were taken
    #[command(alias = "snapshot")]
    Snapshots,
    /// List, restore or purge deleted claims and former copies, of all namespaces unless --namespace is given
    #[command(subcommand)]
    Trash(trash::Command),
    /// Explain why a pod or a claim is waiting: run zvolt explain on the nodes and the storage host of its volumes
    #[command(after_help = "\
Examples:
    kubectl zvolt explain pod/web-0 -n shop
    kubectl zvolt explain pvc/data
    kubectl zvolt explain -n shop data
    kubectl zvolt explain pvc-9f4e8c1a-3c75-4d1b-8a57-0d2f6b1f7f10

Exit status: 0 nothing is wrong, 1 something is wrong or a machine could not be asked, 4 there is no
such object, or it has nothing to do with zvolt.")]
    Explain(examine::Explain),
    /// Run zvolt doctor on all nodes and storage hosts, or on some
    #[command(after_help = "\
Examples:
    kubectl zvolt doctor
    kubectl zvolt doctor --production
  kubectl zvolt doctor node0 storage0
    kubectl zvolt doctor pod/web-0 -n shop

Exit status: 0 nothing is wrong, 1 there are warnings or a machine could not be asked, 2 there are
faults, 4 there is no such machine or object.")]
    Doctor(examine::Doctor),
    /// Give the space of deleted files back to the pools now: run zvolt trim on the nodes of the volumes
    #[command(after_help = "\
Examples:
    kubectl zvolt trim pvc/data -n shop
    kubectl zvolt trim -A --request-timeout 30m

A trim that takes longer than --request-timeout goes on.

Exit status: 0 each volume is trimmed or exempt, 1 one was skipped or is still running, 4 there is no
such object.")]
    Trim(trim::Options),
    /// Wait until a drained node has released its volumes, so that it can be switched off
    #[command(after_help = "\
Example:
  kubectl drain node0 --ignore-daemonsets --delete-emptydir-data && kubectl zvolt wait node0

Exit status: 1 the time is up, 4 there is no such node.")]
    Wait(wait::Options),
    /// Change between direct attach and the attacher while pods run
    #[command(after_help = "\
Examples:
  kubectl zvolt attach-mode direct --chart deploy/chart
  kubectl zvolt attach-mode attacher --chart deploy/chart \\
    --restart-kubelet 'ssh root@$NODE systemctl restart kubelet'

Needs helm, and the rights to upgrade the release. If it is interrupted, run it again.")]
    AttachMode(attach_mode::Options),
    /// Collect versions, objects, Events, logs, checks and traces in an archive for a bug report, without secrets
    #[command(after_help = "\
Examples:
    kubectl zvolt bundle
    kubectl zvolt bundle report.tar.gz --node node0 --node storage0

A part that cannot be collected is listed in missing.txt in the archive, and does not stop the others.
The archive contains the names and addresses of your machines, namespaces, claims and pods.")]
    Bundle(bundle::Options),
}

impl Common {
    fn connect(&self) -> Result<Session<'_>> {
        Session::open(&self.kubectl, self.driver_namespace.as_deref())
    }

    /// The namespaces that the command line names, or else all.
    fn scope_or_all(&self) -> Scope {
        match &self.namespace {
            Some(namespace) if !self.all_namespaces => Scope::Namespace(namespace.clone()),
            _ => Scope::All,
        }
    }

    /// The namespaces that `kubectl get` would use.
    fn scope(&self) -> Scope {
        match self.namespace.is_some() || self.all_namespaces {
            true => self.scope_or_all(),
            false => Scope::Namespace(self.kubectl.default_namespace()),
        }
    }
}

/// Whether the program was started as the plugin. The file of a release has the version after the name.
pub(super) fn is_started_as(program: &OsStr) -> bool {
    let name = Path::new(program).file_name().unwrap_or_default();
    name.as_encoded_bytes().starts_with(PROGRAM.as_bytes())
}

/// The definition of the command line, for its manual pages and its reference.
pub(super) fn command() -> clap::Command {
    Cli::command()
}

/// Parses the command line and runs its command.
pub(super) fn run() -> Exit {
    let Cli { command, common } = Cli::parse();
    let outcome = match command.unwrap_or(Command::Status) {
        Command::Status => show::status(&common),
        Command::Hosts => show::hosts(&common),
        Command::Pools => show::pools(&common),
        Command::Space(options) => space::run(&common, &options),
        Command::Volumes => show::volumes(&common),
        Command::Attachments => show::attachments(&common),
        Command::Snapshots => show::snapshots(&common),
        Command::Trash(command) => trash::run(&common, &command),
        Command::Explain(options) => examine::explain(&common, &options),
        Command::Doctor(options) => examine::doctor(&common, &options),
        Command::Trim(options) => trim::run(&common, &options),
        Command::Wait(options) => wait::run(&common, &options),
        Command::AttachMode(options) => attach_mode::run(&common, &options),
        Command::Bundle(options) => bundle::run(&common, &options),
    };
    outcome.unwrap_or_else(|error| {
        eprintln!("kubectl zvolt: {error:#}");
        match error.downcast_ref() {
            Some(subject::Error::Invalid(_)) => Exit::Usage,
            Some(subject::Error::NotFound(_)) => Exit::NotFound,
            Some(subject::Error::Undecided(_)) | None => Exit::Failed,
        }
    })
}
