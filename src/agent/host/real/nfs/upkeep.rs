//! Periodically checks whether other programs on the host have changed the NFS server or its mounts, while any share is exported.
//!
//! We poll, because the kernel sends no event when its server stops or its caches change. If a repair needs a step, we trigger a reconcile
//! of the volumes, which also reports the problem.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::{Duration, Instant};

use zvolt_kernel::{SysError, mount};

use super::answers::NfsdHandle;
use super::fence::turn_off_local_io;
use super::server::KernelServer;
use crate::agent::host::failure::Failure;
use crate::agent::host::machine::HostEvent;
use crate::ops::Locked as _;

const PERIOD: Duration = Duration::from_secs(5);

/// The number of nfsd threads: four for each client, which is a node's default number of connections, but at least 16 and at most 256. Each
/// thread takes more than 1 MiB.
pub(super) fn threads_for(clients: usize) -> u32 {
    (clients.min(64) as u32 * 4).max(16)
}

impl KernelServer {
    /// Starts the thread that runs the periodic checks, or resumes it.
    pub(super) fn wake_upkeep(self: &Arc<Self>) -> Result<(), Failure> {
        let mut upkeep = self.upkeep.locked();
        if let Some(thread) = &*upkeep {
            thread.unpark();
            return Ok(());
        }
        let this = self.clone();
        let started = thread::Builder::new()
            .name("nfs-upkeep".into())
            .spawn(move || this.run_checks())
            .map_err(|e| SysError::io("clone3", "nfs-upkeep".as_ref(), &e))?;
        *upkeep = Some(started.thread().clone());
        Ok(())
    }

    fn run_checks(&self) {
        let has_old_answers = || {
            self.attached
                .get()
                .is_some_and(|a| a.has_old_answers.load(Relaxed))
        };
        loop {
            while !has_old_answers() && !self.shares.locked().has_exported() {
                thread::park();
            }
            // Wait for the full period even if a publish unparks this thread, so that the checks do not compete with the publish for the
            // CPU.
            let next = Instant::now() + PERIOD;
            while let Some(rest) = next.checked_duration_since(Instant::now()) {
                thread::park_timeout(rest);
            }
            turn_off_local_io();
            for outcome in [self.check_mounts(), self.check_server()] {
                if let Err(error) = outcome {
                    tracing::warn!(%error, "the NFS server could not be checked: it is tried again");
                }
            }
        }
    }

    fn check_mounts(&self) -> Result<(), Failure> {
        let exported = self.shares.locked().exported();
        let mounts = mount::mounts(&self.proc.join("self"))?;
        let mounted: BTreeSet<PathBuf> = mounts.into_iter().map(|mount| mount.path).collect();
        for share in exported {
            if !mounted.contains(&self.root.join(share.name())) {
                self.hold_mount(&share);
            }
        }
        Ok(())
    }

    fn check_server(&self) -> Result<(), Failure> {
        let is_own = self.has_own_settings();
        let attached = self.attached.get().filter(|_| is_own);
        let Some(attached) = attached.filter(|_| !self.needs_serve.load(Relaxed)) else {
            self.request_serve();
            return attached.map_or(Ok(()), |attached| self.apply_addresses(attached));
        };
        let has_foreign_clients = attached.has_foreign_clients.swap(false, Relaxed);
        let has_old_answers = attached.has_old_answers.load(Relaxed);
        let was_touched = self.restore(attached)? || has_foreign_clients;
        if (was_touched || has_old_answers) && self.rival().is_some() {
            self.request_serve();
        } else if has_foreign_clients {
            attached.upcalls.forget_clients()?;
        }
        if has_old_answers && self.shares.locked().knows_all_handles() {
            self.renew_all(attached)?;
            attached.has_old_answers.store(false, Relaxed);
        }
        // This comes after the search for a rival, because it overwrites the answers by which that is noticed.
        self.add_threads(attached)
            .and(self.apply_addresses(attached))
    }

    /// Handles a server that is stopped or used by another program. Triggers a reconcile of the volumes, unless they have already reported
    /// the rival.
    fn request_serve(&self) {
        if self.is_held() {
            return;
        }
        let (was_known, rival) = (self.needs_serve.swap(true, Relaxed), self.rival());
        let attached = self.attached.get();
        if let Some(attached) = attached {
            // With a rival, restoring our answers is all that we can do for the nodes. If it fails, the next check tries again.
            if self.is_running() && self.restore(attached).is_err() {
                tracing::warn!(
                    "the answers that another NFS daemon has replaced could not be given again"
                );
            }
            // `serve` flushes the caches anyway, which removes the old answers.
            attached.has_old_answers.store(false, Relaxed);
        }
        if !was_known || rival.is_none() {
            self.events.send(HostEvent::Shares);
        }
    }

    /// Adds threads when there are more clients. Never removes any, so an administrator may add more.
    fn add_threads(&self, attached: &NfsdHandle) -> Result<(), Failure> {
        let granted = self.shares.locked().granted();
        let clients: BTreeSet<&String> = granted.iter().map(|handle| &handle.domain).collect();
        let (server, wanted) = (&attached.server, threads_for(clients.len()));
        match server.threads()? {
            threads if threads == 0 || threads >= wanted => Ok(()),
            _ => server.set_threads(wanted).map_err(Failure::kernel),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_server_has_more_threads_for_more_nodes() {
        let threads = [0, 4, 5, 64, 5000].map(threads_for);
        assert_eq!(threads, [16, 16, 20, 256, 256]);
    }
}
