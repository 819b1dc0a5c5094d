//! Fences a node from an NFS share.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Once;
use std::time::{Duration, Instant};

use zvolt_kernel::error::Errno;
use zvolt_kernel::nfs;
use zvolt_kernel::nfsd::{self, Handle, Request, Upcalls};

use super::answers::{KEPT, REFUSED};
use super::server::KernelServer;
use super::shares::{client_in, is_handle_of};
use crate::agent::host::failure::Failure;
use crate::model::share::Share;
use crate::model::volume::reason;
use crate::ops::Locked as _;
use crate::ops::backoff::Backoff;

/// How long one attempt waits for the requests that the server has already accepted. The next attempt continues to wait.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

impl KernelServer {
    /// Makes the kernel refuse all further requests for the share, and waits for the requests that it has already accepted.
    pub(super) fn withdraw(&self, share: &Share) -> Result<(), Failure> {
        turn_off_local_io();
        // Start with the handles that we remember. The kernel may have dropped a handle from its cache while a request still uses it.
        let mut shares = self.shares.locked();
        shares.withdraw(share);
        let (path, mut handles) = (shares.path_of(share), shares.handles_of(share));
        let may_be_used = shares.may_be_used(share);
        drop(shares);
        let opened;
        let upcalls = match self.attached.get() {
            Some(attached) => {
                // This is a barrier: afterwards, all answers decided earlier have reached the kernel. It also refuses the node's pending
                // upcalls.
                self.answer(Vec::new());
                &attached.upcalls
            }
            // We are not attached to the server, but its caches may still contain answers of an earlier agent.
            None if self.has_caches() => {
                opened = Upcalls::open(&self.proc)?;
                &opened
            }
            None => return Ok(()),
        };
        let known = upcalls.handles()?;
        let known = known.into_iter().map(|known| known.handle);
        handles.extend(known.filter(|handle| is_handle_of(share, handle)));
        for handle in &handles {
            let refusals = [
                upcalls.locate(handle, None, KEPT),
                upcalls.export(&handle.domain, &path, None, REFUSED),
            ];
            // Ignore ENOENT: the kernel cannot have cached an answer for a domain or a folder that does not exist.
            let mut errors = refusals.into_iter().filter_map(Result::err);
            if let Some(error) = errors.find(|error| error.errno != Errno::ENOENT) {
                return Err(Failure::kernel(error));
            }
        }
        // On a retry, wait only for the requests that the first attempt found. Later requests are refused anyway.
        let earlier = self.unfinished.locked().remove(share);
        let mut unfinished = match earlier {
            Some(earlier) => earlier,
            None => requests_of(&handles, may_be_used)?,
        };
        let outcome = wait_for_requests(&mut unfinished, &share.handle);
        if outcome.is_err() {
            self.unfinished.locked().insert(share.clone(), unfinished);
        }
        outcome
    }
}

/// With LOCALIO, a pod on this host could write to its open files after its fence. The periodic checks call this too, so that such writes
/// have normally ended long before. A failure must not hold up the fences of other nodes.
pub(super) fn turn_off_local_io() {
    static WARNING: Once = Once::new();
    if let Err(error) = nfs::turn_off_local_io(Path::new("/sys")) {
        WARNING.call_once(|| tracing::warn!(%error, "pods on this host may write to filesystem volumes after a fence: set the module option nfs.localio_enabled=0"));
    }
}

/// The requests that the server is working on. Empty if the kernel cannot report them, so that we do not wait.
pub(super) fn requests() -> Result<Vec<Request>, Failure> {
    Ok(nfsd::requests()?.unwrap_or_default())
}

/// The running requests of the clients with these handles. If an earlier agent may have served the share and we know none of its handles,
/// returns the requests of all clients.
fn requests_of(handles: &BTreeSet<Handle>, may_be_used: bool) -> Result<Vec<Request>, Failure> {
    let clients = handles.iter().filter_map(|h| client_in(&h.domain));
    let clients: Vec<IpAddr> = clients.collect();
    let mut found = requests()?;
    if !(may_be_used && clients.is_empty()) {
        found.retain(|request| clients.iter().any(|client| request.may_be_from(*client)));
    }
    Ok(found)
}

/// Waits until the server has finished these requests. After a timeout, `unfinished` contains the ones that are still running.
pub(super) fn wait_for_requests(
    unfinished: &mut Vec<Request>,
    volume: &str,
) -> Result<(), Failure> {
    let end = Instant::now() + REQUEST_TIMEOUT;
    let mut backoff = Backoff::new(Duration::from_millis(1), REQUEST_TIMEOUT);
    while !unfinished.is_empty() {
        if Instant::now() >= end {
            return Err(Failure::transient(
                reason::BUSY,
                format!(
                    "a node was cut off from {volume}, but the NFS server has not finished the node's last requests: no other \
                     node is admitted until it has; see zpool status"
                ),
            ));
        }
        // Poll, because the kernel sends no event when a request ends.
        std::thread::park_timeout(backoff.next_pause());
        let now = requests()?;
        unfinished.retain(|request| now.contains(request));
    }
    Ok(())
}
