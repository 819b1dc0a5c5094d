//! Bindings for importing and exporting pools. The calls that scan disks are in libzutil, which libzfs loads.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::ptr::{null, null_mut};

use libloading::{Error, Library};

use super::handle::{Failure, Handle};
use super::nvlist::{NvList, NvRef};
use super::pool::PoolHandle;
use super::{Libraries, functions};

functions!(Functions {
    fn zpool_import_props(*mut c_void, *mut c_void, *const c_char, *mut c_void, c_int) -> c_int;
    fn zpool_export(*mut c_void, c_int, *const c_char) -> c_int;
    fn zpool_disable_datasets(*mut c_void, c_int) -> c_int;
    fn zpool_read_label(c_int, *mut *mut c_void, *mut c_int) -> c_int;
});

/// `importargs_t`. Its first fields are the same from OpenZFS 2.1 to 2.4. We leave the remaining fields (`rest`) zero.
#[repr(C)]
struct ImportArguments {
    paths: *mut *mut c_char,
    path_count: c_int,
    pool_name: *const c_char,
    guid: u64,
    cache_file: *const c_char,
    can_be_active: c_int,
    scan: c_int,
    policy: *mut c_void,
    rest: [u64; 8],
}

/// `libpc_handle_t` of 2.2 to 2.4.
#[repr(C)]
struct SearchHandle {
    error: c_int,
    prints_errors: c_int,
    was_refused: c_int,
    has_description: c_int,
    description: [c_char; 1024],
    operations: *const c_void,
    libzfs: *mut c_void,
    rest: [u64; 8],
}

/// `zpool_search_import`, whose signature changed in OpenZFS 2.2.
enum Search {
    /// 2.1.
    WithLibzfs(
        unsafe extern "C" fn(*mut c_void, *mut ImportArguments, *const c_void) -> *mut c_void,
    ),
    /// 2.2 and later.
    WithOwnHandle(unsafe extern "C" fn(*mut SearchHandle, *mut ImportArguments) -> *mut c_void),
}

/// `zpool_search_import`, and the table of libzfs callbacks that it needs (`libzfs_config_ops`).
pub(super) struct Finder {
    search: Search,
    operations: *const c_void,
}

// SAFETY: the pointer refers to a constant in the library, which is never unloaded.
unsafe impl Send for Finder {}
// SAFETY: as above.
unsafe impl Sync for Finder {}

impl Finder {
    /// `release` is the version of the libraries.
    pub(super) fn resolve(library: &Library, release: &str) -> Result<Self, Error> {
        let search = match super::super::same_release(release, "2.1") {
            // SAFETY: the type is the prototype in libzutil.h of this release.
            true => Search::WithLibzfs(*unsafe { library.get("zpool_search_import") }?),
            // SAFETY: as above.
            false => Search::WithOwnHandle(*unsafe { library.get("zpool_search_import") }?),
        };
        Ok(Self {
            search,
            // SAFETY: the symbol is a variable, whose address is kept as it is.
            operations: *unsafe { library.get("libzfs_config_ops") }?,
        })
    }
}

/// `ZFS_IMPORT_ANY_HOST`. We pass it because the caller has already checked which host last imported the pool. The kernel still refuses a
/// pool that is active on another host.
const ANY_HOST: c_int = 2;

impl Handle {
    /// Searches these paths (directories or devices) for pools that have this GUID and are not imported here, and returns their
    /// configurations. The kernel does a trial import of each pool. If another host may be using the pool, that includes the `multihost`
    /// activity check.
    pub(in crate::zfs) fn find_pool(&self, guid: u64, paths: &[&CStr]) -> Option<NvList> {
        let libraries = self.libraries();
        let mut paths: Vec<*mut c_char> = paths.iter().map(|p| p.as_ptr().cast_mut()).collect();
        let mut arguments = ImportArguments {
            paths: paths.as_mut_ptr(),
            path_count: c_int::try_from(paths.len()).unwrap_or(0),
            pool_name: null(),
            guid,
            cache_file: null(),
            can_be_active: 0,
            scan: 1,
            policy: null_mut(),
            rest: [0; 8],
        };
        let finder = &libraries.finder;
        let found = match finder.search {
            // SAFETY: all pointers are live during the call, which changes none of the strings.
            Search::WithLibzfs(search) => unsafe {
                search(self.as_ptr(), &raw mut arguments, finder.operations)
            },
            Search::WithOwnHandle(search) => {
                let mut handle = SearchHandle {
                    error: 0,
                    prints_errors: 0,
                    was_refused: 0,
                    has_description: 0,
                    description: [0; 1024],
                    operations: finder.operations,
                    libzfs: self.as_ptr(),
                    rest: [0; 8],
                };
                // SAFETY: as above.
                unsafe { search(&raw mut handle, &raw mut arguments) }
            }
        };
        // SAFETY: the caller owns the list.
        unsafe { NvList::from_raw(libraries, found) }
    }

    /// Imports a pool with a configuration that [`Self::find_pool`] has found. Nothing is mounted.
    pub(in crate::zfs) fn import_pool(
        &self,
        configuration: NvRef<'_>,
        properties: &mut NvList,
    ) -> Result<(), Failure> {
        // SAFETY: the handle and both lists are live; the call changes neither list.
        let code = unsafe {
            (self.libraries().import.zpool_import_props)(
                self.as_ptr(),
                configuration.as_ptr(),
                null(),
                properties.as_mut_ptr(),
                ANY_HOST,
            )
        };
        self.outcome(code)
    }
}

impl PoolHandle<'_> {
    /// Unmounts all filesystems of the pool that this process sees, and exports it.
    pub(in crate::zfs) fn export(&mut self) -> Result<(), Failure> {
        let handle = self.handle();
        let functions = &handle.libraries().import;
        // SAFETY: the handle is live.
        handle.outcome(unsafe { (functions.zpool_disable_datasets)(self.as_ptr(), 0) })?;
        let history = c"zvolt: moved to another host";
        // SAFETY: the handle is live, the text ends with NUL.
        handle.outcome(unsafe { (functions.zpool_export)(self.as_ptr(), 0, history.as_ptr()) })
    }
}

impl Libraries {
    /// Reads the ZFS label of an open device; `None` when there is none.
    pub(in crate::zfs) fn read_label(&'static self, device: c_int) -> Option<NvList> {
        let (mut label, mut count) = (null_mut(), 0);
        // SAFETY: the descriptor is open; the list is given to the caller.
        let code =
            unsafe { (self.import.zpool_read_label)(device, &raw mut label, &raw mut count) };
        // SAFETY: as above; it is null when there is no label.
        let label = unsafe { NvList::from_raw(self, label) };
        label.filter(|_| code == 0 && count > 0)
    }
}
