//! `cargo lab test`: the tiers of tests. Each shows the outcome of every test, and ends with a line of totals. A tier that
//! cannot run has failed.

mod beside;
mod container;
mod k8s;
mod libtest;
mod lint;
mod packages;
#[cfg(test)]
mod rules;
mod sanity;
mod systems;
mod vagrant;
mod vm;

use std::collections::BTreeMap;
use std::fmt;
use std::thread;
use std::time::Instant;

use anyhow::Result;
use clap::ValueEnum;

use crate::bench::{self, Effort, Figure};
use crate::command::root_command;
use crate::{cargo, cleanup, host, image, progress};
pub use k8s::DRIVER_HERE;

/// A tier of tests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Tier {
    /// Format, lints, dependencies
    Lint,
    /// Logic, on any machine
    Unit,
    /// Kernel interfaces, as root on this machine: loop devices, mounts, namespaces
    Host,
    /// Kernel interfaces and the driver on the lab's machines: ZFS, the NVMe target, reboots, cut networks
    Vm,
    /// csi-sanity against the driver on a machine: ext4, XFS, raw block
    Sanity,
    /// Store, chart, controllers and agents with a real API server, which runs on this machine
    K8s,
    /// The container images: two builds are the same, and the programs in them start
    Image,
    /// The files of a release: two builds are the same, and the packages can be installed
    Packages,
    /// A short set of tier vm on other versions of Linux and ZFS
    Systems,
    /// The machines of the Vagrantfile, started by Vagrant
    Vagrant,
    /// The short benchmark: no figure is worse than it was
    Bench,
}

impl fmt::Display for Tier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Lint => "lint",
            Self::Unit => "unit",
            Self::Host => "host",
            Self::Vm => "vm",
            Self::Sanity => "sanity",
            Self::K8s => "k8s",
            Self::Image => "image",
            Self::Packages => "packages",
            Self::Systems => "systems",
            Self::Vagrant => "vagrant",
            Self::Bench => "bench",
        })
    }
}

/// How many tests had which outcome.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    passed: usize,
    /// With those that could not run.
    failed: usize,
    /// Ignored tests, and those whose program ended before their turn.
    not_run: usize,
    /// Tests of something optional, which are named with the reason.
    skipped: usize,
}

impl Counts {
    fn add(&mut self, other: Self) {
        self.passed += other.passed;
        self.failed += other.failed;
        self.not_run += other.not_run;
        self.skipped += other.skipped;
    }

    fn total(self) -> usize {
        self.passed + self.failed + self.not_run + self.skipped
    }

    /// How many tests keep the run from being a success.
    fn bad(self) -> usize {
        self.failed + self.not_run
    }

    /// Shows and counts the outcome of one test.
    fn record(&mut self, name: &str, outcome: Result<()>) {
        match outcome {
            Ok(()) => {
                println!("ok      {name}");
                self.passed += 1;
            }
            Err(error) => {
                println!("FAILED  {name}: {}", indented(&format!("{error:#}")));
                self.failed += 1;
            }
        }
    }
}

/// The details of a test, with all lines but the first indented.
fn indented(text: &str) -> String {
    text.replace('\n', "\n    ")
}

/// A check of something that several tests share, with its name.
type Check<T> = (&'static str, fn(&T) -> Result<()>);

/// Runs the checks whose names have `filter` in them, on what `prepare` makes for them.
fn run_checks<T>(
    checks: &[Check<T>],
    filter: Option<&str>,
    counts: &mut Counts,
    prepare: impl FnOnce() -> Result<T>,
) -> Result<()> {
    let wanted = checks.iter().filter(|(name, _)| is_wanted(name, filter));
    let wanted: Vec<_> = wanted.collect();
    if wanted.is_empty() {
        return Ok(());
    }
    let checked = prepare()?;
    for (name, check) in wanted {
        counts.record(name, check(&checked));
    }
    Ok(())
}

/// Whether a test is to run: without a filter all are.
fn is_wanted(name: &str, filter: Option<&str>) -> bool {
    has_any(name, filter.as_slice())
}

/// Whether a test's name has one of `parts` in it; also if there are none.
fn has_any(name: &str, parts: &[&str]) -> bool {
    parts.is_empty() || parts.iter().any(|part| name.contains(part))
}

/// Runs one tier or all, in order. Gives whether all tests ran and passed.
pub fn run(tier: Option<Tier>, filter: Option<&str>) -> Result<bool> {
    let mut all = Counts::default();
    thread::scope(|scope| {
        if tier.is_none() {
            // The build mostly waits for a mirror and for one core. If it fails, the first tier that needs the image does.
            scope.spawn(|| image::ensure().map(drop));
        }
        for (tier, names) in chosen(tier, filter.as_slice()) {
            all.add(run_tier(tier, names));
        }
    });
    if tier.is_none() {
        for reason in not_in_a_whole_run() {
            progress::note(reason);
        }
    }
    println!(
        "{} passed, {} failed, {} skipped",
        all.passed,
        all.bad(),
        all.skipped
    );
    Ok(all.bad() == 0)
}

/// The tiers to run, each with the names of its tests; without names, all its tests are meant.
fn chosen<'a>(tier: Option<Tier>, names: &'a [&'a str]) -> Vec<(Tier, &'a [&'a str])> {
    if let Some(tier) = tier {
        return vec![(tier, names)];
    }
    let all = Tier::value_variants().iter().copied();
    all.filter_map(|tier| match tier {
        Tier::Image | Tier::Packages | Tier::Systems | Tier::Vagrant => None,
        Tier::K8s => k8s::is_prepared().then_some((tier, &k8s::SHORT[..])),
        _ => Some((tier, names)),
    })
    .collect()
}

/// What a whole run leaves out, and why.
fn not_in_a_whole_run() -> [&'static str; 3] {
    [
        "the slowest tests of tier vm are not part of this run: `cargo lab test vm slow_` runs them",
        match k8s::is_prepared() {
            true => {
                "most tests of tier k8s are not part of this run: `cargo lab test k8s` runs all"
            }
            false => {
                "tier k8s is not part of this run, because its programs are not built: `cargo lab test k8s` builds them, in \
                 some 20 minutes, and later runs have its short tests"
            }
        },
        "the tiers image, packages, systems and vagrant are not part of this run: `cargo lab test TIER` runs one of them",
    ]
}

fn run_tier(tier: Tier, names: &[&str]) -> Counts {
    println!("--- {tier}");
    let filter = names.first().copied(); // Only tier `k8s` gets several names.
    let begin = Instant::now();
    let mut counts = Counts::default();
    let outcome = match tier {
        Tier::Lint => lint::run(filter, &mut counts),
        Tier::Unit => unit(filter, &mut counts),
        Tier::Host => on_host(filter, &mut counts),
        Tier::Vm => vm::run(filter, &mut counts),
        Tier::Sanity => sanity::run(filter, &mut counts),
        Tier::K8s => k8s::run(names, &mut counts),
        Tier::Image => container::run(filter, &mut counts),
        Tier::Packages => packages::run(filter, &mut counts),
        Tier::Systems => systems::run(filter, &mut counts),
        Tier::Vagrant => vagrant::run(filter, &mut counts),
        Tier::Bench => figures(filter, &mut counts),
    };
    cleanup::wait_if_interrupted();
    if let Err(error) = outcome {
        println!("FAILED  tier {tier} could not run: {error:#}");
        counts.failed += 1;
    } else if counts.total() == 0
        && let Some(filter) = filter
    {
        println!("FAILED  no test of tier {tier} has {filter:?} in its name");
        counts.failed += 1;
    }
    let time = progress::duration(begin.elapsed());
    progress::note(format!("tier {tier} took {time}"));
    println!(
        "{tier}: {} passed, {} failed, {} skipped, {} not run",
        counts.passed, counts.failed, counts.skipped, counts.not_run
    );
    counts
}

/// The names of the tests of one tier or all that have `filter` in them.
pub fn list(tier: Option<Tier>, filter: Option<&str>) -> Result<BTreeMap<String, Vec<String>>> {
    let mut all = BTreeMap::new();
    for (tier, wanted) in chosen(tier, filter.as_slice()) {
        let mut names = match tier {
            Tier::Lint => lint::names(),
            Tier::Unit => {
                let mut command = cargo::command();
                command.args(["test", "--workspace", cargo::FEATURES]);
                command.args(["--locked", "--quiet", "--"]);
                libtest::names_by(command)?
            }
            Tier::Host => libtest::names(&cargo::test_program("host")?)?,
            Tier::Vm => {
                let mut names = Vec::new();
                for name in vm::PROGRAMS {
                    names.extend(libtest::names(&cargo::test_program(name)?)?);
                }
                names
            }
            Tier::Sanity => sanity::names()?,
            Tier::K8s => libtest::names(&k8s::test_program()?)?,
            Tier::Image => container::names(),
            Tier::Packages => packages::names(),
            Tier::Systems => systems::names(),
            Tier::Vagrant => vagrant::names(),
            Tier::Bench => bench::names().map(str::to_owned).collect(),
        };
        names.retain(|name| has_any(name, wanted));
        all.insert(tier.to_string(), names);
    }
    Ok(all)
}

fn unit(filter: Option<&str>, counts: &mut Counts) -> Result<()> {
    let mut command = cargo::command();
    command.args(["test", "--workspace", cargo::FEATURES]);
    command.args(["--locked", "--no-fail-fast"]);
    command.args(["--color=never", "--"]).args(filter);
    libtest::run(command, counts)
}

fn on_host(filter: Option<&str>, counts: &mut Counts) -> Result<()> {
    let program = cargo::test_program("host")?;
    host::require(host::HOST_TESTS)?;
    // In a separate mount namespace, tests leave no mounts on this host.
    let mut command = root_command("unshare");
    command.args(["--mount", "--propagation", "private"]);
    command.arg(program).args(libtest::ONE_BY_ONE).args(filter);
    libtest::run_one_by_one(command, counts)
}

/// Compares each figure of the short benchmark with its guard. If one is over its guard, the benchmark runs a second time: the
/// figure is fine then if the host was only busy for a minute, but not if the driver has become slower.
fn figures(filter: Option<&str>, counts: &mut Counts) -> Result<()> {
    if !bench::names().any(|name| is_wanted(name, filter)) {
        return Ok(());
    }
    let measure = || -> Result<Vec<Figure>> {
        let mut figures = bench::run(Effort::QUICK)?.figures;
        figures.retain(|figure| is_wanted(&figure.name, filter));
        Ok(figures)
    };
    let mut figures = measure()?;
    if !figures.iter().all(Figure::is_guarded) {
        for (first, second) in figures.iter_mut().zip(measure()?) {
            if !first.is_guarded() {
                println!("again   {first}");
                *first = second;
            }
        }
    }
    for figure in figures {
        if figure.is_guarded() {
            println!("ok      {figure}");
            counts.passed += 1;
        } else {
            println!("FAILED  {figure}");
            counts.failed += 1;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_can_be_chosen_by_any_of_several_parts() {
        assert!(has_any("store::conforms", &[]));
        assert!(has_any("store::conforms", &["chart::", "store::"]));
        assert!(!has_any("claims::life", &["chart::", "store::"]));
    }

    #[test]
    fn a_list_has_only_the_tests_that_the_name_selects() {
        let listed = list(Some(Tier::Lint), Some("deny")).unwrap();
        assert_eq!(listed["lint"], ["cargo deny check bans licenses sources"]);
    }
}
