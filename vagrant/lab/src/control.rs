//! Requests to the lab's keeper process: a Unix socket in the run folder, with one JSON request and one JSON reply on each
//! connection.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use serde::{Deserialize, Serialize};

use crate::accelerator::Accelerator;
use crate::machine::Spec;

/// A request.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Request {
    /// Only return the state of the lab.
    State,
    /// Start a machine that is off.
    Start(String),
    /// Turn a machine off, as a power cut does.
    Kill(String),
    /// Drop all that a machine sends and receives on the private network.
    Cut(String),
    /// The opposite of `Cut`.
    Restore(String),
    /// Stop a machine's CPUs, and with them its clock.
    Pause(String),
    /// The opposite of `Pause`.
    Resume(String),
    /// Go on when the program that started the lab ends.
    Keep,
    /// End the lab and remove every trace of it. The reply comes when that is done.
    Down,
}

/// The keeper's reply.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Reply {
    /// The request is done; this is the lab's state.
    State(State),
    /// The request failed, for this reason.
    Refused(String),
}

/// The state of a lab.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct State {
    /// The folder of its sockets and logs.
    pub run_dir: PathBuf,
    /// The folder of the image.
    pub image: PathBuf,
    /// What runs the machines.
    pub accelerator: Accelerator,
    /// The machines.
    pub machines: Vec<MachineState>,
}

/// The state of a machine.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MachineState {
    /// Its name and hardware.
    #[serde(flatten)]
    pub spec: Spec,
    /// IPv4 address on the private network.
    pub ipv4: String,
    /// IPv6 address on the private network.
    pub ipv6: String,
    /// Port on 127.0.0.1 that leads to its SSH server.
    pub ssh_port: u16,
    /// Its QEMU process; none when it is off. For a machine of Vagrant, the keeper's SSH process.
    pub pid: Option<u32>,
}

/// The keeper's socket.
pub fn socket(run_dir: &Path) -> PathBuf {
    run_dir.join("control")
}

/// Sends one request to the keeper of a lab.
pub fn ask(run_dir: &Path, request: &Request) -> Result<State> {
    let path = socket(run_dir);
    let mut stream = UnixStream::connect(&path).with_context(|| {
        format!(
            "no lab runs at {}: start one by `cargo lab up`",
            run_dir.display()
        )
    })?;
    let mut line = serde_json::to_string(request)?;
    line.push('\n');
    stream.write_all(line.as_bytes())?;
    let mut reply = String::new();
    BufReader::new(stream).read_line(&mut reply)?;
    match serde_json::from_str(&reply)
        .with_context(|| format!("the lab at {} has ended", run_dir.display()))?
    {
        Reply::State(state) => Ok(state),
        Reply::Refused(reason) => bail!("{reason}"),
    }
}
