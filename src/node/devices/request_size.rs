//! Limits the size of a namespace's I/O requests, and waits for the request queue that gets the limit.
//!
//! The kernel freezes a queue to change its limit, which takes an RCU grace period. So a limit is set as soon as a namespace
//! arrives: kubelet's call comes later, and finds the work done.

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
/// Interval between two looks at a queue that is not registered yet.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Limits the requests of single namespaces. One thread at a time does so for a device, because a second one would freeze the
/// queue once more.
#[derive(Debug)]
pub(crate) struct RequestLimits {
    sys: PathBuf,
    host_nqn: String,
    busy: Mutex<HashSet<String>>,
    ended: Condvar,
}

/// A device whose requests are being limited.
struct Turn<'a> {
    limits: &'a RequestLimits,
    block: &'a str,
}

impl RequestLimits {
    /// `host_nqn` is that of this node: the agent's own connections on this machine are not touched.
    pub(crate) fn new(sys: &Path, host_nqn: &str) -> Arc<Self> {
        Arc::new(Self {
            sys: sys.to_owned(),
            host_nqn: host_nqn.to_owned(),
            busy: Mutex::default(),
            ended: Condvar::new(),
        })
    }

    /// Limits the requests of the namespace `block`. Any event that `waiter` receives makes it look again at once.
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

    /// Limits the requests of a namespace that has just arrived, on a thread of its own. A failure is left to the stage.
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

/// Limits the requests of all volumes to which a controller leads that was connected beside others, as when the storage host
/// has another address. The volumes that are mounted already continue there, and each has a new queue without a limit.
pub(crate) fn limit_new_paths<K: Eq + Hash>(
    roots: &Roots,
    controller: &str,
    waiter: &Waiter<K>,
    deadline: Instant,
) -> Result<(), SysError> {
    let deadline = deadline.min(Instant::now() + SCAN_TIMEOUT);
    let mut missing = nvme::active_namespaces(&roots.dev, controller, SCAN_TIMEOUT)?;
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

/// Limits the requests that wait for a path to the subsystem `nqn`, before a controller is connected that will get them.
pub(crate) fn limit_waiting_requests(sys: &Path, nqn: &str) -> Result<(), SysError> {
    nvme::bound_heads(sys, nqn, MAX_REQUEST_KIB)
}

/// This is the only wait of a stage that polls. The queue of a multipath path belongs to a hidden disk, for which the kernel
/// sends no uevent (`device_add_disk`, block/genhd.c). The wait is needed while the multipath head is live and its path is
/// not fully registered. Without the limit the first large write would be lost.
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

    fn wait(patience: Duration, mut outcomes: Vec<Errno>) -> (Result<(), SysError>, usize) {
        let waiter = Waiters::default().register("nvme0n1");
        let mut looks = 0;
        outcomes.reverse();
        let outcome = retry_until_registered(&waiter, Instant::now() + patience, || {
            looks += 1;
            match outcomes.pop() {
                Some(errno) => Err(SysError::new("readdir", "nvme0n1", errno)),
                None => Ok(()),
            }
        });
        (outcome, looks)
    }

    #[test]
    fn a_queue_that_is_not_registered_yet_is_waited_for_and_nothing_else_is() {
        let long = Duration::from_secs(60);
        let (outcome, looks) = wait(long, vec![Errno::EAGAIN, Errno::EAGAIN]);
        outcome.expect("it came");
        assert_eq!(looks, 3);
        let (outcome, looks) = wait(long, vec![Errno::EAGAIN, Errno::ENODEV, Errno::EAGAIN]);
        assert_eq!(
            (outcome.expect_err("gone").errno, looks),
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
    fn rule_10_a_queue_that_never_comes_is_an_error_at_the_deadline() {
        let (outcome, _) = wait(Duration::from_millis(20), vec![Errno::EAGAIN; 1000]);
        assert_eq!(outcome.expect_err("never").errno, Errno::EAGAIN);
    }
}
