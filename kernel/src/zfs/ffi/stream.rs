//! The calls of libzfs_core that send and receive streams.
//!
//! Given a pipe, no version of the library starts a thread of its own (`lzc_send_wrapper`). Nor does it resize the pipe, which can hang a
//! writer, unless `ZFS_SET_PIPE_MAX` is in the environment.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::path::Path;
use std::ptr::{null, null_mut};
use std::{fs, panic, thread};

use nix::libc;
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{SigSet, Signal};

use super::lzc::outcome;
use super::{DEVICE, Libraries, functions};
use crate::attr;
use crate::error::SysError;

functions!(Functions {
    fn lzc_send_resume(*const c_char, *const c_char, c_int, c_int, u64, u64) -> c_int;
    fn lzc_send_space(*const c_char, *const c_char, c_int, *mut u64) -> c_int;
    fn lzc_receive_with_header(
        *const c_char, *mut c_void, *const c_char, c_int, c_int, c_int, c_int, *const BeginRecord
    ) -> c_int;
});

/// `LZC_SEND_FLAG_LARGE_BLOCK` and `LZC_SEND_FLAG_COMPRESS`: blocks are sent as they are stored.
const AS_STORED: c_int = 1 << 1 | 1 << 2;
/// `LZC_SEND_FLAG_RAW`.
const RAW: c_int = 1 << 3;

/// The first record of a stream (`dmu_replay_record_t`). The kernel checks its content.
#[repr(C, align(8))]
pub(in crate::zfs) struct BeginRecord(pub(in crate::zfs) [u8; 312]);

impl BeginRecord {
    /// Whether `drr_magic` is that of a little-endian sender, and `drr_versioninfo` has `DMU_BACKUP_FEATURE_RAW`.
    pub(in crate::zfs) fn is_raw(&self) -> bool {
        self.0[8..16] == 0x2_f5ba_cbac_u64.to_le_bytes() && self.0[19] & 4 != 0
    }
}

impl Libraries {
    /// `lzc_send_resume`. With an object and an offset of 0, it sends from the start.
    pub(in crate::zfs) fn send(
        &self,
        snapshot: &CStr,
        from: Option<&CStr>,
        is_raw: bool,
        (object, offset): (u64, u64),
        into: BorrowedFd<'_>,
    ) -> Result<Result<(), c_int>, SysError> {
        let flags = if is_raw { AS_STORED | RAW } else { AS_STORED };
        isolate(into, || {
            let (send, from) = (
                self.stream.lzc_send_resume,
                from.map_or(null(), CStr::as_ptr),
            );
            // SAFETY: the names are valid for the call, `from` may be null, and the descriptor is open.
            unsafe {
                send(
                    snapshot.as_ptr(),
                    from,
                    into.as_raw_fd(),
                    flags,
                    object,
                    offset,
                )
            }
        })
    }

    /// `lzc_send_space`. The estimate is the same for a raw stream.
    pub(in crate::zfs) fn send_size(
        &self,
        snapshot: &CStr,
        from: Option<&CStr>,
    ) -> Result<u64, c_int> {
        let (from, mut size) = (from.map_or(null(), CStr::as_ptr), 0);
        // SAFETY: the names and the number are valid for the call, and `from` may be null.
        outcome(unsafe {
            (self.stream.lzc_send_space)(snapshot.as_ptr(), from, AS_STORED, &raw mut size)
        })?;
        Ok(size)
    }

    /// `lzc_receive_with_header`, without properties or an origin.
    pub(in crate::zfs) fn receive(
        &self,
        snapshot: &CStr,
        begin: &BeginRecord,
        rest: BorrowedFd<'_>,
    ) -> Result<Result<(), c_int>, SysError> {
        let (force, resumable, raw) = (0, 1, c_int::from(begin.is_raw()));
        isolate(rest, || {
            let (receive, name, fd) = (
                self.stream.lzc_receive_with_header,
                snapshot.as_ptr(),
                rest.as_raw_fd(),
            );
            // SAFETY: the name and the record are valid for the call, properties and origin may be null, and the descriptor is open.
            unsafe { receive(name, null_mut(), null(), force, resumable, raw, fd, begin) }
        })
    }
}

/// Runs `call` on a new thread, and waits for it. It may use no descriptor other than `pipe`, standard error and those of `/dev/zfs`.
///
/// ZFS starts kernel threads for each stream, and forgets a SIGKILL that has arrived by then (`spl_kthread_create`). A thread that shared
/// the descriptors of the process would keep the other end of its own pipe open, and wait for ever with all our sockets and locks.
fn isolate(
    pipe: BorrowedFd<'_>,
    call: impl FnOnce() -> c_int + Send,
) -> Result<Result<(), c_int>, SysError> {
    const NAME: &str = "zfs-stream";
    let run = || {
        let mask = |signals: SigSet| {
            signals
                .thread_set_mask()
                .map_err(|errno| SysError::new("pthread_sigmask", NAME, errno))
        };
        // Any signal would end the stream, even the SIGCHLD of a helper.
        mask(SigSet::all())?;
        unshare(CloneFlags::CLONE_FILES).map_err(|errno| SysError::new("unshare", NAME, errno))?;
        let open = Path::new("/proc/thread-self/fd");
        for name in attr::list(open)? {
            if let Ok(fd) = name.parse::<RawFd>()
                && ![pipe.as_raw_fd(), libc::STDERR_FILENO].contains(&fd)
                && fs::read_link(open.join(name)).is_ok_and(|file| file != Path::new(DEVICE))
            {
                // SAFETY: this closes only this thread's copy (unshare(2)), which nothing uses before the thread ends.
                unsafe { libc::close(fd) };
            }
        }
        let code = call();
        // A change of the mask brings back a forgotten SIGKILL. The SIGPIPE of a closed pipe stays blocked, and ends with the thread.
        mask(Signal::SIGPIPE.into())?;
        Ok(outcome(code))
    };
    thread::scope(|scope| {
        let started = thread::Builder::new()
            .name(NAME.to_owned())
            .spawn_scoped(scope, run);
        let thread = started.map_err(|e| SysError::io("clone", NAME.as_ref(), &e))?;
        thread
            .join()
            .unwrap_or_else(|cause| panic::resume_unwind(cause))
    })
}
