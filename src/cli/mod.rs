//! The command line. Each command has a module, and related commands share one.

mod access;
mod adopt;
mod bench;
mod by_hand;
pub(crate) mod check;
mod context;
mod doctor;
mod driver;
mod explain;
mod forget;
mod holders;
mod host;
mod import;
mod kubectl;
mod machine;
mod manuals;
mod openbao_policy;
mod options;
mod orphans;
mod output;
mod pool;
#[cfg(test)]
mod reference;
mod served;
mod space;
mod store_options;
mod subject;
mod trace;
mod trash;
mod trim;
mod volume;
mod volumes;
mod waterfall;
mod write_cache;

use std::io;
use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};
use tokio::runtime::Runtime;

use crate::agent::{FLUSH_HELPER, KEY_HELPER, run_flush_helper, run_key_helper};
use crate::model::parameters;
use crate::node::trim::{TRIM_HELPER, run_trim_helper};
use crate::serve;
use crate::telemetry;
#[cfg(debug_assertions)]
pub(crate) use doctor::fuzz_settings;
#[cfg(debug_assertions)]
pub use kubectl::fuzz_kubectl;

/// The exit status of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Exit {
    /// The command succeeded, and found nothing wrong.
    Success = 0,
    /// The command failed, or found something wrong.
    Failed = 1,
    /// The command line is wrong: the status that clap uses, too.
    Usage = 2,
    /// This machine lacks something that the driver needs.
    Preflight = 3,
    /// The volume, path or device that was asked about is not on this machine.
    NotFound = 4,
}

impl Exit {
    /// `doctor` has found warnings and no faults.
    const WARNINGS: Self = Self::Failed;
    /// `doctor` has found faults.
    const FAULTS: Self = Self::Usage;

    fn success_if(is_fine: bool) -> Self {
        if is_fine { Self::Success } else { Self::Failed }
    }
}

/// A CSI driver for bare metal: ZFS volumes over NVMe/TCP, straight through the kernel.
#[derive(Debug, Parser)]
#[command(
    name = "zvolt",
    version,
    max_term_width = 100,
    after_help = "\
Exit status: 0 success, 1 failure, 2 wrong usage, 3 this machine lacks something that the driver
needs (the message says what to do), 4 the volume is not on this machine.

Environment: the options of standalone, controller, agent and node can be set by variables, which
their help names. RUST_LOG filters the log (for example RUST_LOG=zvolt=debug)."
)]
struct Cli {
    /// Format of log lines
    #[arg(
        long,
        global = true,
        value_enum,
        default_value = "text",
        env = "ZVOLT_LOG_FORMAT"
    )]
    log_format: telemetry::Format,
    #[command(subcommand)]
    command: Command,
}

const STANDALONE: &str = "\
Example, on the storage host:
    zvolt standalone --node-id storage0 --portal 10.0.0.1:4420 --portal '[fd00::1]:4420'

Needs root, ZFS, and the kernel modules nvmet, nvmet-tcp and nvme-tcp.";

const CONTROLLER: &str = "\
Example, next to the CSI sidecars:
    zvolt controller --namespace zvolt-system --endpoint unix:///run/zvolt/controller.sock

    zvolt trace --endpoint unix:///run/zvolt/controller.sock

Needs no root. The cluster must have zvolt's custom resource definitions, and grant the rights that
the chart gives to the service account zvolt-controller. Any number of controllers may serve one
namespace.";

#[derive(Debug, Subcommand)]
enum Command {
    /// Run controller, agent and node in one process with an embedded store, without Kubernetes
    #[command(after_help = STANDALONE, after_long_help = format!("{STANDALONE}\n\n{}", parameters::help()))]
    Standalone(Box<serve::options::Standalone>),
    /// Run the controller of a cluster: it answers the CSI sidecars and writes the desired state to the Kubernetes API
    #[command(after_help = CONTROLLER, after_long_help = format!("{CONTROLLER}\n\n{}", parameters::help()))]
    Controller(serve::options::Controller),
    /// Run the agent of a storage host in a cluster: it creates, exports and deletes the volumes of the host's pools
    #[command(after_help = "\
Example, on every storage host:
    zvolt agent --node-id storage0 --portal 10.0.0.1:4420 --namespace zvolt-system --kubeconfig /etc/zvolt/agent.kubeconfig

    zvolt trace --endpoint unix:///run/zvolt/agent.sock

Needs root, ZFS, and the kernel modules nvmet and nvmet-tcp. The cluster must have zvolt's custom
resource definitions, and grant the rights that the chart gives to the service account zvolt-agent.
Run one agent per host.")]
    Agent(Box<serve::options::Agent>),
    /// Run the node service on a machine that uses volumes: it attaches, mounts and publishes them
    #[command(after_help = "\
Example, on every machine that uses volumes:
    zvolt node --node-id node0 --endpoint unix:///run/zvolt/csi.sock

Needs root and the kernel module nvme-tcp.")]
    Node(serve::options::NodeCommand),
    /// Wait for a signal, in the pod that guards a storage host
    #[command(hide = true)]
    Guard,
    /// Rebuild or update the Volume and Snapshot objects from this host's pools. Use it after losing a cluster, moving a pool or
    /// running zpool reguid, or to switch to a replica
    #[command(after_help = "\
Examples, on the storage host:
    zvolt adopt --namespace zvolt-system --kubeconfig /root/.kube/config
    zvolt adopt --namespace zvolt-system --yes
    zvolt adopt --namespace zvolt-system --storage-class zvolt --output persistent-volumes | kubectl apply -f -

Without --yes it only prints what it would do. It reads ZFS and writes objects. It changes nothing on
a pool, except the properties of replicas that --replica adopts. Needs root, ZFS, and the right to
create Volumes: an administrator of the cluster has it, the agent does not.

Exit status: 1 also when a zvol cannot be adopted.")]
    Adopt(adopt::Options),
    /// Import an existing zvol or dataset as a volume
    Import(import::Options),
    /// List pools and their storage hosts, or move a pool to another host while pods use it
    Pool(pool::Options),
    /// List the replicas of volumes, fail over to them, or move a volume to another pool
    Volume(volume::Options),
    /// List, restore or purge the deleted volumes and former copies that this storage host keeps
    Trash(trash::Options),
    /// Drain a storage host, or print the key by which its peers know it
    Host(host::Options),
    /// Give or take a node's ticket for a closed standalone host, or show how closed that host is
    #[command(after_help = access::HELP)]
    Access(access::Options),
    /// Print the OpenBao policy that allows the encryption keys of one pool, and no others
    #[command(after_help = openbao_policy::HELP)]
    OpenbaoPolicy(openbao_policy::Options),
    /// Show the last operations of a running zvolt process, and how long each step took
    #[command(after_help = "\
Examples:
    zvolt trace
    zvolt trace pvc-9f4e8c1a-3c75-4d1b-8a57-0d2f6b1f7f10 --output json
    zvolt trace --overhead")]
    Trace(trace::Options),
    /// Check this machine for problems, and print how to fix them; the driver need not run
    #[command(after_help = "\
Examples:
    zvolt doctor
    zvolt doctor --portal 10.0.0.1:4420
    zvolt doctor --output json

Needs root, and changes nothing. docs/troubleshooting.md says what it checks.

Exit status: 0 nothing is wrong, 1 warnings only, 2 faults, or wrong usage.")]
    Doctor(doctor::Options),
    /// Check StorageClasses, VolumeAttributesClasses and Nomad volume files before you apply them, and convert the classes of other drivers
    #[command(after_help = check::HELP)]
    Check(check::Options),
    /// Measure how long this machine takes to attach and mount a volume, with the driver and with bare system calls. With --io,
    /// measure commits, reads and writes
    #[command(after_help = "\
Examples, on the storage host, and on a node that the volume is attached to:
    zvolt bench pvc-9f4e8c1a-3c75-4d1b-8a57-0d2f6b1f7f10
    kubectl get volumeattachment csi-5e… -o json | zvolt bench pvc-9f4e8c1a-3c75-4d1b-8a57-0d2f6b1f7f10 --context -

The volume is mounted and unmounted many times: name one that nothing uses. The driver must be
running. Needs root and udevadm. bench/README.md explains what is measured.

Examples of --io, as root on a storage host, and as any user in a pod that has a volume at /data:
    zvolt bench --io --pool tank
    zvolt bench --io --path /data --size 4Gi --duration 30s

--io writes only to scratch zvols or a scratch file, and removes them. Its load slows down the pool's
other volumes. RATIO is the time relative to an export by hand, so lower is better.
docs/performance.md explains the figures.")]
    Bench(bench::Options),
    /// Print the completion script of a shell
    #[command(after_help = "\
Example:
    zvolt completions bash > /etc/bash_completion.d/zvolt")]
    Completions(manuals::Completions),
    /// Write manual pages, one for each command
    #[command(after_help = "\
Example:
    zvolt man /usr/local/share/man/man1")]
    Man(manuals::Man),
    /// List the volumes that this machine's kernel knows about; needs neither the driver nor an API server
    #[command(after_help = "\
Examples:
    zvolt volumes
    zvolt volumes --output json | jq '.volumes[] | select(.reason)'

On a storage host it also lists the volumes of its pools, and the nodes that may connect to them.
STATE is the first problem that zvolt explain would report. Needs root.")]
    Volumes(volumes::Options),
    /// Show what holds the space of this host's pools: volumes, reservations, snapshots, replicas, the trash and other data
    #[command(after_help = space::HELP)]
    Space(space::Options),
    /// Explain why a pod is waiting: check each link between the zvol and the pod that is visible from this machine
    #[command(after_help = "\
Examples, on the node of the pod and on the storage host:
    zvolt explain pvc-9f4e8c1a-3c75-4d1b-8a57-0d2f6b1f7f10
    zvolt explain /var/lib/kubelet/pods/0b5c51c7-6d0c-4f0e-8f0a-3f2d8f6c9a11
    zvolt explain /dev/nvme0n1 --output json

Needs root, and neither the driver nor an API server.

Exit status: 0 all links are fine, 1 a link is broken, 4 the volume is not on this machine.")]
    Explain(explain::Options),
    /// Show what keeps a volume busy: processes, mounts in containers, LVM, device-mapper, md, loop devices and swap
    #[command(after_help = "\
Examples:
    zvolt holders pvc-9f4e8c1a-3c75-4d1b-8a57-0d2f6b1f7f10
    zvolt holders /dev/zd16

Needs root and, in a container, the host's PID namespace. The mounts that kubelet asked for are not
listed.

Exit status: 0 nothing holds it, 1 something does, 4 the volume is not on this machine.")]
    Holders(holders::Options),
    /// Do by hand what NodeStageVolume does: connect a volume and mount it, in the same steps as the driver
    #[command(after_help = "\
Examples, on the storage host, and on a node that the volume is attached to:
    zvolt attach pvc-9f4e8c1a-3c75-4d1b-8a57-0d2f6b1f7f10 --read-only
    kubectl get volumeattachment csi-5e… -o json | zvolt attach pvc-9f4e8c1a-3c75-4d1b-8a57-0d2f6b1f7f10 /mnt --context -

For rescue work: needs neither the driver nor an API server. While the volume is mounted on its storage
host, the agent allows no node to connect to it. This command cannot give a node access to a volume:
only the controller can. Needs root.")]
    Attach(by_hand::Attach),
    /// Do by hand what NodePublishVolume does: bind-mount an attached volume to another path
    #[command(after_help = "\
Example, after zvolt attach:
    zvolt publish pvc-9f4e8c1a-3c75-4d1b-8a57-0d2f6b1f7f10 /srv/data --read-only")]
    Publish(by_hand::Publish),
    /// Do by hand what NodeUnpublishVolume does: unmount a volume from a path
    #[command(after_help = "\
Example:
    zvolt unpublish pvc-9f4e8c1a-3c75-4d1b-8a57-0d2f6b1f7f10 /srv/data")]
    Unpublish(by_hand::Unpublish),
    /// Do by hand what NodeUnstageVolume does: unmount a volume and disconnect it
    #[command(after_help = "\
Example:
    zvolt detach pvc-9f4e8c1a-3c75-4d1b-8a57-0d2f6b1f7f10

The command refuses while a pod uses the volume. No written data is lost.")]
    Detach(by_hand::Detach),
    /// Find unused mounts, directories, connections and exports that volumes have left behind on this machine
    #[command(after_help = "\
Examples:
    zvolt orphans
    zvolt orphans --fix

--fix removes the leftovers with the driver's own calls, which refuse to remove anything that is in use.
It never deletes data. Needs root.

Exit status: 0 nothing is left over, 1 something is.")]
    Orphans(orphans::Options),
    /// Give the space of deleted files back to the pool now, for volumes that are mounted on this node
    #[command(after_help = "\
Examples:
    zvolt trim
    zvolt trim pvc-9f4e8c1a-3c75-4d1b-8a57-0d2f6b1f7f10

The node's driver does the work. Needs root.

Exit status: 0 each volume is trimmed or exempt, 1 one was skipped or is still running.")]
    Trim(trim::Options),
}

/// The definition of the command line, for its completions, manual pages and tests.
pub fn command() -> clap::Command {
    Cli::command()
}

/// Parses the command line and runs its command.
pub fn run() -> ExitCode {
    if kubectl::is_started_as(&std::env::args_os().next().unwrap_or_default()) {
        return exit(kubectl::run());
    }
    // Agents and nodes run this binary as their helpers.
    match std::env::args_os().nth(1) {
        Some(word) if word == KEY_HELPER => return run_key_helper(),
        Some(word) if word == FLUSH_HELPER => return run_flush_helper(),
        Some(word) if word == TRIM_HELPER => return run_trim_helper(),
        _ => {}
    }
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => {
            // Printing fails only when the output is closed, and then there is nowhere to report the failure.
            let _ = error.print();
            return exit(if error.use_stderr() {
                Exit::Usage
            } else {
                Exit::Success
            });
        }
    };
    if let Command::Standalone(_) | Command::Controller(_) | Command::Agent(_) | Command::Node(_) =
        cli.command
    {
        telemetry::start_logging(cli.log_format);
    }
    let outcome = match cli.command {
        Command::Standalone(options) => serve::standalone(*options).map(served::report),
        Command::Controller(options) => serve::controller(options).map(served::report),
        Command::Agent(options) => serve::agent(*options).map(served::report),
        Command::Node(options) => serve::node(options).map(served::report),
        Command::Guard => serve::guard().map(served::report),
        Command::Adopt(options) => adopt::run(&options),
        Command::Import(options) => import::run(&options),
        Command::Pool(options) => pool::run(&options),
        Command::Volume(options) => volume::run(&options),
        Command::Trash(options) => trash::run(&options),
        Command::Host(options) => host::run(&options),
        Command::Access(options) => access::run(&options),
        Command::OpenbaoPolicy(options) => openbao_policy::run(&options).map(|()| Exit::Success),
        Command::Trace(options) => trace::run(&options).map(|()| Exit::Success),
        Command::Doctor(options) => doctor::run(&options),
        Command::Check(options) => check::run(&options),
        Command::Bench(options) => bench::run(&options).map(|()| Exit::Success),
        Command::Completions(options) => {
            manuals::print_completions(&options).map(|()| Exit::Success)
        }
        Command::Man(options) => manuals::write_pages(&options).map(|()| Exit::Success),
        Command::Volumes(options) => volumes::run(&options),
        Command::Space(options) => space::run(&options),
        Command::Explain(options) => explain::run(&options),
        Command::Holders(options) => holders::run(&options),
        Command::Attach(options) => by_hand::attach(&options),
        Command::Publish(options) => by_hand::publish(&options),
        Command::Unpublish(options) => by_hand::unpublish(&options),
        Command::Detach(options) => by_hand::detach(&options),
        Command::Orphans(options) => orphans::run(&options),
        Command::Trim(options) => trim::run(&options),
    };
    exit(outcome.unwrap_or_else(|error| {
        eprintln!("zvolt: {error:#}");
        Exit::Failed
    }))
}

fn exit(code: Exit) -> ExitCode {
    ExitCode::from(code as u8)
}

/// A runtime for commands that make a few calls and end.
fn current_thread_runtime() -> io::Result<Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_definition_of_the_command_line_is_consistent() {
        command().debug_assert();
    }

    fn parse(line: &str) -> Result<Cli, clap::Error> {
        Cli::try_parse_from(line.split_whitespace())
    }

    #[test]
    fn standalone_requires_a_portal_and_accepts_several() {
        let cli = parse("zvolt standalone --node-id s0 --portal 10.0.0.1:4420 --portal [fd00::1]:4420 --store /s").unwrap();
        let Command::Standalone(options) = cli.command else {
            panic!("standalone")
        };
        assert_eq!(options.storage.portals.len(), 2);
        assert!(parse("zvolt standalone --node-id s0").is_err());
        assert!(parse("zvolt standalone --node-id s0 --portal 10.0.0.1").is_err());
        assert!(
            parse("zvolt standalone --node-id s0 --portal 0.0.0.0:4420").is_err(),
            "no node can connect to the unspecified address"
        );
    }

    #[test]
    fn controller_and_agent_require_a_namespace_and_accept_no_store_directory() {
        let cli = parse("zvolt controller --namespace zvolt --consumer n0,n1").unwrap();
        let Command::Controller(options) = cli.command else {
            panic!("controller")
        };
        assert_eq!(options.consumers.consumers, ["n0", "n1"]);
        assert_eq!(options.cluster.kubeconfig, None);
        let cli = parse(
            "zvolt agent --node-id s0 --portal 10.0.0.1:4420 --namespace zvolt --kubeconfig /k",
        );
        let Command::Agent(options) = cli.unwrap().command else {
            panic!("agent")
        };
        assert_eq!(options.cluster.namespace, "zvolt");
        for bad in [
            "zvolt controller",
            "zvolt controller --namespace zvolt --store /s",
            "zvolt controller --namespace zvolt --portal 10.0.0.1:4420",
            "zvolt agent --node-id s0 --portal 10.0.0.1:4420",
            "zvolt agent --node-id s0 --namespace zvolt",
            "zvolt agent --portal 10.0.0.1:4420 --namespace zvolt --consumer n0",
            "zvolt node --node-id n --namespace zvolt",
            "zvolt standalone --node-id s0 --portal 10.0.0.1:4420 --namespace zvolt",
        ] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn hosts_accept_a_network_domain_and_the_controller_accepts_topology() {
        let domain_of = |line: &str| match parse(line).unwrap().command {
            Command::Standalone(options) => options.node.network.network_domain,
            Command::Agent(options) => options.network.network_domain,
            Command::Node(options) => options.node.network.network_domain,
            _ => panic!("{line}"),
        };
        for line in [
            "zvolt standalone --node-id s0 --portal 10.0.0.1:4420",
            "zvolt agent --node-id s0 --portal 10.0.0.1:4420 --namespace zvolt",
            "zvolt node --node-id n0",
        ] {
            assert_eq!(domain_of(line), None);
            let line = format!("{line} --network-domain Rack_1.a");
            assert_eq!(domain_of(&line).as_deref(), Some("Rack_1.a"));
        }
        for (line, expected) in [
            ("zvolt controller --namespace zvolt", false),
            ("zvolt controller --namespace zvolt --topology", true),
        ] {
            let Command::Controller(options) = parse(line).unwrap().command else {
                panic!("controller")
            };
            assert_eq!(options.topology, expected);
        }
    }

    #[test]
    fn invalid_options_are_refused() {
        for bad in [
            "zvolt controller --namespace a/b",
            "zvolt controller --namespace ..",
            "zvolt controller --namespace A",
            "zvolt controller --namespace a?watch=true",
            "zvolt controller --namespace n --kubeconfig relative",
            "zvolt controller --namespace n --kubeconfig /a/../b",
            "zvolt controller --namespace n --kubeconfig /a/",
            "zvolt controller --namespace n --endpoint tcp://1.2.3.4:5",
            "zvolt controller --namespace n --consumer=",
            "zvolt controller --namespace n --rpc-timeout 0",
            "zvolt agent --node-id= --portal 10.0.0.1:1 --namespace n",
            "zvolt agent --node-id s --portal 0.0.0.0:1 --namespace n",
            "zvolt agent --node-id s --portal 10.0.0.1:1 --namespace n --parallel 0",
            "zvolt node --node-id=",
            "zvolt node --node-id n --endpoint tcp://1.2.3.4:5",
            "zvolt node --node-id n --kubelet-dir relative",
            "zvolt node --node-id n --kubelet-dir /a/../b",
            "zvolt node --node-id n --keep-alive-tmo 0",
            "zvolt controller --namespace n --failover-after 60",
            "zvolt controller --namespace n --direct-attach :9813 --failover-after 29",
            "zvolt node --node-id n --rpc-timeout 0",
            "zvolt node --node-id n --fast-io-fail-tmo -2",
            "zvolt node --portal 10.0.0.1:1",
            "zvolt node --node-id n --kubelet-registration relative",
            "zvolt node --node-id n --kubelet-registration /a/../b",
            "zvolt node --node-id n --healthz 127.0.0.1",
            "zvolt node --node-id n --network-domain a/b",
            "zvolt node --node-id n --network-domain -a",
            "zvolt node --node-id n --network-domain=",
            "zvolt agent --node-id s --portal 10.0.0.1:1 --namespace n --network-domain a=b",
            "zvolt controller --namespace n --network-domain a",
            "zvolt node --node-id n --topology",
            "zvolt controller --namespace n --kubelet-registration /r",
            "zvolt trace ../x",
            "zvolt volume move a",
            "zvolt volume move a --to tank --cancel",
            "zvolt volume failover --yes",
            "zvolt volume failover a --all-of s",
            "zvolt adopt --store /s --namespace n",
            "zvolt adopt --store /s --kubeconfig /k",
            "zvolt adopt tank/csi",
            "zvolt adopt --node-id=",
            "zvolt adopt --storage-class A/b",
        ] {
            assert!(parse(bad).is_err(), "{bad}");
        }
        let cli = parse("zvolt node --node-id n --fast-io-fail-tmo -1 --nr-io-queues 0").unwrap();
        let Command::Node(options) = cli.command else {
            panic!("node")
        };
        assert_eq!(
            options.node.config().nr_io_queues,
            None,
            "0 leaves it to the kernel"
        );
    }
}
