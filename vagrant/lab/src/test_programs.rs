//! Builds the test programs and the driver for them, and lists their tests.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Result, ensure};
pub use zvolt_support::cargo::FEATURES;
use zvolt_support::{cargo, progress};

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
    progress::part("building the driver", || cargo::debug_program("zvolt", &[]))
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
