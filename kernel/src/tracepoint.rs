//! Counts how often a thread passes a tracepoint of the kernel (perf_event_open(2)). Needs `CAP_SYS_ADMIN`.

use std::fs::File;
use std::io::Read;
use std::os::fd::{FromRawFd, RawFd};

use libc::{SYS_perf_event_open, c_int, c_ulong, syscall};
use nix::errno::Errno;

use crate::attr;
use crate::error::SysError;
use crate::mount::PrivateMount;

const PERF_TYPE_TRACEPOINT: u32 = 2;
const PERF_FLAG_FD_CLOEXEC: c_ulong = 8;
const ANY_CPU: c_int = -1;
const NO_GROUP: c_int = -1;

/// The first version of `struct perf_event_attr`, which all later kernels accept.
#[repr(C)]
struct EventAttributes {
    kind: u32,
    size: u32,
    config: u64,
    /// Zeros select a plain counter that starts at once.
    options: [u64; 6],
}

/// A tracepoint. Its number changes when its module is loaded again.
#[derive(Debug)]
pub struct Tracepoint {
    name: &'static str,
    id: u64,
}

impl Tracepoint {
    /// `name` has the form `sunrpc/svc_process`.
    pub fn find(name: &'static str) -> Result<Self, SysError> {
        let tracefs = PrivateMount::of("tracefs")?;
        let path = tracefs.join(&format!("events/{name}/id"));
        let id = attr::read(&path)?.parse();
        let id = id.map_err(|_| SysError::new("read", path.display(), Errno::EBADMSG))?;
        Ok(Self { name, id })
    }

    /// Begins to count for one thread. Fails with `ESRCH` if that has ended.
    pub fn count_for(&self, pid: c_int) -> Result<Counter, SysError> {
        let mut attributes = EventAttributes {
            kind: PERF_TYPE_TRACEPOINT,
            size: size_of::<EventAttributes>() as u32,
            config: self.id,
            options: [0; 6],
        };
        let (pointer, flags) = (&raw mut attributes, PERF_FLAG_FD_CLOEXEC);
        // SAFETY: the attributes have the size that they state, and live until the call returns. The kernel writes at most to `size`.
        let fd = unsafe { syscall(SYS_perf_event_open, pointer, pid, ANY_CPU, NO_GROUP, flags) };
        let fd = Errno::result(fd).map_err(|e| SysError::new("perf_event_open", self.name, e))?;
        // SAFETY: the call has returned a new descriptor, which nothing else owns.
        Ok(Counter(unsafe { File::from_raw_fd(fd as RawFd) }))
    }
}

/// The count of one thread. It can still be read when that has ended.
#[derive(Debug)]
pub struct Counter(File);

impl Counter {
    /// How often the thread has passed the tracepoint so far.
    pub fn read(&self) -> Result<u64, SysError> {
        let mut count = [0; 8];
        let read = (&self.0).read_exact(&mut count);
        read.map_err(|e| SysError::os("read", "the counter of a tracepoint", e))?;
        Ok(u64::from_ne_bytes(count))
    }
}
