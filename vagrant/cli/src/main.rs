//! `cargo lab`: the lab's command line.

#![allow(
    clippy::disallowed_methods,
    reason = "the lab runs the host's tools and waits for machines; the driver's rules are not its own"
)]

mod bench;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::IsTerminal;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use clap::{Args, Parser, Subcommand, ValueEnum};
use serde::Serialize;
use zvolt_lab::control::{self, Request, State};
use zvolt_lab::folders::run_dir;
use zvolt_lab::kubernetes::cluster::{self, Cluster};
use zvolt_lab::kubernetes::test_groups::given_driver_or;
use zvolt_lab::machine::machines_that_fit;
use zvolt_lab::{
    Lab, Started, chart, demo, forecast, keeper, machines, remove_stale, test_programs, vagrant,
};
use zvolt_lab_cli::tiers::{self, Scope, Tier};
use zvolt_release::container;
use zvolt_release::program::Profile;
use zvolt_support::{cache, cleanup, progress};

#[derive(Parser)]
#[command(
    name = "cargo lab",
    bin_name = "cargo lab",
    version,
    about = "Virtual machines with real kernels and ZFS, for the demo and the tests",
    long_about = "Virtual machines with real kernels and ZFS, for the demo and the tests.\n\n\
                  The first start takes some 15 minutes on two cores, because it builds the machines' disk image: Debian 13 \
                  with ZFS. It is kept in ~/.cache/zvolt-lab, so that later starts take a few minutes. Programs that are \
                  missing on this host are installed by apt, as root or by `sudo -n`.",
    after_help = "Environment:\n  \
                  ZVOLT_LAB_RUN     run folder of the lab (default: one for each user); several labs can run at once\n  \
                  ZVOLT_LAB_ACCEL   kvm, tcg or icount (a clock that counts instructions), instead of trying\n  \
                  ZVOLT_LAB_MIRROR  Debian mirror to build the image from\n  \
                  ZVOLT_LAB_SYSTEM  the machines' system: debian-13 (the default), debian-12 or debian-13-backports\n  \
                  ZVOLT_LAB_ATTACH  per-volume: the driver's tests create such volumes, unless a test needs another kind\n  \
                  ZVOLT_K8S_ATTACH  attacher: the tests with real kubelets use that mode instead of direct attach\n  \
                  ZVOLT_K8S_PROGRAM the driver for tier k8s, `bench pods`, `copies` and `scale`, instead of one that is built\n\n\
                  Exit status: 0 done; 1 failed, or a test failed or did not run; 2 wrong usage;\n\
                  128+N ended by signal N after cleaning up. `ssh` ends with its command's own status."
)]
struct Cli {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Start the machines and leave them running
    #[command(
        after_help = "Examples:\n  cargo lab up\n  cargo lab up --nodes 3\n  cargo lab up --kubernetes\n  ZVOLT_LAB_RUN=/tmp/lab2 cargo lab up"
    )]
    Up {
        #[command(flatten)]
        size: Size,
        #[command(flatten)]
        output: Output,
    },
    /// Show the machines that run
    #[command(after_help = "Example:\n  cargo lab status --output json")]
    Status {
        #[command(flatten)]
        output: Output,
    },
    /// Open a shell on a machine, or run one command there
    #[command(
        after_help = "Examples:\n  cargo lab ssh node0\n  cargo lab ssh storage0 zpool status"
    )]
    Ssh {
        /// Name of the machine
        host: String,
        /// Command and its arguments; without one, a shell is opened
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        command: Vec<String>,
    },
    /// Stop the machines and remove every trace of them
    #[command(after_help = "Example:\n  cargo lab down")]
    Down,
    /// Create a volume, use it on two machines one after the other, and show how long each step takes
    #[command(
        after_help = "Uses the machines that run. If there are none, it starts three, which end with it.\n\n\
                      Examples:\n  cargo lab demo\n  cargo lab demo --output json"
    )]
    Demo {
        #[command(flatten)]
        output: Output,
    },
    /// Run the tests that every change must pass, one tier, or all
    #[command(
        after_help = "Tests that need machines use those that run. If there are none, they start some, which end with them.\n\n\
                      Examples:\n  cargo lab test\n  cargo lab test --all\n  cargo lab test vm rule_04\n  cargo lab test --list --output json"
    )]
    Test {
        /// Run only this tier
        tier: Option<Tier>,
        /// Run or show only tests that have this in their name; tiers vm and k8s take several, with commas between them
        name_filter: Option<String>,
        /// Run every test of every tier, which takes hours. A run that was stopped or has failed goes on where it was, if no file has
        /// changed
        #[arg(long, conflicts_with = "tier")]
        all: bool,
        /// Show the names of the tests, and run none
        #[arg(long)]
        list: bool,
        #[command(flatten)]
        output: Output,
    },
    /// Measure how long it takes to publish a volume: by the driver, by bare system calls and by child processes
    #[command(
        args_conflicts_with_subcommands = true,
        after_help = "Prints one line for each figure: ok or short, name, value, bar, 95 % interval. Writes report.json, report.md and plots.\n\n\
                      Examples:\n  cargo lab bench --quick\n  cargo lab bench --publish\n\n\
                      Exit status: 0 all bars are met; 1 one is not met, or something could not be measured."
    )]
    Bench(bench::Options),
    /// Build the driver's container images, and list what is in them
    #[command(
        after_help = "The same program and packages give the same digests. `cargo lab clean` removes the packages from the \
                      cache, so that the next build fetches the newest.\n\n\
                      Examples:\n  cargo lab image --push registry.example.com/team\n  cargo lab image\n  ctr --namespace k8s.io images import target/image/zvolt-0.2.0.oci.tar"
    )]
    Image {
        /// Folder for the images
        #[arg(long, value_name = "DIR", default_value = "target/image")]
        folder: PathBuf,
        /// Push the images to this HOST/PATH, and print the command that installs them. Write http://HOST for a registry without TLS
        #[arg(long, value_name = "REGISTRY")]
        push: Option<container::Registry>,
        /// How much to optimise the driver
        #[arg(long, default_value = "quick")]
        profile: Profile,
        #[command(flatten)]
        output: Output,
    },
    /// Build the files of a release: packages, the program alone, container images, bills of materials, checksums
    #[command(
        after_help = "The same source gives the same files.\n\nExample:\n  cargo lab release --folder target/dist"
    )]
    Release {
        /// Folder for the files
        #[arg(long, value_name = "DIR", default_value = "target/dist")]
        folder: PathBuf,
        #[command(flatten)]
        output: Output,
    },
    /// Make a box for Vagrant of the machines' disk image
    #[command(
        after_help = "Example:\n  cargo lab box && cd vagrant && vagrant up && vagrant ssh storage0"
    )]
    Box {
        /// Folder for the box
        #[arg(long, value_name = "DIR", default_value = "target/box")]
        folder: PathBuf,
        /// Ignored, because the cluster needs only the box
        #[arg(long, hide = true)]
        kubernetes: bool,
    },
    /// Write the plain manifests in deploy/install and deploy/manifests from the chart in deploy/chart
    #[command(after_help = "Example:\n  cargo lab manifests")]
    Manifests,
    /// Remove the machines' disk image and all else that is cached
    #[command(after_help = "Example:\n  cargo lab clean")]
    Clean,
    /// Run the keeper process of a lab
    #[command(hide = true)]
    Keep { plan: String },
    /// Run the supervisor of a lab's cluster
    #[command(hide = true)]
    Supervise,
    /// Start the cluster on the machines of vagrant/kubernetes
    #[command(hide = true)]
    VagrantCluster {
        ssh_config: PathBuf,
        driver: PathBuf,
    },
}

#[derive(Args)]
struct Size {
    /// Number of storage hosts, each with a pool `tank`
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(0..=9))]
    storage: u8,
    /// Number of nodes, which use the volumes
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(0..=9))]
    nodes: u8,
    /// Also start Kubernetes with each machine as a node, and install zvolt on it
    #[arg(long, conflicts_with = "storage")]
    kubernetes: bool,
}

#[derive(Args)]
struct Output {
    /// How to print data on standard output
    #[arg(short, long, default_value = "text")]
    output: Format,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Format {
    Text,
    Json,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let outcome = run(cli.verb);
    cleanup::wait_if_interrupted();
    match outcome {
        Ok(code) => code,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(verb: Verb) -> Result<ExitCode> {
    // ssh and the keeper have their own ways to end.
    if !matches!(verb, Verb::Ssh { .. } | Verb::Keep { .. }) {
        cleanup::watch_signals()?;
    }
    match verb {
        Verb::Up { size, output } => up(&size, output.output)?,
        Verb::Status { output } => {
            show(&control::ask(&run_dir(), &Request::State)?, output.output)?;
        }
        Verb::Ssh { host, command } => ssh(&host, &command)?,
        Verb::Down => down()?,
        Verb::Demo { output } => {
            let report = demo::run()?;
            print(&report, output.output, || report.text())?;
        }
        Verb::Test {
            tier,
            name_filter,
            all,
            list,
            output,
        } => {
            let scope = match tier {
                Some(tier) => Scope::Tier(tier, name_filter.as_deref()),
                None if all => Scope::All,
                None => Scope::Gate,
            };
            if !list {
                return Ok(exit_code(tiers::run(scope)?));
            }
            let tests = tiers::list(scope)?;
            print(&tests, output.output, || names_by_tier(&tests))?;
        }
        Verb::Bench(options) => {
            return Ok(exit_code(options.profile().during(|| bench::run(options))?));
        }
        Verb::Image {
            folder,
            push,
            profile,
            output,
        } => profile.during(|| image(&folder, push.as_ref(), output.output))?,
        Verb::Release { folder, output } => {
            let files = zvolt_release::build(&folder)?;
            print(&files, output.output, || lines_of_paths(&files))?;
        }
        Verb::Box { folder, .. } => println!("{}", vagrant::make_box(&folder)?.display()),
        Verb::VagrantCluster { ssh_config, driver } => {
            explain_cluster(
                &vagrant::provision_cluster(&ssh_config, &driver)?,
                "vagrant destroy",
            );
        }
        Verb::Manifests => {
            for manifests in chart::MANIFESTS {
                manifests.write()?;
                progress::note(format!("wrote {}", manifests.file));
            }
        }
        Verb::Supervise => cluster::supervise()?,
        Verb::Clean => progress::note(format!("removed {}", cache::clean()?.display())),
        Verb::Keep { plan } => {
            keeper::run(serde_json::from_str(&plan).context("read the plan of the lab")?)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn exit_code(is_ok: bool) -> ExitCode {
    match is_ok {
        true => ExitCode::SUCCESS,
        false => ExitCode::FAILURE,
    }
}

/// Prints data on standard output, as JSON or as text.
fn print<T: Serialize + ?Sized>(
    data: &T,
    format: Format,
    text: impl FnOnce() -> String,
) -> Result<()> {
    match format {
        Format::Json => println!("{}", serde_json::to_string_pretty(data)?),
        Format::Text => print!("{}", text()),
    }
    Ok(())
}

fn up(size: &Size, format: Format) -> Result<()> {
    let machines = match size.kubernetes {
        true => machines_that_fit(size.storage, size.nodes),
        false => machines(size.storage, size.nodes),
    };
    if Lab::attach().is_err() {
        let names: Vec<&str> = machines.iter().map(|m| m.name.as_str()).collect();
        forecast::print(&format!(
            "This starts virtual machines on a network of their own: {}.",
            names.join(", ")
        ))?;
    }
    let started = Started::new(&run_dir(), &machines)?;
    let state = started.lab().state().clone();
    let cluster = size.kubernetes.then(|| start_cluster(started.lab()));
    let variables = cluster.transpose()?;
    started.keep()?;
    show(&state, format)?;
    if let Some(variables) = variables {
        explain_cluster(&variables, "cargo lab down");
    } else if std::io::stderr().is_terminal() {
        eprintln!(
            "\nThe machines run until you stop them:\n  \
             cargo lab ssh storage0   opens a shell on one of them\n  \
             cargo lab demo           creates a volume and uses it on two nodes\n  \
             cargo lab down           stops the machines and removes every trace of them"
        );
    }
    Ok(())
}

fn explain_cluster(variables: &Path, last_command: &str) {
    eprintln!(
        "\nThe cluster runs until `{last_command}`. Pods can use the image {}. To use it from this shell:\n  \
         . {}\n  \
         kubectl get pods --all-namespaces",
        cluster::BUSYBOX,
        variables.display()
    );
}

/// Returns the file with the variables for a shell.
fn start_cluster(lab: &Lab) -> Result<PathBuf> {
    let driver = given_driver_or(test_programs::driver)?;
    let cluster = Cluster::start(lab)?;
    cluster.add_snapshots()?;
    cluster.install(&driver)?;
    Ok(cluster.variables())
}

fn down() -> Result<()> {
    let run_dir = run_dir();
    match Lab::attach() {
        Ok(lab) => lab.down()?,
        Err(_) if !run_dir.exists() => bail!("no lab runs at {}", run_dir.display()),
        Err(_) => remove_stale(&run_dir)?,
    }
    progress::note("the lab is gone");
    Ok(())
}

fn show(state: &State, format: Format) -> Result<()> {
    print(state, format, || {
        let mut text = format!(
            "{:<10} {:<5} {:<14} {:<12} {:<6}\n",
            "HOST", "STATE", "IPV4", "IPV6", "POOL"
        );
        for machine in &state.machines {
            let _ = writeln!(
                text,
                "{:<10} {:<5} {:<14} {:<12} {:<6}",
                machine.spec.name,
                if machine.pid.is_some() { "on" } else { "off" },
                machine.ipv4,
                machine.ipv6,
                if machine.spec.pool { "tank" } else { "-" }
            );
        }
        let run_dir = state.run_dir.display();
        let _ = writeln!(text, "\nrun folder {run_dir}, on {}", state.accelerator);
        text
    })
}

fn ssh(host: &str, command: &[String]) -> Result<()> {
    let lab = Lab::attach()?;
    let vm = lab.find(host).with_context(|| {
        let names: Vec<&str> = lab.vms().iter().map(zvolt_lab::Vm::name).collect();
        format!(
            "there is no machine {host:?} in this lab; it has {}",
            names.join(", ")
        )
    })?;
    // Replaces this process; comes back only on failure.
    Err(vm.interactive(command).exec()).context("start ssh")
}

fn names_by_tier(tests: &BTreeMap<String, Vec<String>>) -> String {
    let mut text = String::new();
    for (tier, names) in tests {
        for name in names {
            let _ = writeln!(text, "{tier:<6} {name}");
        }
    }
    text
}

fn image(folder: &Path, registry: Option<&container::Registry>, format: Format) -> Result<()> {
    let mut images = container::build(folder)?;
    let Some(registry) = registry else {
        return print(&images, format, || images.iter().map(lines_of).collect());
    };
    registry.push(&mut images)?;
    print(&images, format, || {
        format!(
            "helm install zvolt deploy/chart --namespace {} --create-namespace --wait --timeout 15m \\\n  {} \\\n  --set pool=tank\n",
            chart::NAMESPACE,
            registry.helm_options(&images).join(" \\\n  ")
        )
    })
}

fn lines_of(image: &container::Built) -> String {
    format!(
        "{}\n  {}\n  {}: {} bytes\n  {}: {} packages, {} crates\n",
        image.reference,
        image.digest,
        image.file.display(),
        image.bytes,
        image.sbom.display(),
        image.packages,
        image.crates
    )
}

fn lines_of_paths(files: &[PathBuf]) -> String {
    files
        .iter()
        .map(|file| format!("{}\n", file.display()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        <Cli as clap::CommandFactory>::command().debug_assert();
    }

    #[test]
    fn published_figures_are_measured_on_the_driver_as_it_is_released() {
        for (line, expected) in [
            ("lab bench --quick", Profile::Quick),
            ("lab bench --publish --profile quick", Profile::Release),
            ("lab bench pods --publish", Profile::Release),
            ("lab bench io --profile release", Profile::Release),
        ] {
            let Verb::Bench(options) = Cli::parse_from(line.split(' ')).verb else {
                panic!("{line}");
            };
            assert_eq!(options.profile(), expected, "{line}");
        }
    }
}
