//! Builds the test programs, and the driver as they need it.

use std::path::PathBuf;

use anyhow::Result;
use zvolt_support::{cargo, progress};

/// The driver's features that only tests use. All debug builds have them, so that the driver's library is compiled once.
pub(crate) const FEATURES: &str = "--features=zvolt/fault-points,zvolt/conformance";

/// Builds a test program and gives its file.
///
/// The whole workspace is selected in every debug build, so that the dependencies have the same features in all of them, and
/// are built once.
pub(crate) fn build(name: &str) -> Result<PathBuf> {
    progress::part(&format!("building the tests `{name}`"), || {
        let arguments = ["test", "--workspace", FEATURES, "--test", name, "--no-run"];
        cargo::executable(cargo::command(), &arguments, name)
    })
}

/// Builds the driver for the machines, with the points at which tests can kill it, and gives its file. It is not optimised, so
/// that it shares its dependencies with the tests' own build.
pub(crate) fn driver() -> Result<PathBuf> {
    progress::part("building the driver", || {
        let arguments = ["build", "--workspace", FEATURES, "--bin", "zvolt"];
        cargo::executable(cargo::command(), &arguments, "zvolt")
    })
}
