//! Bindings for reading the state of a pool. They use a libzfs handle, and must be called on the handle's thread.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::ptr::NonNull;

use super::handle::{Failure, Handle};
use super::nvlist::{NvList, NvRef};
use super::{Libraries, functions, text};

functions!(Functions {
    fn zpool_open_canfail(*mut c_void, *const c_char) -> *mut c_void;
    fn zpool_close(*mut c_void);
    fn zpool_get_name(*mut c_void) -> *const c_char;
    fn zpool_get_config(*mut c_void, *mut *mut c_void) -> *mut c_void;
    fn zpool_get_state_str(*mut c_void) -> *const c_char;
    fn zpool_get_history(*mut c_void, *mut *mut c_void, *mut u64, *mut c_int) -> c_int;
    fn zpool_name_to_prop(*const c_char) -> c_int;
    fn zpool_get_prop_int(*mut c_void, c_int, *mut c_int) -> u64;
    fn zpool_state_to_name(c_int, c_int) -> *const c_char;
    fn zvol_volsize_to_reservation(*mut c_void, u64, *mut c_void) -> u64;
});

impl Handle {
    /// Opens an imported pool, whatever its health is.
    pub(in crate::zfs) fn open_pool(&self, pool: &CStr) -> Result<PoolHandle<'_>, Failure> {
        // SAFETY: the handle is live, the name ends with NUL.
        let raw =
            unsafe { (self.libraries().pool.zpool_open_canfail)(self.as_ptr(), pool.as_ptr()) };
        match NonNull::new(raw) {
            Some(raw) => Ok(PoolHandle { handle: self, raw }),
            None => Err(self.failure()),
        }
    }
}

/// About 1 MiB of a pool's history.
pub(in crate::zfs) struct HistoryPart {
    pub(in crate::zfs) list: Option<NvList>,
    /// The offset of the next part.
    pub(in crate::zfs) end: u64,
    pub(in crate::zfs) is_last: bool,
}

/// `zpool_handle_t`.
pub(in crate::zfs) struct PoolHandle<'h> {
    handle: &'h Handle,
    raw: NonNull<c_void>,
}

impl<'h> PoolHandle<'h> {
    pub(super) fn handle(&self) -> &'h Handle {
        self.handle
    }

    pub(super) fn as_ptr(&self) -> *mut c_void {
        self.raw.as_ptr()
    }

    fn functions(&self) -> &'static Functions {
        &self.handle.libraries().pool
    }

    pub(in crate::zfs) fn name(&self) -> String {
        // SAFETY: the handle is live, and owns the string.
        text(unsafe { (self.functions().zpool_get_name)(self.raw.as_ptr()) }).unwrap_or_default()
    }

    /// The configuration of the pool, as the kernel returned it when the pool was opened.
    pub(in crate::zfs) fn config(&self) -> Option<NvRef<'_>> {
        // SAFETY: the handle is live; the old configuration is not asked for.
        let list =
            unsafe { (self.functions().zpool_get_config)(self.raw.as_ptr(), std::ptr::null_mut()) };
        // SAFETY: the list belongs to the pool's handle, which is not refreshed.
        NonNull::new(list).map(|list| unsafe { NvRef::new(self.handle.libraries(), list) })
    }

    /// `ONLINE`, `SUSPENDED`, …
    pub(in crate::zfs) fn health(&self) -> Option<String> {
        // SAFETY: the handle is live; the string is a constant.
        text(unsafe { (self.functions().zpool_get_state_str)(self.raw.as_ptr()) })
    }

    /// The part of the history that begins at `offset`.
    pub(in crate::zfs) fn history(&self, mut offset: u64) -> Result<HistoryPart, Failure> {
        let (mut list, mut is_last) = (std::ptr::null_mut(), 0);
        let get = self.functions().zpool_get_history;
        // SAFETY: the handle is live, and the pointers are used during this call only.
        let code = unsafe {
            get(
                self.raw.as_ptr(),
                &raw mut list,
                &raw mut offset,
                &raw mut is_last,
            )
        };
        self.handle.outcome(code)?;
        Ok(HistoryPart {
            // SAFETY: the call transfers ownership of the list to us.
            list: unsafe { NvList::from_raw(self.handle.libraries(), list) },
            end: offset,
            is_last: is_last != 0,
        })
    }

    /// The value of a numeric property, which is 0 when the pool does not know it; `None` when the
    /// property does not exist.
    pub(in crate::zfs) fn number(&mut self, property: &CStr) -> Option<u64> {
        // SAFETY: reads tables that libzfs_init filled.
        let prop = unsafe { (self.functions().zpool_name_to_prop)(property.as_ptr()) };
        if prop < 0 {
            return None;
        }
        // SAFETY: the handle is live, the number came from the same library, no source is asked for.
        Some(unsafe {
            (self.functions().zpool_get_prop_int)(self.raw.as_ptr(), prop, std::ptr::null_mut())
        })
    }

    /// `zvol_volsize_to_reservation`: the space in bytes that a full volume takes. `properties`
    /// holds `volblocksize`, which must not be 0, and may hold `copies`.
    pub(in crate::zfs) fn reservation(&mut self, volsize: u64, properties: &mut NvList) -> u64 {
        // SAFETY: the handle and the list are live.
        unsafe {
            (self.functions().zvol_volsize_to_reservation)(
                self.raw.as_ptr(),
                volsize,
                properties.as_mut_ptr(),
            )
        }
    }
}

impl Drop for PoolHandle<'_> {
    fn drop(&mut self) {
        // SAFETY: the handle is live and not used after this.
        unsafe { (self.functions().zpool_close)(self.raw.as_ptr()) };
    }
}

impl Libraries {
    /// The text that `zpool status` shows for a `vdev_state_t` and a `vdev_aux_t`.
    pub(in crate::zfs) fn vdev_state(&self, state: u64, aux: u64) -> String {
        let number = |value| c_int::try_from(value).unwrap_or(c_int::MAX);
        // SAFETY: the function returns a name for any input; the string is a constant.
        text(unsafe { (self.pool.zpool_state_to_name)(number(state), number(aux)) })
            .unwrap_or_default()
    }
}
