//! Runs Cargo.

use std::env;
use std::io::{self, IsTerminal};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::folders::workspace;

/// The features that only tests need. All debug builds of the lab have them, so that no crate is compiled twice.
pub const FEATURES: &str =
    "--features=zvolt/fault-points,zvolt/conformance,zvolt-sim-runtime/paused-clock";

/// Cargo, in the workspace.
pub fn command() -> Command {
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

/// Builds a program of the workspace without optimisation, and gives its file. Those `beside` it are built at the same time.
pub fn debug_program(name: &str, beside: &[&str]) -> Result<PathBuf> {
    let mut arguments = vec!["build", "--workspace", FEATURES, "--bin", name];
    arguments.extend(beside.iter().flat_map(|name| ["--bin", name]));
    executable(command(), &arguments, name)
}

/// Runs a build, and gives the file of the program named `target`.
pub fn executable(mut command: Command, arguments: &[&str], target: &str) -> Result<PathBuf> {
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
