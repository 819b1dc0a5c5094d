//! Tier `lint`: format, lints, the order of imports, links, rustdoc, a build without `libudev-dev`, the rules in `deny.toml`, and the alerts.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use zvolt_lab::{conda, test_programs};
use zvolt_support::folders::{cache_dir, workspace};
use zvolt_support::{cargo, command, host, progress};

use super::{Counts, floors, is_wanted, links};

type Check = fn() -> Result<()>;

/// The tests with `test = false`, which `--all-targets` leaves out. It also leaves out any that are named beside it.
const TESTS_OF_THE_LAB: [&str; 5] = [
    "--test=host",
    "--test=kernel",
    "--test=vm",
    "--test=k8s",
    "--test=lab",
];

const CHECKS: [(&str, Check); 10] = [
    ("cargo fmt --check", || {
        run_check(cargo::command().args(["fmt", "--all", "--check"]))
    }),
    ("imports run one way", floors::check),
    ("links of the manual", links::check),
    ("cargo clippy -D warnings", || clippy(&["--all-targets"])),
    (
        "cargo clippy -D warnings (fault-points, conformance)",
        || clippy(&["--all-targets", test_programs::FEATURES]),
    ),
    ("cargo clippy -D warnings (tests of the lab)", || {
        clippy(&[[test_programs::FEATURES].as_slice(), &TESTS_OF_THE_LAB].concat())
    }),
    ("cargo doc -D warnings", || {
        let mut command = cargo::command();
        command.env("RUSTDOCFLAGS", "-D warnings");
        command.args(["doc", "--workspace", "--lib", "--locked", "--quiet"]);
        command.arg(test_programs::FEATURES);
        run_check(command.args(["--no-deps", "--document-private-items"]))
    }),
    (
        "cargo check outside the checkout, without libudev-dev",
        || {
            // As in `cargo install --git`, Cargo finds no configuration of this repository. Nor does pkg-config find a library.
            let mut command = cargo::command();
            command
                .current_dir("/")
                .env("PKG_CONFIG_LIBDIR", "/nonexistent")
                .env_remove("PKG_CONFIG_PATH");
            command.args(["check", "--locked", "--quiet", "--package=udev"]);
            run_check(
                command
                    .arg("--manifest-path")
                    .arg(workspace().join("Cargo.toml")),
            )
        },
    ),
    ("cargo deny check bans licenses sources", || {
        let mut command = Command::new(cargo_deny()?);
        command.current_dir(workspace());
        command.args(["--all-features", "--locked", "check"]);
        run_check(command.args(["--hide-inclusion-graph", "bans", "licenses", "sources"]))
    }),
    ("promtool test rules", || {
        let mut command = Command::new(promtool()?);
        command
            .args(["test", "rules"])
            .arg(workspace().join("tests/monitoring/alerts.yaml"));
        command::run(&mut command).map(drop)
    }),
];

fn clippy(targets: &[&str]) -> Result<()> {
    let mut command = cargo::command();
    command.args(["clippy", "--workspace"]).args(targets);
    run_check(command.args(["--locked", "--quiet", "--", "-D", "warnings"]))
}

/// The names of the checks.
pub(super) fn names() -> Vec<String> {
    CHECKS.iter().map(|(name, _)| (*name).to_owned()).collect()
}

/// Runs the checks whose names have `filter` in them.
pub(super) fn run(filter: Option<&str>, counts: &mut Counts) -> Result<()> {
    for (name, check) in CHECKS {
        if is_wanted(name, filter) {
            counts.record(name, check());
        }
    }
    Ok(())
}

/// Runs a check, which prints its findings itself.
fn run_check(command: &mut Command) -> Result<()> {
    let status = command.status().context("start the check")?;
    ensure!(status.success(), "{status}");
    Ok(())
}

/// The user's cargo-deny, or one that is fetched or built once and kept in the lab's cache.
pub(super) fn cargo_deny() -> Result<PathBuf> {
    if let Some(own) = host::find("cargo-deny") {
        return Ok(own);
    }
    if conda::is_available() {
        let package = conda::Package {
            name: "cargo-deny",
            version: "0.19.0",
            programs: &["cargo-deny"],
        };
        return Ok(package.ensure()?.join("cargo-deny"));
    }
    let tools = cache_dir()?.join("tools");
    let program = tools.join("bin/cargo-deny");
    if !program.exists() {
        progress::part("building cargo-deny (once; 1 to 3 minutes)", || {
            // A debug build is enough: the program runs for seconds, and an optimised build takes minutes more.
            let mut install = cargo::command();
            install.args(["install", "--debug", "--locked", "--quiet", "cargo-deny"]);
            command::run(install.arg("--root").arg(&tools))
        })?;
    }
    Ok(program)
}

/// The user's promtool, or one in the lab's cache. Its package is only unpacked, because installing it may start a server.
fn promtool() -> Result<PathBuf> {
    if let Some(own) = host::find("promtool") {
        return Ok(own);
    }
    let folder = cache_dir()?.join("tools/prometheus");
    if !folder.exists() {
        // Debian 13 has given the program a package of its own.
        host::unpack_package("promtool", &folder)
            .or_else(|_| host::unpack_package("prometheus", &folder))?;
    }
    Ok(folder.join("usr/bin/promtool"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_test_that_only_the_lab_runs_is_linted() {
        for manifest in ["Cargo.toml", "kernel/Cargo.toml", "vagrant/lab/Cargo.toml"] {
            let text = std::fs::read_to_string(workspace().join(manifest)).unwrap();
            for target in text.split("[[test]]").skip(1) {
                let name = target.split('"').nth(1).unwrap();
                let option = format!("--test={name}");
                assert!(TESTS_OF_THE_LAB.contains(&option.as_str()), "{option}");
            }
        }
    }
}
