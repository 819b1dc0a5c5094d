//! SSH to the machines. The keeper holds one connection to each; every command and every forwarded socket uses it.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use zvolt_support::command::killed_with_parent;

use crate::image::Image;

/// The destination in ssh's arguments. The socket decides where it really leads.
pub(crate) const HOST: &str = "root@lab";

/// The options of every connection that a keeper holds.
const OPTIONS: [&str; 8] = [
    "BatchMode=yes",
    "ControlPersist=no",
    "StreamLocalBindUnlink=yes",
    "ConnectTimeout=20",
    "ServerAliveInterval=15",
    "ServerAliveCountMax=4",
    "LogLevel=ERROR",
    // An emulated machine receives files twice as fast with it as with the default.
    "Ciphers=aes128-gcm@openssh.com",
];

/// The socket of the keeper's connection. Its name is short, because a Unix socket's path has at most 107 bytes, and ssh
/// adds 17 for a while.
pub(crate) fn master_socket(run_dir: &Path, name: &str) -> PathBuf {
    run_dir.join(format!("{name}.ssh"))
}

/// The command that holds a connection.
pub(crate) fn master(image: &Image, socket: &Path, port: u16) -> Command {
    let mut command = killed_with_parent("ssh");
    command
        .args(["-F", "/dev/null", "-N", "-M", "-S"])
        .arg(socket);
    command.arg("-i").arg(image.key());
    let known_hosts = format!("UserKnownHostsFile={}", image.known_hosts().display());
    for option in [
        known_hosts.as_str(),
        "GlobalKnownHostsFile=/dev/null",
        "HostKeyAlias=zvolt-lab",
        "StrictHostKeyChecking=yes",
        "IdentitiesOnly=yes",
        "IdentityAgent=none",
    ]
    .into_iter()
    .chain(OPTIONS)
    {
        command.args(["-o", option]);
    }
    command.args(["-p", &port.to_string(), "root@127.0.0.1"]);
    command.stdin(Stdio::null());
    command
}

/// The beginning of a command that logs in as root, with the address and the key from a configuration file.
pub(crate) fn as_configured(config: &Path) -> Command {
    let mut command = killed_with_parent("ssh");
    command.arg("-F").arg(config).args(["-l", "root"]);
    for option in OPTIONS {
        command.args(["-o", option]);
    }
    command.stdin(Stdio::null());
    command
}

/// A command that uses the keeper's connection, and fails at once if there is none.
pub(crate) fn client(socket: &Path) -> Command {
    let mut command = Command::new("ssh");
    command.args(["-F", "/dev/null"]);
    for option in ["ControlMaster=no", "ProxyCommand=false", "LogLevel=ERROR"] {
        command.args(["-o", option]);
    }
    command.arg("-S").arg(socket);
    command
}
