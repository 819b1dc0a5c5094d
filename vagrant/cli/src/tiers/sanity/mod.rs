//! Tier `sanity`: the checks of csi-test against the driver on storage0, over its socket. Each variant has its own driver. One
//! of them runs twice in the same directories, to find out whether the first run has left something behind.

mod optional;
mod reader;

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use zvolt_lab::fleet::{self, Member, STORAGE};
use zvolt_lab::install::{DRIVER, install};
use zvolt_lab::programs::{Code, Programs};
use zvolt_lab::{Lab, Vm, machines, quote, test_programs};
use zvolt_support::command::run as run_command;
use zvolt_support::progress;

use super::{Counts, beside, failures, is_wanted, libtest};
use reader::Reader;

/// The program with the checks, on storage0.
const PROGRAM: &str = "/usr/local/bin/zvolt-sanity";
const NAME: &str = "zvolt-sanity";
const PROGRAMS: Programs = Programs {
    module: "tests/sanity",
    prefix: "sanity-",
    message: "building csi-sanity (once; 1 to 3 minutes)",
    programs: &[(NAME, ".")],
    code: Code::Own,
    ..Programs::NONE
};
/// The variants, and how often each runs. The one that runs twice is not the gate's.
const VARIANTS: [(&str, usize); 4] = [("xfs", 2), ("ext4", 1), ("block", 1), ("nfs", 1)];

/// The names of the checks: the variant, and csi-test's own name.
pub(super) fn names() -> Result<Vec<String>> {
    names_of(&program()?)
}

/// Gives the file of csi-sanity, and builds it if it is not in the cache.
pub(super) fn program() -> Result<PathBuf> {
    Ok(PROGRAMS.ensure()?.join(NAME))
}

fn names_of(program: &Path) -> Result<Vec<String>> {
    let text = run_command(Command::new(program).arg("-list"))?;
    let mut names: Vec<String> = text.lines().map(str::to_owned).collect();
    names.sort();
    ensure!(!names.is_empty(), "csi-sanity names no checks");
    Ok(names)
}

/// Runs the checks whose names have `filter` in them.
pub(super) fn run(filter: Option<&str>, counts: &mut Counts) -> Result<()> {
    let program = program()?;
    let mut names = names_of(&program)?;
    names.retain(|name| is_wanted(name, filter));
    if names.is_empty() {
        return Ok(());
    }
    let driver = test_programs::driver()?;
    let jobs = VARIANTS.into_iter().filter_map(|(name, runs)| {
        let prefix = format!("{name} ");
        let checks = names.iter().filter(|n| n.starts_with(&prefix)).count();
        (checks > 0).then_some(Variant { name, runs, checks })
    });
    let plan = beside::Plan {
        machines: &machines(1, 0),
        prepare: &|lab| {
            progress::part("copying the driver and csi-sanity to storage0", || {
                let storage = lab.vm(STORAGE);
                install(&[storage], &driver, DRIVER)?;
                install(&[storage], &program, PROGRAM)
            })
        },
        work: &|lab, variant: &Variant, counts| {
            run_variant(lab, variant, filter, counts)
                .with_context(|| format!("variant {}", variant.name))
        },
    };
    beside::run(&plan, jobs.collect(), counts)
}

struct Variant {
    name: &'static str,
    runs: usize,
    /// How many of its checks run.
    checks: usize,
}

fn run_variant(
    lab: &Lab,
    variant: &Variant,
    filter: Option<&str>,
    counts: &mut Counts,
) -> Result<()> {
    let &Variant { name, runs, checks } = variant;
    // One check wants a node that does not exist. With a list of nodes, that is every other node.
    let member = Member::storage(lab).admitting("node0");
    fleet::scrub(member.vm())?;
    member.start()?;
    let staging = fleet::staging_path(&format!("sanity-{name}"));
    let target = fleet::target_path("sanity", name);
    member.vm().ok(&format!(
        "mkdir -p $(dirname {staging}) $(dirname {target})"
    ))?;
    for run in 1..=runs {
        let mut reader = Reader::new(name, run);
        let mut words = vec![PROGRAM.to_owned(), format!("-seed={run}")];
        words.push(format!("-endpoint=unix://{}", fleet::SOCKET));
        words.push(format!("-staging={staging}"));
        words.push(format!("-target={target}"));
        words.extend(filter.map(|f| quote(&format!("-filter={f}"))));
        words.push(name.to_owned());
        let command = member.vm().interactive(&words);
        let status = libtest::for_each_line(command, |line| {
            if let Some(shown) = reader.line(line) {
                failures::show(&shown);
            }
        })?;
        let (counts_of_run, failure) = reader.finish(checks);
        counts.add(counts_of_run);
        if let Some(failure) = failure {
            failures::show(&format!("{failure} ({status})"));
        }
    }
    member.stop()?;
    counts.record(
        &format!("{name} leaves nothing behind"),
        check_clean(lab, member.vm(), &[&staging, &target]),
    );
    Ok(())
}

fn check_clean(lab: &Lab, vm: &Vm, paths: &[&str]) -> Result<()> {
    fleet::assert_clean(lab, &[vm.name()])?;
    for path in paths {
        let left = vm.ok(&format!("find {path} 2>/dev/null || true"))?;
        ensure!(left.is_empty(), "left behind:\n{}", left.trim_end());
    }
    Ok(())
}
