//! Serves filesystem volumes with the kernel's NFS server. Each admitted node gets its own path ([`crate::model::share`]).
//!
//! The kernel sends upcalls to ask the agent how a client may use a path, and which path a file handle belongs to. It caches the answers,
//! so clients keep working while the agent is replaced. If a volume's pool is not imported yet, the agent delays its answer, because a
//! refusal would make the client's I/O fail.
//!
//! A fence revokes the cached answers for the node. All further requests of the node are refused, even on files that it has open.
//!
//! The server outlives the agent. Other programs on the host can stop it, flush its caches, answer its upcalls, and unmount its datasets.
//! So the agent renews all answers when it starts, and then checks periodically for such changes.

pub(crate) mod addresses;
mod answers;
pub(crate) mod blocked;
mod fence;
mod listeners;
pub(crate) mod rival;
pub(crate) mod server;
pub(crate) mod shares;
mod unfinished;
mod upkeep;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use self::addresses::KnownAddresses;
use super::KernelHost;
use crate::agent::host::access::Access;
use crate::agent::host::failure::Failure;
use crate::agent::host::nfs::{Clients, NfsAct, NfsServer, ObservedShares};
use crate::model::share::Share;
use crate::model::volume::{Volume, reason};
use crate::ops::Locked as _;

/// The folder for the mounts that the server uses.
pub const RUN: &str = "/run/zvolt";
/// The folder in `RUN` that contains one mount for each share.
pub const SHARES: &str = "nfs";
/// The folder in `RUN` where the server's control files are mounted.
const CONTROL: &str = "nfsd";
/// The NFSv4 lease time and grace period, in seconds. An unresponsive client keeps its locks for this long. After a reboot, new opens wait
/// for this long while clients reclaim their files and locks. A client that has lost the server reconnects within a few seconds.
///
/// An agent also uses this value to recognize a server that an earlier agent started. So a zvolt release that changes it must still accept
/// 15.
const LEASE_SECONDS: u32 = 15;

/// Where the agent mounts the dataset of a share.
pub fn path_of(share: &Share) -> PathBuf {
    Path::new(RUN).join(SHARES).join(share.name())
}

/// Whether any node is admitted to a filesystem volume on this host.
pub fn has_shares() -> bool {
    let folders = std::fs::read_dir(Path::new(RUN).join(SHARES));
    folders.is_ok_and(|mut folders| folders.next().is_some())
}

/// Fails for an export whose clients are not known yet.
pub(crate) fn check_clients(access: &Access, act: &NfsAct) -> Result<(), Failure> {
    if let NfsAct::Export(volume) = act
        && access.clients(volume) == Clients::Unknown
    {
        return Err(Failure::transient(
            reason::BUSY,
            format!(
                "{} cannot be shared, because the addresses of node {} have not been read from the pool yet: if this lasts, \
                     see the agent's log",
                volume.dataset, volume.node
            ),
        ));
    }
    Ok(())
}

impl NfsServer for KernelHost {
    fn load_shares(&self, volumes: &[&Volume]) -> Result<(), Failure> {
        let addresses = KnownAddresses::new(self.access.clone(), &self.nfs.settings);
        self.nfs.shares.locked().check_with(Arc::new(addresses));
        self.nfs.begin(volumes)
    }

    fn shares(&self, volume: &Volume) -> ObservedShares {
        self.nfs.observe(volume)
    }

    fn drop_pending_shares(&self, volume: &Volume) {
        self.nfs.drop_pending(volume);
    }

    fn act_on_shares(&self, act: &NfsAct) -> Result<(), Failure> {
        check_clients(&self.access, act)?;
        self.nfs.act(act)
    }
}
