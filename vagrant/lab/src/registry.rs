//! A registry for container images, on this host's loopback.

use std::fs;
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use serde_json::json;
use zvolt_support::command::killed_with_parent;
use zvolt_support::host;

use crate::wait::Wait;

/// Prepares a registry in a new folder, and returns the command that runs it.
pub fn command(folder: &Path, port: u16) -> Result<Command> {
    // Installing the package would start a service on all addresses of this host.
    host::unpack_package("docker-registry", folder)?;
    let config = json!({
        "version": "0.1",
        "http": {"addr": format!("127.0.0.1:{port}")},
        "storage": {"filesystem": {"rootdirectory": folder.join("data")}},
    });
    let file = folder.join("config.yaml");
    fs::write(&file, config.to_string())?;
    let mut command = killed_with_parent(folder.join("usr/bin/docker-registry"));
    command.arg("serve").arg(file);
    Ok(command)
}

/// Waits until the registry on this port accepts connections.
pub fn wait_until_ready(port: u16) -> Result<()> {
    let connect = || TcpStream::connect(("127.0.0.1", port)).map(drop);
    Wait::seconds(60)
        .try_until("the registry listens", connect)
        .map_err(anyhow::Error::msg)
}
