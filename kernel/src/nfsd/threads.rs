//! The kernel threads of the NFS server, as `/proc` shows them. They tell of work that [`super::requests()`] does not list, but not for whom
//! it is done.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Weak};

use nix::errno::Errno;

use crate::error::SysError;
use crate::tracepoint::{Counter, Tracepoint};
use crate::{attr, module, scheduler};

/// `PF_KTHREAD` in `linux/sched.h`. Any program can give itself the name of a kernel thread, but not this flag.
const KERNEL_THREAD: u64 = 0x0020_0000;
/// A thread passes this once for each request, before it looks at any export (`svc_process_common`).
const REQUEST_BEGINS: &str = "sunrpc/svc_process";
const COPY_THREAD: &str = "copy thread";

/// What a thread is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// It answers one request after another.
    Requests,
    /// It copies a file after the request for that was answered, and then exits. It never checks the export (`nfsd4_do_async_copy`).
    Copy,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Identity {
    pid: i32,
    /// In clock ticks since the boot. It tells the thread from a later one with the same ID.
    started: u64,
}

/// A thread of the server that was found busy, in any network namespace.
#[derive(Debug)]
pub struct Thread {
    identity: Identity,
    work: Work,
    /// The counter of its requests, and what that showed at some time after the thread was found.
    requests: Option<(Arc<Counter>, u64)>,
}

impl Thread {
    /// Whether it may still have the work that it was found with: it exists, is not idle, and is not known to have taken another request.
    pub fn is_busy(&self, proc: &Path) -> Result<bool, SysError> {
        if let Some((counter, before)) = &self.requests
            && counter.read()? != *before
        {
            return Ok(false);
        }
        let now = read_if_busy(proc, self.identity.pid, self.work)?;
        Ok(now.is_some_and(|now| now.identity == self.identity))
    }
}

/// Under full load, a thread goes from one request to the next, and is never idle. Only a counter then shows that a request has ended.
/// Each needs a descriptor, so all who wait for a thread share one.
#[derive(Debug, Default)]
pub struct RequestCounters(BTreeMap<Identity, Weak<Counter>>);

impl RequestCounters {
    /// Lets [`Thread::is_busy`] notice from now on when these threads take another request.
    pub fn watch(&mut self, threads: &mut [Thread]) -> Result<(), SysError> {
        self.0.retain(|_, counter| counter.strong_count() > 0);
        let mut unwatched = Vec::from_iter(threads);
        unwatched.retain(|thread| thread.work == Work::Requests && thread.requests.is_none());
        if unwatched.is_empty() {
            return Ok(());
        }
        let tracepoint = Tracepoint::find(REQUEST_BEGINS)?;
        for thread in unwatched {
            let counter = match self.0.get(&thread.identity).and_then(Weak::upgrade) {
                Some(counter) => counter,
                None => match tracepoint.count_for(thread.identity.pid) {
                    Err(error) if error.errno == Errno::ESRCH => continue,
                    counter => Arc::new(counter?),
                },
            };
            self.0.insert(thread.identity, Arc::downgrade(&counter));
            let count = counter.read()?;
            thread.requests = Some((counter, count));
        }
        Ok(())
    }
}

/// Whether this kernel may have threads for copies. The others answer a copy only when it is done.
pub fn copies_in_background(proc: &Path) -> Result<bool, SysError> {
    Ok(!matches!(
        module::version(&module::release(proc)?),
        Some((6, 10..=16))
    ))
}

/// The threads that do this work now. `proc` must be that of the host's PID namespace, and the cost grows with its processes.
pub fn busy_threads(proc: &Path, work: Work) -> Result<Vec<Thread>, SysError> {
    let mut busy = Vec::new();
    for name in attr::list_if_present(proc)? {
        if let Ok(pid) = name.parse() {
            busy.extend(read_if_busy(proc, pid, work)?);
        }
    }
    Ok(busy)
}

/// Threads that do [`Work::Copy`], for a caller whose `/proc` shows no kernel threads.
#[derive(Debug, Default)]
pub struct HiddenCopies(BTreeSet<u32>);

impl HiddenCopies {
    /// Those that run now.
    pub fn find() -> Result<Self, SysError> {
        scheduler::kernel_threads(COPY_THREAD, |_| false).map(Self)
    }

    /// Forgets those that have ended.
    pub fn forget_ended(&mut self) -> Result<(), SysError> {
        if !self.is_empty() {
            let running = scheduler::kernel_threads(COPY_THREAD, |found| self.0.is_subset(found))?;
            self.0.retain(|id| running.contains(id));
        }
        Ok(())
    }

    /// Whether none is left.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

fn read_if_busy(proc: &Path, pid: i32, work: Work) -> Result<Option<Thread>, SysError> {
    let folder = proc.join(pid.to_string());
    let stat = match attr::read(&folder.join("stat")) {
        Err(_) if !folder.exists() => return Ok(None),
        stat => stat?,
    };
    let name = match work {
        Work::Requests => "nfsd",
        Work::Copy => COPY_THREAD,
    };
    let Some((state, started)) = parse_stat(&stat, name) else {
        return Ok(None);
    };
    let is_idle =
        work == Work::Requests && matches!(state, "S" | "I") && sleeps_until_request(&folder);
    Ok((!is_idle).then_some(Thread {
        identity: Identity { pid, started },
        work,
        requests: None,
    }))
}

/// The state and the start time in proc_pid_stat(5); `None` unless it describes a kernel thread of this name.
fn parse_stat<'a>(stat: &'a str, name: &str) -> Option<(&'a str, u64)> {
    let (command, rest) = stat.split_once(" (")?.1.rsplit_once(") ")?;
    let mut fields = rest.split(' ');
    let state = fields.next()?;
    let flags: u64 = fields.nth(5)?.parse().ok()?;
    let started = fields.nth(12)?.parse().ok()?;
    (command == name && flags & KERNEL_THREAD != 0).then_some((state, started))
}

/// For a thread that sleeps without waiting for a disk. It could also wait for an upcall. If the kernel does not show stacks, it counts as
/// idle, because it would otherwise be busy for ever. `wchan` is of no use before Linux 5.16.
fn sleeps_until_request(folder: &Path) -> bool {
    attr::read(&folder.join("stack")).map_or(true, |stack| {
        // Its lines look like `[<0>] svc_recv+0x7a7/0x8c0 [sunrpc]`. The compiler can inline neither function. Since Linux 6.6, the first
        // also calls the second.
        let is_in = |function| stack.split([' ', '+', '.']).any(|word| word == function);
        is_in("svc_recv") && !is_in("nfsd_dispatch")
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn rule_04_only_kernel_threads_with_work_are_busy() {
        let folder = tempfile::tempdir().unwrap();
        let proc = folder.path();
        let set = |pid: &str, name_and_state: &str, flags: u64, functions: &str| {
            fs::create_dir_all(proc.join(pid)).unwrap();
            let stat = format!(
                "{pid} {name_and_state} 2 0 0 0 -1 {flags} 0 0 0 0 0 3 0 0 20 0 1 0 4711 0 0\n"
            );
            fs::write(proc.join(pid).join("stat"), stat).unwrap();
            let lines = functions
                .split(' ')
                .map(|function| format!("[<0>] {function}+0x7a7/0x8c0 [sunrpc]\n"));
            fs::write(proc.join(pid).join("stack"), String::from_iter(lines)).unwrap();
        };
        set(
            "1",
            "(nfsd) I",
            KERNEL_THREAD,
            "__switch_to svc_get_next_xprt.isra.0 svc_recv nfsd",
        );
        set(
            "2",
            "(nfsd) S",
            KERNEL_THREAD,
            "cache_wait_req nfsd_dispatch svc_process svc_recv nfsd",
        );
        set("3", "(nfsd) R", KERNEL_THREAD, "svc_recv");
        set("4", "(copy thread) D", KERNEL_THREAD, "cv_wait_common");
        set("5", "(copy thread) R", 0x0040_0000, "");
        let [requests, copies] =
            [Work::Requests, Work::Copy].map(|work| busy_threads(proc, work).unwrap());
        let pids = |threads: &[Thread]| {
            threads
                .iter()
                .map(|thread| thread.identity.pid)
                .collect::<Vec<_>>()
        };
        assert_eq!(pids(&requests), [2, 3]);
        assert_eq!(pids(&copies), [4]);
        assert_eq!(copies[0].identity.started, 4711);

        set("2", "(nfsd) S", KERNEL_THREAD, "svc_recv");
        fs::remove_dir_all(proc.join("4")).unwrap();
        assert!(!requests[0].is_busy(proc).unwrap());
        assert!(requests[1].is_busy(proc).unwrap());
        assert!(!copies[0].is_busy(proc).unwrap());
    }
}
