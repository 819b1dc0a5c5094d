//! Detects whether another program uses the kernel's NFS server. A host has only one such server.
//!
//! We recognize a server that an agent started by its settings, which cannot change while it runs. A marker in its caches would not work,
//! because every `exportfs` flushes them.

use std::fmt;
use std::path::Path;

use zvolt_kernel::nfsd::{self, Daemon, State};
use zvolt_kernel::systemd;

use super::{CONTROL, LEASE_SECONDS, RUN};
use crate::agent::host::failure::Failure;
use crate::model::volume::reason;

/// Another user of the kernel's NFS server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum OtherNfsUser {
    /// This process also answers the server's upcalls, and refuses the agent's clients.
    Daemon(Daemon),
    /// The server is running, but was not started by an agent.
    Starter,
}

impl OtherNfsUser {
    /// Looks for a rival, which scans all processes and changes nothing. `control` is where the server's control files may be mounted.
    pub(super) fn find(proc: &Path, control: &Path) -> Option<Self> {
        let is_foreign = || nfsd::state(control, LEASE_SECONDS) == State::OtherSettings;
        let daemon = nfsd::find_daemon(proc).map(Self::Daemon);
        daemon.or_else(|| is_foreign().then_some(Self::Starter))
    }
}

impl fmt::Display for OtherNfsUser {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the kernel's NFS server on this host is used by somebody else")?;
        if let Self::Daemon(Daemon { pid, command }) = self {
            write!(f, " ({command}, process {pid})")?;
        }
        f.write_str(
            ", and there is only one: stop that (systemctl disable --now nfs-server), or use another host for volumes of type \
             filesystem",
        )
    }
}

impl From<OtherNfsUser> for Failure {
    fn from(rival: OtherNfsUser) -> Self {
        Self::transient(reason::BUSY, rival.to_string())
    }
}

/// Whether another program uses the kernel's NFS server. Checks both our control folder and that of nfs-utils, `/proc/fs/nfsd`, which is
/// not visible in a pod.
pub fn is_server_taken(proc: &Path) -> bool {
    let folders = [proc.join("fs/nfsd"), Path::new(RUN).join(CONTROL)];
    folders
        .iter()
        .any(|f| OtherNfsUser::find(proc, f).is_some())
}

/// Makes systemd skip the services of nfs-utils while this host has shares. Installing that package would start them.
pub(crate) fn keep_rivals_out() {
    let text = format!(
        "# Written by zvolt's agent, whose shares need the kernel's only NFS server.\n[Unit]\nConditionPathExistsGlob=!{RUN}/nfs/*\n"
    );
    for unit in ["nfs-server.service", "nfs-mountd.service"] {
        if let Err(error) = systemd::write_drop_in(unit, &text) {
            tracing::warn!(%error, "starting {unit} would disturb the volumes of type filesystem");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_server_with_our_settings_is_ours_although_its_caches_are_empty() {
        let proc = tempfile::tempdir().unwrap();
        let control = proc.path().join("fs/nfsd");
        fs::create_dir_all(&control).unwrap();
        let write = |file: &str, text: &str| fs::write(control.join(file), text).unwrap();
        let rival = || OtherNfsUser::find(proc.path(), &control);
        assert_eq!(rival(), None);
        write("threads", "0\n");
        assert_eq!(rival(), None);
        write("threads", "8\n");
        assert_eq!(rival(), Some(OtherNfsUser::Starter));
        assert!(is_server_taken(proc.path()));
        // Every zvolt release so far has started the server with these settings.
        write("versions", "-3 +4 -4.0 +4.1 +4.2\n");
        write("nfsv4leasetime", "15\n");
        write("nfsv4gracetime", "15\n");
        assert_eq!(rival(), None);
    }
}
