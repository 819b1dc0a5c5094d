//! Bindings for reading pool events. They use a libzfs handle, and must be called on the handle's thread.

use std::ffi::{c_int, c_uint, c_void};
use std::os::fd::{AsRawFd, BorrowedFd};

use super::functions;
use super::handle::{Failure, Handle};
use super::nvlist::NvList;

functions!(Functions {
    fn zpool_events_next(*mut c_void, *mut *mut c_void, *mut c_int, c_uint, c_int) -> c_int;
    fn zpool_events_seek(*mut c_void, u64, c_int) -> c_int;
});

/// `ZEVENT_NONE` (`sys/fs/zfs.h`): no flags, so the call waits for an event.
const ZEVENT_NONE: c_uint = 0;
/// `ZEVENT_SEEK_END`: skip to the end of the queue.
const ZEVENT_SEEK_END: u64 = u64::MAX;

impl Handle {
    /// Skips all past events. The kernel keeps the position for this open file of `/dev/zfs`.
    pub(in crate::zfs) fn skip_events(&self, device: BorrowedFd<'_>) -> Result<(), Failure> {
        let events = &self.libraries().event;
        // SAFETY: the handle is live, the descriptor is open.
        let code = unsafe {
            (events.zpool_events_seek)(self.as_ptr(), ZEVENT_SEEK_END, device.as_raw_fd())
        };
        self.outcome(code)
    }

    /// Waits for the next event; `None` when the wait ended without one. Also returns whether the kernel has dropped or suppressed events.
    pub(in crate::zfs) fn next_event(
        &self,
        device: BorrowedFd<'_>,
    ) -> Result<(Option<NvList>, bool), Failure> {
        let (mut list, mut dropped) = (std::ptr::null_mut(), 0);
        // SAFETY: the handle is live, the descriptor is open, both pointers are written to during this call only.
        let code = unsafe {
            (self.libraries().event.zpool_events_next)(
                self.as_ptr(),
                &raw mut list,
                &raw mut dropped,
                ZEVENT_NONE,
                device.as_raw_fd(),
            )
        };
        self.outcome(code)?;
        // SAFETY: the call transfers ownership of the list to us.
        let event = unsafe { NvList::from_raw(self.libraries(), list) };
        Ok((event, dropped != 0))
    }
}
