//! Waits for the work that the NFS server had accepted before a fence.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use zvolt_kernel::nfsd::{self, Request, Thread, Work};
use zvolt_kernel::{SysError, mount, zfs};

use super::LEASE_SECONDS;
use crate::ops::backoff::Backoff;

/// How long one attempt waits. The next attempt continues to wait.
pub(super) const ATTEMPT: Duration = Duration::from_secs(2);
/// A thread of a busy server is idle only for moments.
const LONGEST_PAUSE: Duration = Duration::from_millis(20);
/// A pool that has just begun to hang seems to work for up to three attempts, until its next transaction group is due.
const ATTEMPTS_WITH_PROGRESS: u32 = 6;

/// The node that was cut off from a share.
#[derive(Debug)]
pub(super) struct FencedNode {
    /// Empty if they are not known, so that any client may be that node.
    pub(super) addresses: Vec<IpAddr>,
    /// The volume's pool.
    pub(super) pool: String,
    /// Where the share is mounted.
    pub(super) share: PathBuf,
    /// Where the server's control files are mounted.
    pub(super) control: PathBuf,
}

/// The kernel does not say whose work its threads do. So we wait for them only if they can have some of this node.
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

/// Limits the wait for threads that answer requests. Under full load they are never seen idle, and they may hang in another pool.
#[derive(Debug, Default)]
struct PoolProgress {
    pool: String,
    unwritten_group: Option<u64>,
    /// In how many attempts the pool has finished the transaction group that it was writing.
    attempts: u32,
}

impl PoolProgress {
    /// Counts an attempt. Returns whether the pool has worked for so long that it can hardly still hold up a request.
    fn has_caught_up(&mut self, proc: &Path) -> bool {
        let unwritten = zfs::unwritten_group(proc, &self.pool);
        self.attempts += u32::from(unwritten.is_none() || unwritten != self.unwritten_group);
        self.unwritten_group = unwritten;
        self.attempts >= ATTEMPTS_WITH_PROGRESS
    }
}

/// The work that is still running.
#[derive(Debug, Default)]
pub(super) struct Unfinished {
    requests: Vec<Request>,
    threads: Vec<Thread>,
    /// Set while `threads` are those that answer requests.
    progress: Option<PoolProgress>,
    /// Whose copies are yet to be looked for. That comes last, because a request can start one.
    copies_of: Option<FencedNode>,
}

impl Unfinished {
    /// The requests of all clients, if the kernel lists them.
    pub(super) fn all_requests() -> Result<Self, SysError> {
        Ok(Self {
            requests: nfsd::requests()?.unwrap_or_default(),
            ..Self::default()
        })
    }

    pub(super) fn of_node(proc: &Path, node: FencedNode) -> Result<Self, SysError> {
        let mut found = Self::default();
        if let Some(requests) = nfsd::requests()? {
            let is_of_node = |request: &Request| {
                node.addresses.is_empty() || node.addresses.iter().any(|a| request.may_be_from(*a))
            };
            found.requests = requests.into_iter().filter(is_of_node).collect();
        } else if node.may_have_requests()? {
            found.threads = nfsd::busy_threads(proc, Work::Requests)?;
            found.progress = Some(PoolProgress {
                pool: node.pool.clone(),
                ..PoolProgress::default()
            });
        }
        found.copies_of = nfsd::copies_in_background(proc)?.then_some(node);
        Ok(found)
    }

    /// Returns whether all of it has ended in time.
    pub(super) fn wait(&mut self, proc: &Path, end: Instant) -> Result<bool, SysError> {
        let mut backoff = Backoff::new(Duration::from_millis(1), LONGEST_PAUSE);
        loop {
            self.forget_ended(proc)?;
            if self.requests.is_empty() && self.threads.is_empty() {
                let Some(node) = &self.copies_of else {
                    return Ok(true);
                };
                self.progress = None;
                if node.may_have_copies(proc)? {
                    self.threads = nfsd::busy_threads(proc, Work::Copy)?;
                }
                self.copies_of = None;
            } else if Instant::now() < end {
                // Poll, because the kernel sends no event when a request ends.
                std::thread::park_timeout(backoff.next_pause());
            } else if self
                .progress
                .as_mut()
                .is_some_and(|pool| pool.has_caught_up(proc))
            {
                self.threads.clear();
            } else {
                return Ok(false);
            }
        }
    }

    fn forget_ended(&mut self, proc: &Path) -> Result<(), SysError> {
        if !self.requests.is_empty() {
            let running = nfsd::requests()?.unwrap_or_default();
            self.requests.retain(|request| running.contains(request));
        }
        self.threads
            .retain(|thread| thread.is_busy(proc).unwrap_or(true));
        Ok(())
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
                pool: "tank".into(),
                share: share.into(),
                control: root.into(),
            };
            node.may_have_copies(root).unwrap()
        };
        assert!(!may_have_copies("/ours"));
        assert!(may_have_copies("/earlier"));
    }
}
