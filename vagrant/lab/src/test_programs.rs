//! Builds the test programs and the driver for them, and lists their tests.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Result, ensure};
use zvolt_support::{cargo, progress};

/// The driver's features that only tests use. All debug builds have them, so that they share as much as they can.
pub const FEATURES: &str = "--features=zvolt/fault-points,zvolt/conformance";

/// The arguments with which a test program runs one test at a time.
pub const ONE_BY_ONE: [&str; 2] = ["--test-threads=1", "--color=never"];

/// Builds a test program and gives its file.
///
/// The whole workspace is selected in every build of tests, so that the dependencies have the same features in all of them.
pub fn build(name: &str) -> Result<PathBuf> {
    progress::part(&format!("building the tests `{name}`"), || {
        let arguments = ["test", "--workspace", FEATURES, "--test", name, "--no-run"];
        cargo::executable(cargo::command(), &arguments, name)
    })
}

/// Builds the driver for the machines, with the points at which tests can kill it, and gives its file. It is not optimised, so
/// that it shares its dependencies with the lab's own build.
pub fn driver() -> Result<PathBuf> {
    build_driver(&[])
}

/// The same from the build of the tests, whose dependencies have more features. So a test run compiles the driver only once.
pub fn driver_of_tests() -> Result<PathBuf> {
    build_driver(&["--test", "host"])
}

fn build_driver(beside: &[&str]) -> Result<PathBuf> {
    progress::part("building the driver", || {
        let arguments = [
            &["build", "--workspace", FEATURES, "--bin", "zvolt"],
            beside,
        ]
        .concat();
        cargo::executable(cargo::command(), &arguments, "zvolt")
    })
}

/// The names of a program's tests.
pub fn names(program: &Path) -> Result<Vec<String>> {
    names_by(Command::new(program))
}

/// The names of all tests that a command runs.
pub fn names_by(mut command: Command) -> Result<Vec<String>> {
    command.args(["--list", "--format", "terse"]);
    let output = command.stderr(Stdio::inherit()).output()?;
    ensure!(
        output.status.success(),
        "listing the tests failed ({})",
        output.status
    );
    Ok(String::from_utf8_lossy(&output.stdout)
        .lines()
        .filter_map(|line| line.strip_suffix(": test").map(str::to_owned))
        .collect())
}
