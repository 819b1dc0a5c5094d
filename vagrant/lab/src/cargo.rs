//! Builds the workspace's programs by Cargo.

use std::env;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::command::run;
use crate::folders::workspace;
use crate::release::Architecture;
use crate::{container, host, progress};

/// Cargo, in the workspace.
pub(crate) fn command() -> Command {
    let mut command = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.current_dir(workspace()).stdin(Stdio::null());
    // Cargo has set these variables for this program, not for other crates.
    for (key, _) in env::vars_os() {
        let name = key.to_string_lossy();
        if name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") {
            command.env_remove(&key);
        }
    }
    command
}

/// The driver's features that only tests use. All debug builds have them, so that the driver's library is compiled once.
pub(crate) const FEATURES: &str = "--features=zvolt/fault-points,zvolt/conformance";

/// Builds a test program and gives its file.
///
/// The whole workspace is selected in every debug build, so that the dependencies have the same features in all of them, and
/// are built once.
pub(crate) fn test_program(name: &str) -> Result<PathBuf> {
    progress::part(&format!("building the tests `{name}`"), || {
        let arguments = ["test", "--workspace", FEATURES, "--test", name, "--no-run"];
        executable(command(), &arguments, name)
    })
}

/// Builds the driver for the machines, with the points at which tests can kill it, and gives its file. It is not optimised, so
/// that it shares its dependencies with the tests' own build.
pub(crate) fn driver() -> Result<PathBuf> {
    progress::part("building the driver", || {
        let arguments = ["build", "--workspace", FEATURES, "--bin", "zvolt"];
        executable(command(), &arguments, "zvolt")
    })
}

/// Builds one of the workspace's programs as it is released, with its line tables, and gives its file.
pub(crate) fn release(name: &str) -> Result<PathBuf> {
    progress::part(&format!("building {name} as it is released"), || {
        build_release(command(), &workspace(), name)
    })
}

/// The same for another architecture.
pub(crate) fn release_for(name: &str, architecture: Architecture) -> Result<PathBuf> {
    if architecture == Architecture::of_host()? {
        return release(name);
    }
    host::require(architecture.cross_tools())?;
    let (processor, toolchain) = (architecture.processor(), architecture.toolchain());
    let target = format!("{processor}-unknown-linux-gnu");
    add_target(&target)?;
    let mut cargo = command();
    let linker = format!("CARGO_TARGET_{}_LINKER", target.replace('-', "_"));
    cargo.env(linker.to_uppercase(), format!("{toolchain}-gcc"));
    // The crate `udev` is linked to libudev, which the compiler's package does not have.
    let libraries = container::unpack_library("libudev1", architecture)?;
    let folder = libraries.join("usr/lib").join(&toolchain);
    let folder = format!("-Lnative={}", folder.display());
    // What that library itself needs is not there.
    let link = ["--", &folder, "-Clink-arg=-Wl,--allow-shlib-undefined"];
    let build = ["rustc", "--release", "-p", name, "--bin", name];
    let arguments = [&build, ["--target", &target].as_slice(), &link].concat();
    let part = format!("building {name} for {}", architecture.name());
    progress::part(&part, || {
        executable(set_flags(cargo, &workspace())?, &arguments, name)
    })
}

/// Builds the driver as one file that needs no library, for this host's architecture.
pub(crate) fn static_driver() -> Result<PathBuf> {
    host::require(host::STATIC)?;
    let processor = Architecture::of_host()?.processor();
    let target = format!("{processor}-unknown-linux-musl");
    add_target(&target)?;
    progress::part("building zvolt as one file", || {
        let build = ["build", "--release", "-p", "zvolt", "--bin", "zvolt"];
        let arguments = [build.as_slice(), &["--target", &target]].concat();
        executable(set_flags(command(), &workspace())?, &arguments, "zvolt")
    })
}

/// Builds the driver as it is released from a copy of the source, and gives its file, which is below that folder, too.
pub(crate) fn release_from(source: &Path) -> Result<PathBuf> {
    progress::part(&format!("building zvolt in {}", source.display()), || {
        let mut cargo = command();
        cargo.current_dir(source);
        cargo.env("CARGO_TARGET_DIR", source.join("target"));
        build_release(cargo, source, "zvolt")
    })
}

fn build_release(cargo: Command, source: &Path, name: &str) -> Result<PathBuf> {
    // Both packages are selected in every release build, for the same reason as the workspace in debug builds.
    let packages = ["build", "--release", "-p", "zvolt", "-p", "zvolt-bench"];
    let arguments = [packages.as_slice(), &["--bin", name]].concat();
    executable(set_flags(cargo, source)?, &arguments, name)
}

/// Sets what all release builds have in common.
fn set_flags(mut cargo: Command, source: &Path) -> Result<Command> {
    // The program has the paths of its sources in it. The same source is to give the same program in every folder.
    let sources = [
        (source.canonicalize()?, "/zvolt"),
        (home()?.join("registry/src"), "/crates"),
    ];
    let flags = sources.map(|(from, to)| format!("--remap-path-prefix={}={to}", from.display()));
    cargo.env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f"));
    // The profile strips the program. Here it keeps its line tables: packages have them in a file of their own.
    cargo.env("CARGO_PROFILE_RELEASE_STRIP", "none");
    Ok(cargo)
}

/// Cargo's folder with the sources of crates.
fn home() -> Result<PathBuf> {
    if let Some(home) = env::var_os("CARGO_HOME") {
        return Ok(home.into());
    }
    let home = env::var_os("HOME").context("neither CARGO_HOME nor HOME is set")?;
    Ok(PathBuf::from(home).join(".cargo"))
}

/// Installs Rust's standard library for a target, if rustup manages this toolchain.
fn add_target(target: &str) -> Result<()> {
    if host::find("rustup").is_none() {
        return Ok(());
    }
    let mut rustup = Command::new("rustup");
    rustup
        .current_dir(workspace())
        .args(["target", "add", target]);
    run(&mut rustup).map(drop)
}

fn executable(mut command: Command, arguments: &[&str], target: &str) -> Result<PathBuf> {
    let (verb, rest) = arguments.split_first().context("cargo needs a command")?;
    command.args([verb, "--locked", "--message-format=json-render-diagnostics"]);
    if !io::stderr().is_terminal() {
        // In a log, the names of all crates would hide the rest.
        command.arg("--quiet");
    }
    command.args(rest);
    let output = command
        .stderr(Stdio::inherit())
        .output()
        .context("run cargo")?;
    ensure!(
        output.status.success(),
        "cargo {} failed",
        arguments.join(" ")
    );
    find_executable(&String::from_utf8_lossy(&output.stdout), target)
        .with_context(|| format!("cargo {} built no program {target}", arguments.join(" ")))
}

fn find_executable(messages: &str, target: &str) -> Option<PathBuf> {
    messages
        .lines()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok())
        .filter(|message| {
            message["reason"] == "compiler-artifact" && message["target"]["name"] == target
        })
        .find_map(|message| message["executable"].as_str().map(PathBuf::from))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_program_is_found_among_cargos_messages() {
        let messages = concat!(
            r#"{"reason":"compiler-artifact","target":{"name":"host"},"executable":null}"#,
            "\n",
            r#"{"reason":"compiler-artifact","target":{"name":"other"},"executable":"/t/other"}"#,
            "\n",
            r#"{"reason":"compiler-artifact","target":{"name":"host"},"executable":"/t/host"}"#,
            "\n",
            r#"{"reason":"build-finished","success":true}"#
        );
        assert_eq!(
            find_executable(messages, "host"),
            Some(PathBuf::from("/t/host"))
        );
        assert_eq!(find_executable(messages, "absent"), None);
    }
}
