//! A libzfs handle. It is not `Send`: it is created, used and freed on one thread.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::ptr::NonNull;

use nix::errno::Errno;

use super::nvlist::{NvList, NvRef};
use super::{Kind, Libraries, functions, text};

functions!(Functions {
    fn libzfs_init() -> *mut c_void;
    fn libzfs_fini(*mut c_void);
    fn libzfs_errno(*mut c_void) -> c_int;
    fn libzfs_error_action(*mut c_void) -> *const c_char;
    fn libzfs_error_description(*mut c_void) -> *const c_char;
    fn libzfs_print_on_error(*mut c_void, c_int);
    fn zfs_open(*mut c_void, *const c_char, c_int) -> *mut c_void;
    fn zfs_close(*mut c_void);
    fn zfs_get_name(*const c_void) -> *const c_char;
    fn zfs_get_type(*const c_void) -> c_int;
    fn zfs_get_all_props(*mut c_void) -> *mut c_void;
    fn zfs_prop_set(*mut c_void, *const c_char, *const c_char) -> c_int;
    fn zfs_prop_set_list(*mut c_void, *mut c_void) -> c_int;
    fn zfs_prop_get_written_int(*mut c_void, *const c_char, *mut u64) -> c_int;
    fn zfs_send_resume_token_to_nvlist(*mut c_void, *const c_char) -> *mut c_void;
    fn zfs_prop_inherit(*mut c_void, *const c_char, c_int) -> c_int;
    fn zfs_iter_filesystems(*mut c_void, Visit, *mut c_void) -> c_int;
    fn zfs_iter_snapshots(*mut c_void, c_int, Visit, *mut c_void, u64, u64) -> c_int;
});

/// `zfs_iter_f`: the callback owns the handle that it is given, and any result but 0 ends the
/// iteration.
type Visit = unsafe extern "C" fn(*mut c_void, *mut c_void) -> c_int;

/// `ZFS_TYPE_SNAPSHOT`.
const SNAPSHOT: c_int = 1 << 1;

/// The error of a libzfs call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::zfs) struct Failure {
    /// `zfs_error_t`.
    pub(in crate::zfs) code: c_int,
    /// What failed, such as "cannot open 'tank/x'".
    pub(in crate::zfs) action: String,
    /// Why it failed, such as "dataset does not exist".
    pub(in crate::zfs) description: String,
}

/// `libzfs_handle_t`.
pub(in crate::zfs) struct Handle {
    libraries: &'static Libraries,
    raw: NonNull<c_void>,
}

impl Handle {
    pub(in crate::zfs) fn init(libraries: &'static Libraries) -> Result<Self, Errno> {
        // SAFETY: fills the property tables and opens /dev/zfs.
        let raw = unsafe { (libraries.zfs.libzfs_init)() };
        let raw = NonNull::new(raw).ok_or_else(Errno::last)?;
        // SAFETY: the handle is live.
        unsafe { (libraries.zfs.libzfs_print_on_error)(raw.as_ptr(), 0) };
        Ok(Self { libraries, raw })
    }

    pub(in crate::zfs) fn libraries(&self) -> &'static Libraries {
        self.libraries
    }

    pub(super) fn as_ptr(&self) -> *mut c_void {
        self.raw.as_ptr()
    }

    pub(super) fn failure(&self) -> Failure {
        let zfs = &self.libraries.zfs;
        // SAFETY: the handle is live.
        let code = unsafe { (zfs.libzfs_errno)(self.raw.as_ptr()) };
        // SAFETY: the handle is live; the string is copied before the next call.
        let action = unsafe { (zfs.libzfs_error_action)(self.raw.as_ptr()) };
        // SAFETY: as above.
        let description = unsafe { (zfs.libzfs_error_description)(self.raw.as_ptr()) };
        Failure {
            code,
            action: text(action).unwrap_or_default(),
            description: text(description).unwrap_or_default(),
        }
    }

    /// Converts the return code of a libzfs call, where 0 means success.
    pub(super) fn outcome(&self, code: c_int) -> Result<(), Failure> {
        match code {
            0 => Ok(()),
            _ => Err(self.failure()),
        }
    }

    /// The fields of a `receive_resume_token` that this machine's kernel has returned; `None` when it is damaged.
    pub(in crate::zfs) fn decode_token(&self, token: &CStr) -> Option<NvList> {
        let decode = self.libraries.zfs.zfs_send_resume_token_to_nvlist;
        // SAFETY: the handle is live, the token ends with NUL.
        let fields = unsafe { decode(self.raw.as_ptr(), token.as_ptr()) };
        // SAFETY: the call transferred ownership of the list to us.
        unsafe { NvList::from_raw(self.libraries, fields) }
    }

    /// Opens a filesystem, volume or snapshot.
    pub(in crate::zfs) fn open(&self, dataset: &CStr) -> Result<Dataset<'_>, Failure> {
        let types = Kind::Filesystem.zfs_type() | Kind::Volume.zfs_type() | SNAPSHOT;
        // SAFETY: the handle is live, the name ends with NUL.
        let raw =
            unsafe { (self.libraries.zfs.zfs_open)(self.raw.as_ptr(), dataset.as_ptr(), types) };
        match NonNull::new(raw) {
            Some(raw) => Ok(Dataset { handle: self, raw }),
            None => Err(self.failure()),
        }
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        // SAFETY: every dataset and pool that was opened through this handle borrows it, so they are all closed by now.
        unsafe { (self.libraries.zfs.libzfs_fini)(self.raw.as_ptr()) };
    }
}

/// `zfs_handle_t`.
pub(in crate::zfs) struct Dataset<'h> {
    handle: &'h Handle,
    raw: NonNull<c_void>,
}

impl<'h> Dataset<'h> {
    pub(in crate::zfs) fn handle(&self) -> &'h Handle {
        self.handle
    }

    /// The full name.
    pub(in crate::zfs) fn name(&self) -> String {
        // SAFETY: the handle is live, and owns the string.
        text(unsafe { (self.handle.libraries.zfs.zfs_get_name)(self.raw.as_ptr()) })
            .unwrap_or_default()
    }

    /// The type of the dataset; `None` when it is neither a filesystem nor a volume.
    pub(in crate::zfs) fn kind(&self) -> Option<Kind> {
        // SAFETY: the handle is live.
        let number = unsafe { (self.handle.libraries.zfs.zfs_get_type)(self.raw.as_ptr()) };
        [Kind::Filesystem, Kind::Volume]
            .into_iter()
            .find(|kind| kind.zfs_type() == number)
    }

    /// All properties that do not have their default value. Each name maps to a list with `value` and `source`.
    pub(in crate::zfs) fn properties(&self) -> Option<NvRef<'_>> {
        let libraries = self.handle.libraries;
        // SAFETY: the handle is live.
        let list = unsafe { (libraries.zfs.zfs_get_all_props)(self.raw.as_ptr()) };
        // SAFETY: the list belongs to the dataset's handle and changes only with `set`, which borrows it mutably.
        NonNull::new(list).map(|list| unsafe { NvRef::new(libraries, list) })
    }

    pub(in crate::zfs) fn set(&mut self, property: &CStr, value: &CStr) -> Result<(), Failure> {
        let zfs = &self.handle.libraries.zfs;
        // SAFETY: the handle is live, both strings end with NUL.
        let code =
            unsafe { (zfs.zfs_prop_set)(self.raw.as_ptr(), property.as_ptr(), value.as_ptr()) };
        self.handle.outcome(code)
    }

    /// Sets all properties in a list of names and text values.
    pub(in crate::zfs) fn set_all(&mut self, properties: &mut NvList) -> Result<(), Failure> {
        let zfs = &self.handle.libraries.zfs;
        // SAFETY: the handle and the list are live.
        let code = unsafe { (zfs.zfs_prop_set_list)(self.raw.as_ptr(), properties.as_mut_ptr()) };
        self.handle.outcome(code)
    }

    /// The bytes that were written since a snapshot or bookmark, given by its full name. The error is an errno.
    pub(in crate::zfs) fn written_since(&self, base: &CStr) -> Result<u64, c_int> {
        let read = self.handle.libraries.zfs.zfs_prop_get_written_int;
        let (property, mut bytes) = ([b"written@", base.to_bytes_with_nul()].concat(), 0);
        // SAFETY: the handle is live; the name has the prefix that the function skips, and ends with NUL.
        match unsafe { read(self.raw.as_ptr(), property.as_ptr().cast(), &raw mut bytes) } {
            0 => Ok(bytes),
            _ => Err(Errno::last_raw()),
        }
    }

    /// Resets a property to the value of the parent, not to a received one.
    pub(in crate::zfs) fn inherit(&mut self, property: &CStr) -> Result<(), Failure> {
        let zfs = &self.handle.libraries.zfs;
        // SAFETY: the handle is live, the string ends with NUL.
        let code = unsafe { (zfs.zfs_prop_inherit)(self.raw.as_ptr(), property.as_ptr(), 0) };
        self.handle.outcome(code)
    }

    /// Calls `act` on each child or snapshot of this dataset, in no particular order. If it returns `false`, the call fails with
    /// whatever error libzfs had last. A panic in it aborts the process.
    pub(in crate::zfs) fn for_each_relative(
        &self,
        relatives: Relatives,
        act: &mut dyn FnMut(&Dataset<'h>) -> bool,
    ) -> Result<(), Failure> {
        let (zfs, raw) = (&self.handle.libraries.zfs, self.raw.as_ptr());
        let mut walk = Walk {
            handle: self.handle,
            act,
        };
        let data = (&raw mut walk).cast();
        let code = match relatives {
            // SAFETY: the handle is live; `visit` gets the pointer back as it is, during this call only.
            Relatives::Children => unsafe { (zfs.zfs_iter_filesystems)(raw, visit, data) },
            // The arguments of 0 mean full handles, and snapshots of any age.
            // SAFETY: the handle is live; `visit` gets the pointer back as it is, during this call only.
            Relatives::Snapshots => unsafe { (zfs.zfs_iter_snapshots)(raw, 0, visit, data, 0, 0) },
        };
        self.handle.outcome(code)
    }
}

impl Drop for Dataset<'_> {
    fn drop(&mut self) {
        // SAFETY: the handle is live and not used after this.
        unsafe { (self.handle.libraries.zfs.zfs_close)(self.raw.as_ptr()) };
    }
}

/// What to list below a dataset.
#[derive(Debug, Clone, Copy)]
pub(in crate::zfs) enum Relatives {
    /// The filesystems and volumes directly below it.
    Children,
    Snapshots,
}

struct Walk<'h, 'a> {
    handle: &'h Handle,
    act: &'a mut dyn FnMut(&Dataset<'h>) -> bool,
}

unsafe extern "C" fn visit(dataset: *mut c_void, walk: *mut c_void) -> c_int {
    // SAFETY: `Dataset::for_each_relative` passes its own `Walk`, which nothing else uses meanwhile.
    let walk = unsafe { &mut *walk.cast::<Walk<'_, '_>>() };
    let handle = walk.handle;
    // We own the dataset handle that libzfs passed in. `Dataset` closes it when dropped.
    let dataset = NonNull::new(dataset).map(|raw| Dataset { handle, raw });
    c_int::from(dataset.is_some_and(|dataset| !(walk.act)(&dataset)))
}
