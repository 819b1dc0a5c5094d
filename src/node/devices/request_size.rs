//! Limits the size of the I/O requests to a namespace, waiting for its request queue to be registered if necessary.
//!
//! To change the limit, the kernel freezes the queue, which takes an RCU grace period. So we set the limit as soon as a namespace appears,
//! and it is usually in place when kubelet's call arrives.

use std::collections::HashSet;
use std::hash::Hash;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use zvolt_kernel::error::Errno;
use zvolt_kernel::preflight::Roots;
use zvolt_kernel::{SysError, nvme};

use super::waiters::{Waiter, Waiters};
use crate::model::names::is_host_nqn_of;
use crate::ops::Locked as _;

/// Largest request in KiB. This is a quarter of nvmet-tcp's maximum, so that the target's scatter list is a small
/// allocation.
const MAX_REQUEST_KIB: u32 = 1024;
/// How long the kernel may take to register all queues of a new controller.
const SCAN_TIMEOUT: Duration = Duration::from_secs(5);
/// How often we poll a queue that is not registered yet.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Sets the request size limit of individual namespaces. Only one thread at a time works on a device, because a second
/// thread would freeze the queue again.
#[derive(Debug)]
pub(crate) struct RequestLimits {
    sys: PathBuf,
    host_nqn: String,
    busy: Mutex<HashSet<String>>,
    ended: Condvar,
}

/// A guard that marks a device as busy while one thread sets its limit.
struct Turn<'a> {
    limits: &'a RequestLimits,
    block: &'a str,
}

impl RequestLimits {
    /// `host_nqn` is this node's host NQN. Other connections on this machine, such as the agent's, are left alone.
    pub(crate) fn new(sys: &Path, host_nqn: &str) -> Arc<Self> {
        Arc::new(Self {
            sys: sys.to_owned(),
            host_nqn: host_nqn.to_owned(),
            busy: Mutex::default(),
            ended: Condvar::new(),
        })
    }

    /// Limits the request size of the namespace `block`. While its queue is not registered, any event on `waiter` triggers an early retry.
    pub(crate) fn limit<K: Eq + Hash>(
        &self,
        block: &str,
        waiter: &Waiter<K>,
        deadline: Instant,
    ) -> Result<(), SysError> {
        let _turn = self.wait_for_turn(block, deadline)?;
        retry_until_registered(waiter, deadline, || {
            nvme::bound_requests(&self.sys, block, MAX_REQUEST_KIB)
        })
    }

    /// Limits the request size of a newly appeared namespace, on a separate thread. If that fails, the stage tries again.
    pub(crate) fn limit_in_background(self: &Arc<Self>, block: &str) {
        let (limits, block) = (Arc::clone(self), block.to_owned());
        let arrival = thread::Builder::new().name("arrival".into());
        let started = arrival.spawn(move || {
            if let Err(error) = limits.limit_if_ours(&block) {
                tracing::debug!(%error, block, "its requests could not be limited yet");
            }
        });
        if let Err(error) = started {
            tracing::debug!(%error, "clone3 failed, so the stage limits the requests of a new namespace");
        }
    }

    fn limit_if_ours(&self, block: &str) -> Result<(), SysError> {
        let subsystem = nvme::subsystem_of(&self.sys, block)?;
        for name in subsystem.into_iter().flat_map(|s| s.controllers) {
            let controller = nvme::controller(&self.sys, &name)?;
            if controller.is_some_and(|c| is_host_nqn_of(&c.host_nqn, &self.host_nqn)) {
                let no_events = Waiters::default().register(());
                return self.limit(block, &no_events, Instant::now() + SCAN_TIMEOUT);
            }
        }
        Ok(())
    }

    fn wait_for_turn<'a>(
        &'a self,
        block: &'a str,
        deadline: Instant,
    ) -> Result<Turn<'a>, SysError> {
        let left = deadline.saturating_duration_since(Instant::now());
        let is_busy = |busy: &mut HashSet<String>| busy.contains(block);
        let waited = self
            .ended
            .wait_timeout_while(self.busy.locked(), left, is_busy);
        let (mut busy, waited) = waited.unwrap_or_else(PoisonError::into_inner);
        if waited.timed_out() {
            return Err(SysError::new("freeze", block, Errno::ETIMEDOUT)
                .with_detail("its queue waits for requests that the target has not answered"));
        }
        busy.insert(block.to_owned());
        Ok(Turn {
            limits: self,
            block,
        })
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.limits.busy.locked().remove(self.block);
        self.limits.ended.notify_all();
    }
}

/// Limits the request size for all namespaces on a controller that was added to an already connected subsystem, for example after the
/// storage host's address changed. Mounted volumes start using the new controller, where each gets a new queue with no limit.
pub(crate) fn limit_new_paths<K: Eq + Hash>(
    roots: &Roots,
    controller: &str,
    waiter: &Waiter<K>,
    deadline: Instant,
) -> Result<(), SysError> {
    let all = nvme::active_namespaces(&roots.dev, controller, SCAN_TIMEOUT)?;
    limit_paths(roots, controller, all, waiter, deadline)
}

/// Like [`limit_new_paths`], for the namespaces with these IDs.
pub(crate) fn limit_paths<K: Eq + Hash>(
    roots: &Roots,
    controller: &str,
    nsids: impl IntoIterator<Item = u32>,
    waiter: &Waiter<K>,
    deadline: Instant,
) -> Result<(), SysError> {
    let deadline = deadline.min(Instant::now() + SCAN_TIMEOUT);
    let mut missing = nsids.into_iter().collect();
    retry_until_registered(waiter, deadline, || {
        let nsids = std::mem::take(&mut missing);
        missing = nvme::bound_paths(&roots.sys, controller, nsids, MAX_REQUEST_KIB)?;
        if missing.is_empty() {
            return Ok(());
        }
        let what = format!("it has no queue for the namespaces {missing:?} yet");
        Err(SysError::new("readdir", controller, Errno::EAGAIN).with_detail(what))
    })
}

/// Limits the size of requests that are queued until the subsystem `nqn` has a working path. Call this before connecting a new controller.
pub(crate) fn limit_waiting_requests(sys: &Path, nqn: &str) -> Result<(), SysError> {
    nvme::bound_heads(sys, nqn, MAX_REQUEST_KIB)
}

/// Limits the size of requests on the multipath head `block`, and on the paths that it has now.
pub(crate) fn limit_disk(sys: &Path, block: &str) -> Result<(), SysError> {
    nvme::bound_head(sys, block, MAX_REQUEST_KIB)?;
    nvme::bound_requests(sys, block, MAX_REQUEST_KIB)
}

/// Retries `attempt` while it fails with `EAGAIN`, which means that the multipath head is live but its path is not fully registered. We
/// must wait, because without the limit the first large write would be lost. This is the only place where a stage polls: a path's queue
/// belongs to a hidden disk, for which the kernel sends no uevent (`device_add_disk`, block/genhd.c).
fn retry_until_registered<K: Eq + Hash>(
    waiter: &Waiter<K>,
    deadline: Instant,
    mut attempt: impl FnMut() -> Result<(), SysError>,
) -> Result<(), SysError> {
    loop {
        match attempt() {
            Err(error) if error.errno == Errno::EAGAIN && Instant::now() < deadline => {
                tracing::debug!(%error, "the request queue is not registered yet");
                waiter.wait((Instant::now() + POLL_INTERVAL).min(deadline));
            }
            outcome => return outcome,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wait(timeout: Duration, mut outcomes: Vec<Errno>) -> (Result<(), SysError>, usize) {
        let waiter = Waiters::default().register("nvme0n1");
        let mut attempts = 0;
        outcomes.reverse();
        let outcome = retry_until_registered(&waiter, Instant::now() + timeout, || {
            attempts += 1;
            match outcomes.pop() {
                Some(errno) => Err(SysError::new("readdir", "nvme0n1", errno)),
                None => Ok(()),
            }
        });
        (outcome, attempts)
    }

    #[test]
    fn only_an_unregistered_queue_is_retried() {
        let long = Duration::from_secs(60);
        let (outcome, attempts) = wait(long, vec![Errno::EAGAIN, Errno::EAGAIN]);
        outcome.expect("it came");
        assert_eq!(attempts, 3);
        let (outcome, attempts) = wait(long, vec![Errno::EAGAIN, Errno::ENODEV, Errno::EAGAIN]);
        assert_eq!(
            (outcome.expect_err("gone").errno, attempts),
            (Errno::ENODEV, 2)
        );
    }

    #[test]
    fn rule_10_a_stage_waits_for_the_thread_that_limits_its_device_until_the_deadline() {
        let limits = RequestLimits::new(Path::new("/nowhere"), "");
        let soon = || Instant::now() + Duration::from_millis(20);
        let turn = limits.wait_for_turn("nvme0n1", soon()).expect("free");
        limits.wait_for_turn("nvme0n2", soon()).expect("another");
        let refused = limits.wait_for_turn("nvme0n1", soon()).map(drop);
        assert_eq!(refused.expect_err("busy").errno, Errno::ETIMEDOUT);
        thread::scope(|scope| {
            let (limits, long) = (&limits, Instant::now() + Duration::from_secs(60));
            let next = scope.spawn(move || limits.wait_for_turn("nvme0n1", long).map(drop));
            drop(turn);
            next.join().expect("no panic").expect("it ended");
        });
    }

    #[test]
    fn rule_10_a_queue_that_is_never_registered_fails_at_the_deadline() {
        let (outcome, _) = wait(Duration::from_millis(20), vec![Errno::EAGAIN; 1000]);
        assert_eq!(outcome.expect_err("never").errno, Errno::EAGAIN);
    }
}
