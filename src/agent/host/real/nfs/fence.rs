//! Fences a node from an NFS share.

use std::path::Path;
use std::slice;
use std::sync::{Arc, Mutex, Once};
use std::time::Instant;

use zvolt_kernel::error::Errno;
use zvolt_kernel::nfs;
use zvolt_kernel::nfsd::Upcalls;

use super::CONTROL;
use super::answers::{KEPT, REFUSED};
use super::server::KernelServer;
use super::shares::{client_in, is_handle_of};
use super::unfinished::{FencedNode, Unfinished};
use crate::agent::host::failure::Failure;
use crate::model::share::Share;
use crate::model::volume::reason;
use crate::ops::Locked as _;

impl KernelServer {
    pub(super) fn withdraw(&self, shares: &[Share]) -> Result<(), Failure> {
        turn_off_local_io();
        // A failure must not spare the other nodes.
        let refusals = Vec::from_iter(shares.iter().map(|share| self.refuse(share)));
        refusals.into_iter().collect::<Result<(), _>>()?;
        self.await_unfinished(shares)
    }

    /// Does what an earlier call of `withdraw` has left undone.
    pub(super) fn finish_withdrawal(&self, share: &Share) -> Result<(), Failure> {
        if !self.unfinished.locked().contains_key(share) {
            self.refuse(share)?;
        }
        self.await_unfinished(slice::from_ref(share))
    }

    /// Makes the kernel refuse all further requests for the share, and notes the work that it has already accepted.
    fn refuse(&self, share: &Share) -> Result<(), Failure> {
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
        let addresses: Vec<_> = handles
            .iter()
            .filter_map(|h| client_in(&h.domain))
            .collect();
        // A retry waits only for what the first attempt has found.
        if self.unfinished.locked().contains_key(share) {
            return Ok(());
        }
        // Without handles, only an earlier agent can have served the share.
        let unfinished = if may_be_used || !addresses.is_empty() {
            let node = FencedNode {
                addresses,
                share: self.root.join(share.name()),
                control: self.run.join(CONTROL),
            };
            Unfinished::of_node(&self.proc, node)?
        } else {
            Unfinished::nothing()
        };
        let unfinished = Arc::new(Mutex::new(unfinished));
        self.unfinished
            .locked()
            .entry(share.clone())
            .or_insert(unfinished);
        Ok(())
    }

    /// Fails if the work that was noted for these shares does not end soon.
    fn await_unfinished(&self, shares: &[Share]) -> Result<(), Failure> {
        let begun = Instant::now();
        let mut busy = None;
        for share in shares {
            // It stays in the map, because the fence after a failover can run beside the volume's reconcile.
            let Some(unfinished) = self.unfinished.locked().get(share).cloned() else {
                continue;
            };
            if !unfinished
                .locked()
                .wait(&self.proc, &self.request_counters, begun)?
            {
                busy = Some(share);
            }
        }
        let Some(share) = busy else {
            return Ok(());
        };
        Err(Failure::transient(
            reason::BUSY,
            format!(
                "a node was cut off from {}, but the NFS server has not finished requests or copies that may be that node's: no \
                 other node is admitted until it has; see zpool status",
                share.handle
            ),
        ))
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
