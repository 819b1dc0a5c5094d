//! libnvpair, libzfs_core and libzfs of OpenZFS 2.1 to 2.4. They are loaded at run time by soname,
//! so that one binary works with all of these versions.
//!
//! The prototypes are those of `sys/nvpair.h`, `libzfs_core.h`, `libzfs.h` and `zfs_prop.h`. They differ between these versions only in
//! `const` qualifiers. The exception is the search for importable pools (`import`). Only that and the first record of a stream
//! (`stream`) depend on the layout of a C struct.

mod event;
pub(super) mod handle;
mod import;
mod lzc;
pub(super) mod nvlist;
pub(super) mod pool;
mod stream;

use std::ffi::{CStr, c_char, c_int};
use std::path::Path;
use std::sync::OnceLock;

use libloading::Library;

use super::Error;
use crate::ffi::functions;
pub(super) use lzc::{KeyUse, Refusal};
pub(super) use stream::BeginRecord;

/// Newest first. Version 5 was never released.
const LIBZFS: [&str; 3] = ["libzfs.so.7", "libzfs.so.6", "libzfs.so.4"];
const LIBZFS_CORE: &str = "libzfs_core.so.3";
const LIBNVPAIR: &str = "libnvpair.so.3";
const LIBUUTIL: &str = "libuutil.so.3";
/// Where the container image keeps the libraries of additional release series, in subdirectories such as `zfs-2.4`. They cannot share a
/// directory with the default libraries, because most of the file names are the same.
const BUNDLED: &str = "/usr/lib/zvolt";

functions!(Tables {
    fn zfs_version_userland(*mut c_char, c_int) -> *const c_char;
    fn zfs_name_to_prop(*const c_char) -> c_int;
    fn zfs_prop_get_type(c_int) -> c_int;
    fn zfs_prop_readonly(c_int) -> c_int;
    fn zfs_prop_setonce(c_int) -> c_int;
    fn zfs_prop_valid_for_type(c_int, c_int, c_int) -> c_int;
    fn zfs_prop_string_to_index(c_int, *const c_char, *mut u64) -> c_int;
    fn zfs_prop_index_to_string(c_int, u64, *mut *const c_char) -> c_int;
    fn zfs_prop_values(c_int) -> *const c_char;
});

/// The type of a dataset: `zfs_type_t`, and `enum lzc_dataset_type`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// `ZFS_TYPE_FILESYSTEM`.
    Filesystem,
    /// `ZFS_TYPE_VOLUME`.
    Volume,
}

impl Kind {
    const fn zfs_type(self) -> c_int {
        match self {
            Self::Filesystem => 1 << 0,
            Self::Volume => 1 << 2,
        }
    }

    const fn lzc_type(self) -> c_int {
        match self {
            Self::Filesystem => 2,
            Self::Volume => 3,
        }
    }
}

/// How a native property's value is stored (`zprop_type_t`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PropType {
    Number,
    String,
    Index,
}

/// A native property (`zfs_prop_t`): an index into the tables of the loaded libzfs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Prop(c_int);

/// The three libraries.
pub(super) struct Libraries {
    nv: nvlist::Functions,
    core: lzc::Functions,
    stream: stream::Functions,
    tables: Tables,
    zfs: handle::Functions,
    pool: pool::Functions,
    event: event::Functions,
    import: import::Functions,
    finder: import::Finder,
    /// Version of the userland, `2.3.9-1`.
    pub(super) userland: String,
}

/// Loads the libraries once. A failure is not cached, because the libraries may be installed later.
pub(super) fn libraries(module_version: Option<&str>) -> Result<&'static Libraries, Error> {
    static LIBRARIES: OnceLock<Libraries> = OnceLock::new();
    if cfg!(target_feature = "crt-static") {
        return Err(Error::SingleFile);
    }
    if let Some(libraries) = LIBRARIES.get() {
        return Ok(libraries);
    }
    let loaded = load(module_version)?;
    Ok(LIBRARIES.get_or_init(|| loaded))
}

/// If several versions are installed, loads the one that matches the kernel module, and otherwise
/// the newest.
fn load(module_version: Option<&str>) -> Result<Libraries, Error> {
    let mut first: Result<Libraries, Error> =
        Err(not_installed(LIBZFS[1], "no known soname was tried"));
    for soname in LIBZFS {
        match load_one(soname, module_version) {
            Ok(libraries)
                if module_version
                    .is_none_or(|module| super::same_release(&libraries.userland, module)) =>
            {
                return Ok(libraries);
            }
            Ok(libraries) if first.is_err() => first = Ok(libraries),
            Ok(_) => {}
            // If no library loads, report the error of just one soname.
            Err(error) if first.is_err() && soname == LIBZFS[1] => first = Err(error),
            Err(_) => {}
        }
    }
    first
}

fn load_one(soname: &'static str, module_version: Option<&str>) -> Result<Libraries, Error> {
    let zfs = match (open(soname), module_version) {
        (Err(error), Some(module)) => open_bundled(soname, module)?.ok_or(error)?,
        (installed, _) => installed?,
    };
    let core = open(LIBZFS_CORE)?;
    let nv = open(LIBNVPAIR)?;
    let lacks =
        |name: &'static str| move |e: libloading::Error| not_installed(name, &linker_message(&e));
    let tables = Tables::resolve(&zfs).map_err(lacks(soname))?;
    let userland = userland(&tables);
    let libraries = Libraries {
        finder: import::Finder::resolve(&zfs, &userland).map_err(lacks(soname))?,
        import: import::Functions::resolve(&zfs).map_err(lacks(soname))?,
        userland,
        tables,
        nv: nvlist::Functions::resolve(&nv).map_err(lacks(LIBNVPAIR))?,
        core: lzc::Functions::resolve(&core).map_err(lacks(LIBZFS_CORE))?,
        stream: stream::Functions::resolve(&core).map_err(lacks(LIBZFS_CORE))?,
        zfs: handle::Functions::resolve(&zfs).map_err(lacks(soname))?,
        pool: pool::Functions::resolve(&zfs).map_err(lacks(soname))?,
        event: event::Functions::resolve(&zfs).map_err(lacks(soname))?,
    };
    // Never unload the libraries: the function pointers above must stay valid until the process exits.
    std::mem::forget((zfs, core, nv));
    Ok(libraries)
}

/// Opens the libzfs in [`BUNDLED`] that matches the kernel module's release series, if there is one.
fn open_bundled(soname: &str, module_version: &str) -> Result<Option<Library>, Error> {
    let path = |name: &str| format!("{BUNDLED}/zfs-{}/{name}", super::series(module_version));
    if !Path::new(&path(soname)).exists() {
        return Ok(None);
    }
    // Load the bundled dependencies first. The dynamic linker does not search for a soname that is already loaded, so libzfs links to these
    // copies, and keeps them loaded.
    let needed = [LIBNVPAIR, LIBUUTIL, LIBZFS_CORE].into_iter();
    let _needed = needed
        .map(|name| open(&path(name)))
        .collect::<Result<Vec<_>, _>>()?;
    open(&path(soname)).map(Some)
}

fn open(soname: &str) -> Result<Library, Error> {
    // SAFETY: the constructors of these libraries only fill tables of their own.
    unsafe { Library::new(soname) }.map_err(|e| not_installed(soname, &linker_message(&e)))
}

/// The message of the dynamic linker. The error itself only says "dlopen failed" and has the
/// message as its source.
fn linker_message(error: &libloading::Error) -> String {
    std::error::Error::source(error).map_or_else(|| error.to_string(), ToString::to_string)
}

fn not_installed(library: &str, reason: &str) -> Error {
    Error::NotInstalled {
        library: library.to_owned(),
        reason: reason.to_owned(),
    }
}

/// The version of the userland libraries. In OpenZFS 2.0 and 2.1, `zfs_version_userland` fills the caller's buffer and returns nothing.
/// Later versions ignore the buffer and return a string. libzfs.so.4 can be either kind, and the C calling conventions let one call work
/// for both.
fn userland(tables: &Tables) -> String {
    let mut buffer = [0_u8; 128];
    // SAFETY: the buffer is one byte longer than the size that we pass, and that byte stays zero.
    let returned = unsafe { (tables.zfs_version_userland)(buffer.as_mut_ptr().cast(), 127) };
    let text = match CStr::from_bytes_until_nul(&buffer) {
        Ok(text) if !text.is_empty() => text.to_string_lossy().into_owned(),
        _ => text(returned).unwrap_or_default(),
    };
    text.trim_start_matches("zfs-").to_owned()
}

/// Copies a C string that the library returned.
fn text(pointer: *const c_char) -> Option<String> {
    if pointer.is_null() {
        return None;
    }
    // SAFETY: not null, and the library's strings end with NUL and outlive this copy.
    Some(
        unsafe { CStr::from_ptr(pointer) }
            .to_string_lossy()
            .into_owned(),
    )
}

impl Libraries {
    /// A native property by its name. Like all functions that use the tables, this only works after
    /// a handle has been created once.
    pub(super) fn prop(&self, name: &CStr) -> Option<Prop> {
        // SAFETY: reads tables that libzfs_init filled.
        let number = unsafe { (self.tables.zfs_name_to_prop)(name.as_ptr()) };
        (number >= 0).then_some(Prop(number))
    }

    /// The type of a property; `None` when it is unknown.
    pub(super) fn prop_type(&self, prop: Prop) -> Option<PropType> {
        // SAFETY: the number came from the same library.
        match unsafe { (self.tables.zfs_prop_get_type)(prop.0) } {
            0 => Some(PropType::Number),
            1 => Some(PropType::String),
            2 => Some(PropType::Index),
            _ => None,
        }
    }

    /// Whether the property can be set on a dataset that exists.
    pub(super) fn can_be_set(&self, prop: Prop) -> bool {
        // SAFETY: the number came from the same library.
        unsafe { (self.tables.zfs_prop_readonly)(prop.0) == 0 }
    }

    /// Whether the property can only be set when a dataset is created.
    pub(super) fn is_set_once(&self, prop: Prop) -> bool {
        // SAFETY: the number came from the same library.
        unsafe { (self.tables.zfs_prop_setonce)(prop.0) != 0 }
    }

    pub(super) fn applies_to(&self, prop: Prop, kind: Kind) -> bool {
        // SAFETY: the number came from the same library.
        unsafe { (self.tables.zfs_prop_valid_for_type)(prop.0, kind.zfs_type(), 0) != 0 }
    }

    pub(super) fn index_of(&self, prop: Prop, value: &CStr) -> Option<u64> {
        let mut index = 0;
        // SAFETY: the number came from the same library, the value ends with NUL.
        let code = unsafe {
            (self.tables.zfs_prop_string_to_index)(prop.0, value.as_ptr(), &raw mut index)
        };
        (code == 0).then_some(index)
    }

    pub(super) fn index_name(&self, prop: Prop, index: u64) -> Option<String> {
        let mut name = std::ptr::null();
        // SAFETY: the number came from the same library; the string is one of its constants.
        let code = unsafe { (self.tables.zfs_prop_index_to_string)(prop.0, index, &raw mut name) };
        if code == 0 { text(name) } else { None }
    }

    /// The values that an index property accepts, as text.
    pub(super) fn values(&self, prop: Prop) -> String {
        // SAFETY: the number came from the same library; the string is one of its constants.
        text(unsafe { (self.tables.zfs_prop_values)(prop.0) }).unwrap_or_default()
    }
}

impl std::fmt::Debug for Libraries {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Libraries")
            .field("userland", &self.userland)
            .finish_non_exhaustive()
    }
}

/// The control device of ZFS. We check that it exists before calling `libzfs_init`, which would run modprobe if the module is missing.
pub(super) const DEVICE: &str = "/dev/zfs";

/// The version of the loaded module (`<sys>/module/zfs/version`), such as `2.3.9-1`; `None` when it
/// is not loaded.
pub(super) fn module_version(sys: &Path) -> Result<Option<String>, crate::SysError> {
    crate::attr::read_if_present(&sys.join("module/zfs/version"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_names_a_missing_library() {
        let error = open("libzvolt-no-such.so.1").err().unwrap();
        let Error::NotInstalled { library, reason } = &error else {
            panic!("{error}");
        };
        assert_eq!(library, "libzvolt-no-such.so.1");
        assert!(reason.contains("libzvolt-no-such"), "{reason}");
        assert!(error.to_string().contains("zfsutils-linux"));
    }

    #[test]
    fn the_version_of_the_module_is_read_from_sysfs() {
        let sys = tempfile::tempdir().unwrap();
        assert_eq!(module_version(sys.path()).unwrap(), None);
        std::fs::create_dir_all(sys.path().join("module/zfs")).unwrap();
        std::fs::write(sys.path().join("module/zfs/version"), "2.3.9-1\n").unwrap();
        assert_eq!(
            module_version(sys.path()).unwrap().as_deref(),
            Some("2.3.9-1")
        );
    }
}
