//! The command `cargo lab bench`.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use zvolt_bench_runner::pods::{self, Part};
use zvolt_bench_runner::{self as bench, Effort, copies, recorded};
use zvolt_release::program::Profile;
use zvolt_support::folders::workspace;
use zvolt_support::progress;

use crate::{Output, print};

#[derive(Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    subject: Option<BenchSubject>,
    #[command(flatten)]
    size: BenchSize,
    /// How much to optimise the driver; --publish always takes release
    #[arg(long, global = true, default_value = "quick")]
    profile: Profile,
    /// Measure instead how fast a write-through volume writes, compared with a write-back one; takes five minutes
    #[arg(long, conflicts_with_all = ["quick", "many", "rounds", "repeats", "publish"])]
    write_cache: bool,
    /// Also replace the figures in README.md and bench/README.md, and the report in bench/results/publish
    #[arg(long)]
    publish: bool,
    /// Folder for the report
    #[arg(long, value_name = "DIR", default_value = "target/bench")]
    folder: PathBuf,
    #[command(flatten)]
    output: Output,
}

impl Options {
    /// Published figures are those of the driver as it is released.
    pub(crate) fn profile(&self) -> Profile {
        let publishes = match &self.subject {
            Some(
                BenchSubject::Pods(PodsBench { publish, .. }) | BenchSubject::Scale { publish, .. },
            ) => *publish,
            _ => self.publish,
        };
        match publishes {
            true => Profile::Release,
            false => self.profile,
        }
    }
}

#[derive(Args)]
struct BenchSize {
    /// Measure less, which takes a few minutes
    #[arg(long)]
    quick: bool,
    /// Also measure with so many volumes staged and exported; 0 leaves that out; 1,000 unless --quick
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(0..=1000))]
    many: Option<u16>,
    /// Rounds of stage and publish, and the most rounds of everything else; 100 unless --quick
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: Option<u32>,
    /// How often to repeat the rounds of a figure whose interval is not within 10 %; 5 unless --quick
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=100))]
    repeats: Option<u32>,
}

#[derive(Subcommand)]
enum BenchSubject {
    /// Measure how long pods wait for their volumes on real kubelets, with direct attach and with Kubernetes' attacher
    #[command(
        after_help = "Prints one line for each figure: ok, short or FAILED, name, value, bar. Writes pods.json, pods.md, pods.svg and \
                      pods-start.svg.\n\n\
                      Examples:\n  cargo lab bench pods\n  cargo lab bench pods --quick --only start,move\n\n\
                      Exit status: 0 all bars are met; 1 one is not met, or something could not be measured."
    )]
    Pods(PodsBench),
    /// Measure the I/O of volumes with fio and pgbench, compared with a zvol that is exported by hand
    #[command(
        after_help = "Prints tables, and one line for each figure: ok or short, name, value, bar. Writes io.json, io.md and io.svg.\n\n\
        Examples:\n  cargo lab bench io\n  cargo lab bench io --only tuning\n\n\
        Exit status: 0 all bars are met; 1 one is not met, or something could not be measured."
    )]
    Io(IoBench),
    /// Measure what replicas and moves cost, compared with zfs send and zfs receive by hand
    #[command(
        after_help = "Prints one line for each figure: ok or short, name, value, bar. Writes copies.json.\n\n\
                      Examples:\n  cargo lab bench copies\n  cargo lab bench copies --only speed,pause\n\n\
                      Exit status: 0 all bars are met; 1 one is not met, or something could not be measured."
    )]
    Copies {
        /// Measure only these parts
        #[arg(long, value_name = "PARTS", value_delimiter = ',')]
        only: Vec<copies::Part>,
        #[command(flatten)]
        to: Destination,
    },
    /// Measure the controller with 500 nodes, 20 storage hosts and 5,000 volumes; needs no machines
    #[command(
        after_help = "Prints one line for each figure: ok or short, name, value, bar. Writes scale.json.\n\n\
                      Exit status: 0 all bars are met; 1 one is not met, or something could not be measured."
    )]
    Scale {
        /// Also replace the figures in bench/README.md
        #[arg(long)]
        publish: bool,
        #[command(flatten)]
        to: Destination,
    },
}

#[derive(Args)]
struct Destination {
    /// Folder for the report
    #[arg(long, value_name = "DIR", default_value = "target/bench")]
    folder: PathBuf,
    #[command(flatten)]
    output: Output,
}

impl Destination {
    fn show(&self, report: &recorded::Report, file: &str) -> Result<bool> {
        report.write(&self.folder, file)?;
        print(report, self.output.output, || report.lines())?;
        Ok(report.is_ok())
    }
}

#[derive(Args)]
struct IoBench {
    /// Measure only these parts
    #[arg(
        long,
        value_name = "PARTS",
        value_delimiter = ',',
        default_value = "jobs,pgbench,neighbour"
    )]
    only: Vec<bench::io::Part>,
    /// How often each job runs on the volumes that a bar compares; on the others, a quarter as often
    #[arg(long, value_name = "N", default_value_t = 32, value_parser = clap::value_parser!(u16).range(1..=100))]
    rounds: u16,
    /// Folder for the report
    #[arg(long, value_name = "DIR", default_value = "target/bench")]
    folder: PathBuf,
    #[command(flatten)]
    output: Output,
}

#[derive(Args)]
struct PodsBench {
    /// Start only four pods for a figure: enough to see that the measurement works
    #[arg(long)]
    quick: bool,
    /// Pods for a figure; half as many move, and a sixth fail over; 30 unless --quick
    #[arg(long, value_name = "N", conflicts_with = "quick", value_parser = clap::value_parser!(u16).range(1..=120))]
    pods: Option<u16>,
    /// Measure only these parts
    #[arg(long, value_name = "PARTS", value_delimiter = ',')]
    only: Vec<Part>,
    /// Also replace the figures in README.md and bench/README.md, and the report in bench/results/pods
    #[arg(long)]
    publish: bool,
    /// Folder for the report
    #[arg(long, value_name = "DIR", default_value = "target/bench")]
    folder: PathBuf,
    #[command(flatten)]
    output: Output,
}

/// Gives whether all bars are met.
pub(crate) fn run(options: Options) -> Result<bool> {
    match options.subject {
        Some(BenchSubject::Pods(options)) => run_pods_bench(&options),
        Some(BenchSubject::Copies { only, to }) => to.show(&copies::run(&only)?, "copies.json"),
        Some(BenchSubject::Scale { publish, to }) => {
            let report = recorded::run("scale::bench::", &[])?;
            let is_ok = to.show(&report, "scale.json")?;
            if publish {
                bench::publish::scale(&report, &workspace())?;
            }
            Ok(is_ok)
        }
        Some(BenchSubject::Io(options)) => {
            let report = bench::io::run(&options.only, options.rounds.into())?;
            report.write(&options.folder)?;
            print(&report, options.output.output, || report.markdown())?;
            Ok(report.is_ok())
        }
        None if options.write_cache => {
            let costs = bench::write_cache::measure()?;
            print(&costs, options.output.output, || {
                bench::write_cache::table(&costs)
            })?;
            Ok(true)
        }
        None => run_bench(&options),
    }
}

/// Runs the benchmark. Gives whether all bars are met.
fn run_bench(options: &Options) -> Result<bool> {
    let Options { size, folder, .. } = options;
    let mut effort = if size.quick {
        Effort::QUICK
    } else {
        Effort::FULL
    };
    effort.repeats = size.repeats.unwrap_or(effort.repeats);
    effort.many = size.many.map_or(effort.many, usize::from);
    if let Some(rounds) = size.rounds {
        (effort.rounds, effort.others) = (rounds, effort.others.min(rounds));
    }
    let report = bench::run(effort)?;
    bench::write(&report, folder)?;
    print(&report, options.output.output, || report.lines())?;
    if options.publish {
        bench::publish::latency(&report, &workspace())?;
    }
    progress::note(format!("the whole report: {}", folder.display()));
    Ok(report.is_ok())
}

/// Runs the benchmark of pods. Gives whether all bars are met.
fn run_pods_bench(options: &PodsBench) -> Result<bool> {
    ensure!(
        !options.publish || options.only.is_empty() || options.only.contains(&Part::Start),
        "--publish needs the part `start` for the main README: add it to --only"
    );
    let usual = match options.quick {
        true => pods::FEW_PODS,
        false => pods::ALL_PODS,
    };
    let report = pods::run(&options.only, options.pods.unwrap_or(usual))?;
    pods::write(&report, &options.folder)?;
    print(&report, options.output.output, || report.lines())?;
    if options.publish {
        bench::publish::pods(&report, &workspace())?;
    }
    progress::note(format!("the whole report: {}", options.folder.display()));
    Ok(report.is_ok())
}
