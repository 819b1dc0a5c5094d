//! `cargo lab test`: the tiers of tests. Each shows the outcome of every test, and ends with a line of totals. A tier that
//! cannot run has failed.

mod beside;
mod container;
mod failures;
mod floors;
mod gate;
mod k8s;
mod libtest;
mod links;
mod lint;
mod packages;
mod registry;
mod resume;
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

use anyhow::{Result, ensure};
use clap::ValueEnum;
use zvolt_bench_runner::{self as bench, Effort, Figure};
use zvolt_lab::kubernetes::test_groups;
use zvolt_lab::{conda, image, test_programs};
use zvolt_release::program::Profile;
use zvolt_support::command::root_command;
use zvolt_support::host::{Tool, tool};
use zvolt_support::{cargo, cleanup, host, progress};

use resume::Passed;

/// For tier `host`, whose tests compare with these programs.
const HOST_TOOLS: &[Tool] = &[
    tool("ip", "iproute2"),
    tool("mke2fs", "e2fsprogs"),
    tool("mkfs.xfs", "xfsprogs"),
    tool("unshare", "util-linux"),
];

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
    /// The gate's tests of tier k8s, on a Kubernetes that is fetched instead of built
    #[value(name = "k8s-1.34")]
    GateK8s,
    /// A short set of tier k8s on the oldest Kubernetes that zvolt supports
    #[value(name = "k8s-1.30")]
    OldestK8s,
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
            Self::GateK8s => "k8s-1.34",
            Self::OldestK8s => "k8s-1.30",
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
                failures::show(&format!(
                    "FAILED  {name}: {}",
                    indented(&format!("{error:#}"))
                ));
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
    filter.is_none_or(|part| name.contains(part))
}

/// Which tests are meant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope<'a> {
    /// Those that every change must pass.
    Gate,
    /// Those of one tier that have this in their names. Without a name, the slowest are left out.
    Tier(Tier, Option<&'a str>),
    /// Every one.
    All,
}

impl<'a> Scope<'a> {
    fn tiers(self) -> Vec<Tier> {
        let mut tiers = Tier::value_variants().to_vec();
        tiers.retain(|tier| match self {
            Self::Gate => gate::tests_of(*tier).is_some(),
            Self::Tier(only, _) => only == *tier,
            Self::All => true,
        });
        tiers
    }

    fn has(self, tier: Tier, name: &str) -> bool {
        match self {
            _ if k8s::leaves_out(tier, name) => false,
            Self::Gate => {
                let mut beginnings = gate::tests_of(tier).into_iter().flatten();
                beginnings.any(|beginning| name.starts_with(beginning))
            }
            Self::Tier(Tier::K8s, None) if name.contains("::slow_") => false,
            Self::Tier(_, Some(parts)) => parts.split(',').any(|part| name.contains(part)),
            Self::Tier(Tier::Vm, None) => !name.contains("::slow_"),
            Self::Tier(Tier::K8s, None) => !test_groups::measures(name),
            Self::Tier(_, None) | Self::All => true,
        }
    }

    /// The same for the tiers that take one part of a name.
    fn filter(self, tier: Tier) -> Option<&'a str> {
        match self {
            Self::Gate => gate::tests_of(tier)?
                .first()
                .copied()
                .filter(|part| !part.is_empty()),
            Self::Tier(_, filter) => filter,
            Self::All => None,
        }
    }
}

/// Some of the tests of tier `vm` or `k8s`.
struct Selection<'a> {
    /// What stands before their names where they are shown.
    prefix: &'a str,
    /// Whether a test is one of them.
    has: &'a (dyn Fn(&str) -> bool + Sync),
    /// Gets the name of each one that passes.
    on_pass: &'a (dyn Fn(&str) + Sync),
}

/// Runs the tiers in order. Gives whether all tests ran and passed.
pub fn run(scope: Scope<'_>) -> Result<bool> {
    let passed = (scope == Scope::All).then(Passed::open).transpose()?;
    let mut all = Counts::default();
    thread::scope(|threads| {
        let mut builds = (!matches!(scope, Scope::Tier(..))).then(|| threads.spawn(build_ahead));
        for tier in scope.tiers() {
            // The tests on the machines have deadlines. If a build has failed, the tier that needs it tries again and says why.
            if let Some(builds) = builds.take_if(|_| tier == Tier::Vm) {
                let _ = builds.join();
            }
            println!("--- {tier}");
            if passed
                .as_ref()
                .is_some_and(|passed| passed.has(&tier.to_string()))
            {
                progress::note("it has passed in an earlier run with the same sources");
                continue;
            }
            let counts = run_tier(tier, scope, passed.as_ref());
            if let Some(passed) = passed.as_ref().filter(|_| counts.bad() == 0) {
                passed.add(&tier.to_string());
            }
            all.add(counts);
        }
    });
    failures::repeat();
    match passed {
        Some(passed) if all.bad() == 0 => passed.forget()?,
        Some(_) => progress::note(
            "the same command repeats only what has not passed, as long as no file changes",
        ),
        None if scope == Scope::Gate => progress::note(
            "these were the tests that every change must pass: `cargo lab test --all` runs all",
        ),
        None => {}
    }
    println!(
        "{} passed, {} failed, {} skipped",
        all.passed,
        all.bad(),
        all.skipped
    );
    Ok(all.bad() == 0)
}

/// Builds what the later tiers of the gate need. It runs beside the first ones, in which the compiler often uses only one core.
fn build_ahead() -> Result<()> {
    // The cache builds one thing at a time, and tier `lint` must not wait for the image.
    if conda::is_available() {
        lint::cargo_deny()?;
    }
    image::ensure()?;
    sanity::program()?;
    k8s::kubernetes_of(gate::k8s_tier()).ensure()
}

fn run_tier(tier: Tier, scope: Scope<'_>, passed: Option<&Passed>) -> Counts {
    let filter = scope.filter(tier);
    let has_passed =
        |name: &str| passed.is_some_and(|passed| passed.has(&format!("{tier} {name}")));
    let selection = Selection {
        prefix: "",
        has: &|name| scope.has(tier, name) && !has_passed(name),
        on_pass: &|name| {
            passed
                .iter()
                .for_each(|passed| passed.add(&format!("{tier} {name}")))
        },
    };
    let begin = Instant::now();
    let mut counts = Counts::default();
    let outcome = match tier {
        Tier::Lint => lint::run(filter, &mut counts),
        Tier::Unit => unit(filter, &mut counts),
        Tier::Host => on_host(filter, &mut counts),
        Tier::Vm => check_gate(tier, scope).and_then(|()| vm::run(&selection, &mut counts)),
        Tier::Sanity => sanity::run(filter, &mut counts),
        Tier::K8s | Tier::GateK8s | Tier::OldestK8s => {
            check_gate(tier, scope).and_then(|()| k8s::run(tier, &selection, &mut counts))
        }
        Tier::Image => container::run(filter, &mut counts),
        Tier::Packages => Profile::Release.during(|| packages::run(filter, &mut counts)),
        Tier::Systems => systems::run(filter, &mut counts),
        Tier::Vagrant => vagrant::run(filter, &mut counts),
        Tier::Bench => figures(filter, &mut counts),
    };
    cleanup::wait_if_interrupted();
    if let Err(error) = outcome {
        failures::show(&format!("FAILED  tier {tier} could not run: {error:#}"));
        counts.failed += 1;
    } else if counts.total() == 0
        && let Some(filter) = filter
    {
        failures::show(&format!(
            "FAILED  no test of tier {tier} has {filter:?} in its name"
        ));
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

/// Fails if the gate names a test that does not exist. One that was renamed would otherwise leave the gate unnoticed.
fn check_gate(tier: Tier, scope: Scope<'_>) -> Result<()> {
    let Some(beginnings) = gate::tests_of(tier).filter(|_| scope == Scope::Gate) else {
        return Ok(());
    };
    let names = names_of(tier)?;
    for beginning in beginnings {
        ensure!(
            names.iter().any(|name| name.starts_with(beginning)),
            "no test begins with {beginning:?}: correct vagrant/cli/src/tiers/gate.rs"
        );
    }
    Ok(())
}

/// The names of the tests, by tier.
pub fn list(scope: Scope<'_>) -> Result<BTreeMap<String, Vec<String>>> {
    let mut all = BTreeMap::new();
    for tier in scope.tiers() {
        let mut names = names_of(tier)?;
        names.retain(|name| scope.has(tier, name));
        all.insert(tier.to_string(), names);
    }
    Ok(all)
}

fn names_of(tier: Tier) -> Result<Vec<String>> {
    Ok(match tier {
        Tier::Lint => lint::names(),
        Tier::Unit => {
            let mut command = cargo::command();
            command.args(["test", "--workspace", test_programs::FEATURES]);
            command.args(["--locked", "--quiet", "--"]);
            test_programs::names_by(command)?
        }
        Tier::Host => test_programs::names(&test_programs::build("host")?)?,
        Tier::Vm => {
            let mut names = Vec::new();
            for name in vm::PROGRAMS {
                names.extend(test_programs::names(&test_programs::build(name)?)?);
            }
            names
        }
        Tier::Sanity => sanity::names()?,
        Tier::K8s | Tier::GateK8s | Tier::OldestK8s => {
            test_programs::names(&test_programs::build("k8s")?)?
        }
        Tier::Image => container::names(),
        Tier::Packages => packages::names(),
        Tier::Systems => systems::names(),
        Tier::Vagrant => vagrant::names(),
        Tier::Bench => bench::names().map(str::to_owned).collect(),
    })
}

fn unit(filter: Option<&str>, counts: &mut Counts) -> Result<()> {
    let mut command = cargo::command();
    command.args(["test", "--workspace", test_programs::FEATURES]);
    command.args(["--locked", "--no-fail-fast"]);
    command.args(["--color=never", "--"]).args(filter);
    libtest::run(command, counts)
}

fn on_host(filter: Option<&str>, counts: &mut Counts) -> Result<()> {
    let program = test_programs::build("host")?;
    host::require(HOST_TOOLS)?;
    // In a separate mount namespace, tests leave no mounts on this host.
    let mut command = root_command("unshare");
    command.args(["--mount", "--propagation", "private"]);
    command
        .arg(program)
        .args(test_programs::ONE_BY_ONE)
        .args(filter);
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
        for figure in figures.iter().filter(|figure| !figure.is_guarded()) {
            println!("again   {figure}");
        }
        for (first, second) in figures.iter_mut().zip(measure()?) {
            if !first.is_guarded() {
                *first = second;
            }
        }
    }
    for figure in figures {
        if figure.is_guarded() {
            println!("ok      {figure}");
            counts.passed += 1;
        } else {
            failures::show(&format!("FAILED  {figure}"));
            counts.failed += 1;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_slowest_tests_run_only_by_name_or_with_all() {
        let scopes = [
            Scope::Gate,
            Scope::Tier(Tier::Vm, None),
            Scope::Tier(Tier::Vm, Some("s::")),
            Scope::All,
        ];
        let has = |name| scopes.map(|scope| scope.has(Tier::Vm, name));
        assert_eq!(has("rules::rule_01_x"), [true; 4]);
        assert_eq!(has("paths::x"), [false, true, true, true]);
        assert_eq!(has("shares::slow_x"), [false, false, true, true]);
    }

    #[test]
    fn only_a_short_set_runs_on_the_oldest_kubernetes_and_not_in_the_gate() {
        assert!(!Scope::Gate.tiers().contains(&Tier::OldestK8s));
        assert!(Scope::All.has(Tier::OldestK8s, "store::conforms"));
        assert!(!Scope::All.has(Tier::OldestK8s, "pods::life::x"));
    }

    #[test]
    fn a_tier_is_named_after_its_release_of_kubernetes() {
        for tier in [Tier::GateK8s, Tier::OldestK8s] {
            let test_groups::Kubernetes::Packaged(release) = k8s::kubernetes_of(tier) else {
                panic!("{tier} builds Kubernetes");
            };
            let name = format!("k8s-{}", release.rsplit_once('.').unwrap().0);
            assert_eq!(Tier::from_str(&name, false), Ok(tier));
            assert_eq!(tier.to_string(), name);
        }
    }

    #[test]
    fn commas_separate_several_names() {
        let scope = Scope::Tier(Tier::K8s, Some("direct::,switch::"));
        let tests = ["pods::direct::x", "pods::life::x", "pods::switch::x"];
        let are_wanted = tests.map(|name| scope.has(Tier::K8s, name));
        assert_eq!(are_wanted, [true, false, true]);
    }

    #[test]
    fn a_list_has_only_the_tests_that_the_name_selects() {
        let listed = list(Scope::Tier(Tier::Lint, Some("deny"))).unwrap();
        assert_eq!(listed["lint"], ["cargo deny check bans licenses sources"]);
    }
}
