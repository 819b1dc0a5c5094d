//! Waits for the work that the NFS server had accepted before a fence.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, Once};
use std::time::{Duration, Instant};

use zvolt_kernel::error::Errno;
use zvolt_kernel::nfsd::{self, HiddenCopies, Request, RequestCounters, Thread, Work};
use zvolt_kernel::{SysError, mount, process};

use super::LEASE_SECONDS;
use crate::ops::Locked as _;
use crate::ops::backoff::Backoff;

/// How long one attempt waits. The next attempt continues to wait.
const ATTEMPT: Duration = Duration::from_secs(2);
/// Work that has run for this long probably hangs. Attempts are then short, so that they leave the workers to other volumes.
const HUNG_AFTER: Duration = Duration::from_secs(30);
const SHORT_ATTEMPT: Duration = Duration::from_millis(100);
/// A thread of a busy server is idle only for moments.
const LONGEST_PAUSE: Duration = Duration::from_millis(20);
/// Most requests end sooner, and those fences are spared the cost of counters.
const COUNT_AFTER: Duration = Duration::from_millis(50);
/// The scheduler's list in debugfs is missing or forbidden, and will stay so.
const NO_DEBUGFS: [Errno; 4] = [Errno::ENODEV, Errno::ENOENT, Errno::EPERM, Errno::EACCES];

/// The node that was cut off from a share.
#[derive(Debug)]
pub(super) struct FencedNode {
    /// Empty if they are not known, so that any client may be that node.
    pub(super) addresses: Vec<IpAddr>,
    /// Where the share is mounted.
    pub(super) share: PathBuf,
    /// Where the server's control files are mounted.
    pub(super) control: PathBuf,
}

/// The kernel does not say whose work its threads do. So we wait for them only if they can have some of this node. A thread that hangs in
/// another pool is no exception: it may be copying from there into this volume.
impl FencedNode {
    /// Some requests, such as a rename, need no open file. So this holds until the node has unmounted all its shares of this host.
    fn may_have_requests(&self) -> Result<bool, SysError> {
        Ok(!nfsd::clients(&self.control, &self.addresses)?.is_empty())
    }

    fn may_have_copies(&self, proc: &Path) -> Result<bool, SysError> {
        let clients = nfsd::clients(&self.control, &self.addresses)?;
        let mounts = mount::mounts(&proc.join("self"))?;
        // Without a mount here, the server may still use that of an earlier agent in another mount namespace.
        let Some(mount) = mounts.iter().rfind(|mount| mount.path == self.share) else {
            return Ok(!clients.is_empty());
        };
        for client in clients {
            if client.may_have_copies(mount.device, LEASE_SECONDS)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// The work that is still running.
#[derive(Debug)]
pub(super) struct Unfinished {
    found_at: Instant,
    requests: Vec<Request>,
    threads: Vec<Thread>,
    hidden_copies: HiddenCopies,
    /// Whose copies are yet to be looked for. That comes last, because a request can start one.
    copies_of: Option<FencedNode>,
}

impl Unfinished {
    pub(super) fn nothing() -> Self {
        Self {
            found_at: Instant::now(),
            requests: Vec::new(),
            threads: Vec::new(),
            hidden_copies: HiddenCopies::default(),
            copies_of: None,
        }
    }

    /// The requests of all clients, if the kernel lists them.
    pub(super) fn all_requests() -> Result<Self, SysError> {
        Ok(Self {
            requests: nfsd::requests()?.unwrap_or_default(),
            ..Self::nothing()
        })
    }

    pub(super) fn of_node(proc: &Path, node: FencedNode) -> Result<Self, SysError> {
        let mut found = Self::nothing();
        if let Some(requests) = nfsd::requests()? {
            let is_of_node = |request: &Request| {
                node.addresses.is_empty() || node.addresses.iter().any(|a| request.may_be_from(*a))
            };
            found.requests = requests.into_iter().filter(is_of_node).collect();
        } else if node.may_have_requests()? {
            found.threads = nfsd::busy_threads(proc, Work::Requests)?;
        }
        found.copies_of = nfsd::copies_in_background(proc)?.then_some(node);
        Ok(found)
    }

    /// Returns whether all of it has ended within the attempt that has begun at this time.
    pub(super) fn wait(
        &mut self,
        proc: &Path,
        counters: &Mutex<RequestCounters>,
        begun: Instant,
    ) -> Result<bool, SysError> {
        let is_hung = self.found_at.elapsed() > HUNG_AFTER;
        let end = begun + if is_hung { SHORT_ATTEMPT } else { ATTEMPT };
        let mut count_from = Some(self.found_at + COUNT_AFTER);
        let mut backoff = Backoff::new(Duration::from_millis(1), LONGEST_PAUSE);
        loop {
            self.forget_ended(proc)?;
            if count_from.take_if(|from| *from <= Instant::now()).is_some() {
                self.count_requests(counters);
            }
            if self.requests.is_empty() && self.threads.is_empty() && self.hidden_copies.is_empty()
            {
                let Some(node) = &self.copies_of else {
                    return Ok(true);
                };
                if node.may_have_copies(proc)? {
                    self.find_copies(proc)?;
                }
                self.copies_of = None;
            } else if Instant::now() < end {
                // Poll, because the kernel sends no event when a request ends.
                std::thread::park_timeout(backoff.next_pause());
            } else {
                return Ok(false);
            }
        }
    }

    /// Expiring the client would stop its copies, but several kernels then oops. A kernel without debugfs must not hold up the fence for
    /// ever.
    fn find_copies(&mut self, proc: &Path) -> Result<(), SysError> {
        if process::sees_all_processes(proc)? {
            self.threads = nfsd::busy_threads(proc, Work::Copy)?;
            return Ok(());
        }
        match HiddenCopies::find() {
            Ok(copies) => self.hidden_copies = copies,
            Err(error) if NO_DEBUGFS.contains(&error.errno) => {
                tracing::warn!(%error, "a copy inside the NFS server may go on after this fence: run the agent in the host's PID namespace");
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// A failure only makes the wait longer.
    fn count_requests(&mut self, counters: &Mutex<RequestCounters>) {
        static WARNING: Once = Once::new();
        if let Err(error) = counters.locked().watch(&mut self.threads) {
            WARNING.call_once(|| tracing::warn!(%error, "the NFS server cannot be traced, so under full load a fence waits until the load ends: boot Linux 6.7 or later"));
        }
    }

    fn forget_ended(&mut self, proc: &Path) -> Result<(), SysError> {
        if !self.requests.is_empty() {
            let running = nfsd::requests()?.unwrap_or_default();
            self.requests.retain(|request| running.contains(request));
        }
        self.threads
            .retain(|thread| thread.is_busy(proc).unwrap_or(true));
        self.hidden_copies.forget_ended()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn rule_04_a_client_may_have_copies_on_a_share_that_only_an_earlier_agent_had_mounted() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        for (file, text) in [
            ("self/mountinfo", "40 30 0:47 / /ours rw - zfs tank/v rw\n"),
            ("clients/1/info", "seconds from last renew: 1\n"),
            ("clients/1/states", ""),
        ] {
            fs::create_dir_all(root.join(file).parent().unwrap()).unwrap();
            fs::write(root.join(file), text).unwrap();
        }
        let may_have_copies = |share: &str| {
            let node = FencedNode {
                addresses: Vec::new(),
                share: share.into(),
                control: root.into(),
            };
            node.may_have_copies(root).unwrap()
        };
        assert!(!may_have_copies("/ours"));
        assert!(may_have_copies("/earlier"));
    }
}
