//! The daemons of nfs-utils that answer the server's upcalls (rpc.mountd(8), nfsv4.exportd(8)).

use std::fs;
use std::path::Path;

use crate::attr;

const COMMANDS: [&str; 2] = ["rpc.mountd", "nfsv4.exportd"];

/// A process that answers the server's upcalls.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Daemon {
    /// Process ID.
    pub pid: u32,
    /// Its name (`comm`).
    pub command: String,
}

/// Finds an upcall daemon in this network namespace. Daemons in other network namespaces are ignored, because each namespace has its own
/// NFS server. Only processes in the PID namespace of `proc` are visible, and the cost grows with their number.
pub fn find_daemon(proc: &Path) -> Option<Daemon> {
    let network = |process: &str| fs::read_link(proc.join(process).join("ns/net")).ok();
    let own = network("self")?;
    let daemons = attr::list_if_present(proc)
        .ok()?
        .into_iter()
        .filter_map(|process| {
            let pid = process.parse().ok()?;
            let command = attr::read(&proc.join(&process).join("comm")).ok()?;
            let is_daemon = COMMANDS.contains(&command.as_str()) && network(&process)? == own;
            is_daemon.then_some(Daemon { pid, command })
        });
    daemons.min_by_key(|daemon| daemon.pid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_daemon_of_this_network_namespace_is_found() {
        let proc = tempfile::tempdir().unwrap();
        let start = |process: &str, command: &str, network: &str| {
            let folder = proc.path().join(process);
            fs::create_dir_all(folder.join("ns")).unwrap();
            fs::write(folder.join("comm"), format!("{command}\n")).unwrap();
            std::os::unix::fs::symlink(network, folder.join("ns/net")).unwrap();
        };
        start("self", "zvolt", "net:[1]");
        start("7", "nfsdcld", "net:[1]");
        start("8", "rpc.mountd", "net:[2]");
        assert_eq!(find_daemon(proc.path()), None);
        start("9", "rpc.mountd", "net:[1]");
        assert_eq!(find_daemon(proc.path()).map(|found| found.pid), Some(9));
    }
}
