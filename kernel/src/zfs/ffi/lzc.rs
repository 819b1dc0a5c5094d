//! libzfs_core. Each call is a single ioctl and can be made from any thread, after
//! [`Libraries::init_core`].

use std::ffi::{CStr, c_char, c_int, c_uint, c_void};
use std::fs::File;
use std::os::fd::AsRawFd;

use nix::errno::Errno;
use nix::libc::EBADMSG;

use super::super::keys::WrappingKey;
use super::nvlist::{NvList, Value};
use super::{Kind, Libraries, functions, text};

functions!(Functions {
    fn libzfs_core_init() -> c_int;
    fn lzc_create(*const c_char, c_int, *mut c_void, *mut u8, c_uint) -> c_int;
    fn lzc_load_key(*const c_char, c_int, *mut u8, c_uint) -> c_int;
    fn lzc_unload_key(*const c_char) -> c_int;
    fn lzc_change_key(*const c_char, u64, *mut c_void, *mut u8, c_uint) -> c_int;
    fn lzc_destroy(*const c_char) -> c_int;
    fn lzc_exists(*const c_char) -> c_int;
    fn lzc_rename(*const c_char, *const c_char) -> c_int;
    fn lzc_snapshot(*mut c_void, *mut c_void, *mut *mut c_void) -> c_int;
    fn lzc_destroy_snaps(*mut c_void, c_int, *mut *mut c_void) -> c_int;
    fn lzc_bookmark(*mut c_void, *mut *mut c_void) -> c_int;
    fn lzc_get_bookmarks(*const c_char, *mut c_void, *mut *mut c_void) -> c_int;
    fn lzc_destroy_bookmarks(*mut c_void, *mut *mut c_void) -> c_int;
    fn lzc_hold(*mut c_void, c_int, *mut *mut c_void) -> c_int;
    fn lzc_release(*mut c_void, *mut *mut c_void) -> c_int;
    fn lzc_sync(*const c_char, *mut c_void, *mut *mut c_void) -> c_int;
    fn lzc_clone(*const c_char, *const c_char, *mut c_void) -> c_int;
    fn lzc_promote(*const c_char, *mut c_char, c_int) -> c_int;
    fn lzc_channel_program(
        *const c_char,
        *const c_char,
        u64,
        u64,
        *mut c_void,
        *mut *mut c_void
    ) -> c_int;
    fn lzc_channel_program_nosync(
        *const c_char,
        *const c_char,
        u64,
        u64,
        *mut c_void,
        *mut *mut c_void
    ) -> c_int;
});

/// `ZFS_MAX_DATASET_NAME_LEN` (`sys/fs/zfs.h`), with its NUL.
const NAME_MAX: usize = 256;

/// `DCP_CMD_NEW_KEY` (`sys/fs/zfs.h`).
const NEW_KEY: u64 = 2;

/// `ZCP_DEFAULT_INSTRLIMIT`, `ZCP_DEFAULT_MEMLIMIT` (`sys/zcp.h`).
const INSTRUCTIONS: u64 = 10_000_000;
const MEMORY: u64 = 10 << 20;

/// The error of a call that takes several snapshot names. The call has changed nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::zfs) struct Refusal {
    /// The result of the call.
    pub(in crate::zfs) code: c_int,
    /// The error code of each name for which the kernel reported one.
    pub(in crate::zfs) names: Vec<(String, c_int)>,
}

/// What `lzc_load_key` does with a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::zfs) enum KeyUse {
    Load,
    /// Only checks whether the key is correct, without loading it.
    Try,
}

/// `lzc_channel_program` or `lzc_channel_program_nosync`.
type RunProgram = unsafe extern "C" fn(
    *const c_char,
    *const c_char,
    u64,
    u64,
    *mut c_void,
    *mut *mut c_void,
) -> c_int;

/// The result of an lzc call: an errno, or one of `zfs_errno_t` from 1024 on.
pub(super) fn outcome(code: c_int) -> Result<(), c_int> {
    if code == 0 { Ok(()) } else { Err(code) }
}

impl Libraries {
    /// Opens `/dev/zfs` for the lzc calls; it stays open until the process exits.
    pub(in crate::zfs) fn init_core(&self) -> Result<(), Errno> {
        // SAFETY: the function takes its own lock, and keeps a reference count.
        outcome(unsafe { (self.core.libzfs_core_init)() }).map_err(Errno::from_raw)
    }

    /// `lzc_create`. With a key, the properties must say how the dataset is encrypted.
    pub(in crate::zfs) fn create(
        &self,
        dataset: &CStr,
        kind: Kind,
        properties: &mut NvList,
        mut key: Option<WrappingKey>,
    ) -> Result<(), c_int> {
        let (key, length) = match &mut key {
            Some(key) => (key.as_mut_ptr(), WrappingKey::LENGTH),
            None => (std::ptr::null_mut(), 0),
        };
        // SAFETY: the name and the list are valid for the call, and so are `length` bytes of the key.
        outcome(unsafe {
            (self.core.lzc_create)(
                dataset.as_ptr(),
                kind.lzc_type(),
                properties.as_mut_ptr(),
                key,
                length,
            )
        })
    }

    /// `lzc_load_key`.
    pub(in crate::zfs) fn load_key(
        &self,
        root: &CStr,
        mut key: WrappingKey,
        mode: KeyUse,
    ) -> Result<(), c_int> {
        let load = self.core.lzc_load_key;
        let noop = c_int::from(mode == KeyUse::Try);
        // SAFETY: the name is valid for the call, and so are `LENGTH` bytes of the key.
        outcome(unsafe { load(root.as_ptr(), noop, key.as_mut_ptr(), WrappingKey::LENGTH) })
    }

    /// `lzc_unload_key`.
    pub(in crate::zfs) fn unload_key(&self, root: &CStr) -> Result<(), c_int> {
        // SAFETY: the name is valid for the call.
        outcome(unsafe { (self.core.lzc_unload_key)(root.as_ptr()) })
    }

    /// `lzc_change_key`. The properties say how the new key is used.
    pub(in crate::zfs) fn change_key(
        &self,
        root: &CStr,
        properties: &mut NvList,
        mut key: WrappingKey,
    ) -> Result<(), c_int> {
        // SAFETY: the name and the list are valid for the call, and so are `LENGTH` bytes of the key.
        outcome(unsafe {
            (self.core.lzc_change_key)(
                root.as_ptr(),
                NEW_KEY,
                properties.as_mut_ptr(),
                key.as_mut_ptr(),
                WrappingKey::LENGTH,
            )
        })
    }

    /// `lzc_destroy`: one dataset, never its children.
    pub(in crate::zfs) fn destroy(&self, dataset: &CStr) -> Result<(), c_int> {
        // SAFETY: the name is valid for the call.
        outcome(unsafe { (self.core.lzc_destroy)(dataset.as_ptr()) })
    }

    /// `lzc_exists`. `true` is reliable, but `false` is also returned for any error.
    pub(in crate::zfs) fn surely_exists(&self, dataset: &CStr) -> bool {
        // SAFETY: the name is valid for the call.
        unsafe { (self.core.lzc_exists)(dataset.as_ptr()) != 0 }
    }

    /// `lzc_rename`: a dataset with its descendants.
    pub(in crate::zfs) fn rename(&self, from: &CStr, to: &CStr) -> Result<(), c_int> {
        // SAFETY: both names are valid for the call.
        outcome(unsafe { (self.core.lzc_rename)(from.as_ptr(), to.as_ptr()) })
    }

    /// `lzc_snapshot`: creates all of the snapshots in one transaction group, or none.
    pub(in crate::zfs) fn snapshot(
        &'static self,
        names: &mut NvList,
        properties: &mut NvList,
    ) -> Result<(), Refusal> {
        let mut errors = std::ptr::null_mut();
        // SAFETY: both lists are valid for the call. It sets `errors` to null, or to a list that we then own.
        let code = unsafe {
            (self.core.lzc_snapshot)(names.as_mut_ptr(), properties.as_mut_ptr(), &raw mut errors)
        };
        self.per_name(code, errors)
    }

    /// `lzc_destroy_snaps`. A snapshot that does not exist is not an error.
    pub(in crate::zfs) fn destroy_snapshots(
        &'static self,
        names: &mut NvList,
        is_deferred: bool,
    ) -> Result<(), Refusal> {
        let mut errors = std::ptr::null_mut();
        // SAFETY: the list is valid for the call. It sets `errors` to null, or to a list that we then own.
        let code = unsafe {
            (self.core.lzc_destroy_snaps)(
                names.as_mut_ptr(),
                c_int::from(is_deferred),
                &raw mut errors,
            )
        };
        self.per_name(code, errors)
    }

    /// `lzc_bookmark`. The list maps bookmarks to snapshots.
    pub(in crate::zfs) fn bookmark(&'static self, list: &mut NvList) -> Result<(), c_int> {
        let mut errors = std::ptr::null_mut();
        // SAFETY: the list is valid for the call. It sets `errors` to null, or to a list that we then own.
        let code = unsafe { (self.core.lzc_bookmark)(list.as_mut_ptr(), &raw mut errors) };
        self.per_name(code, errors).map_err(|refusal| refusal.code)
    }

    /// `lzc_destroy_bookmarks`. The list has their names.
    pub(in crate::zfs) fn destroy_bookmarks(&'static self, list: &mut NvList) -> Result<(), c_int> {
        let mut errors = std::ptr::null_mut();
        // SAFETY: the list is valid for the call. It sets `errors` to null, or to a list that we then own.
        let code = unsafe { (self.core.lzc_destroy_bookmarks)(list.as_mut_ptr(), &raw mut errors) };
        self.per_name(code, errors).map_err(|refusal| refusal.code)
    }

    /// `lzc_hold`. The list maps snapshots to tags. The holds end with the last close of `until`, an open `/dev/zfs`. Without one, they
    /// outlast this process.
    pub(in crate::zfs) fn hold(
        &'static self,
        list: &mut NvList,
        until: Option<&File>,
    ) -> Result<(), c_int> {
        let until = until.map_or(-1, AsRawFd::as_raw_fd);
        let mut errors = std::ptr::null_mut();
        // SAFETY: the list is valid for the call. It sets `errors` to null, or to a list that we then own.
        let code = unsafe { (self.core.lzc_hold)(list.as_mut_ptr(), until, &raw mut errors) };
        self.per_name(code, errors).map_err(|refusal| refusal.code)
    }

    /// `lzc_release`. The list maps snapshots to lists of tags.
    pub(in crate::zfs) fn release(&'static self, list: &mut NvList) -> Result<(), c_int> {
        let mut errors = std::ptr::null_mut();
        // SAFETY: the list is valid for the call. It sets `errors` to null, or to a list that we then own.
        let code = unsafe { (self.core.lzc_release)(list.as_mut_ptr(), &raw mut errors) };
        self.per_name(code, errors).map_err(|refusal| refusal.code)
    }

    /// `lzc_get_bookmarks`: maps the part of each name after the `#` to the `wanted` properties.
    pub(in crate::zfs) fn bookmarks(
        &'static self,
        dataset: &CStr,
        wanted: &mut NvList,
    ) -> Result<Option<NvList>, c_int> {
        let mut found = std::ptr::null_mut();
        // SAFETY: the name and the list are valid for the call. It sets `found` to null, or to a list that we then own.
        let code = unsafe {
            (self.core.lzc_get_bookmarks)(dataset.as_ptr(), wanted.as_mut_ptr(), &raw mut found)
        };
        // SAFETY: the call transferred ownership of the list to us.
        let found = unsafe { NvList::from_raw(self, found) };
        outcome(code).map(|()| found)
    }

    /// `lzc_sync`.
    pub(in crate::zfs) fn sync(&self, pool: &CStr, options: &mut NvList) -> Result<(), c_int> {
        // SAFETY: the name and the list are valid for the call, which ignores its last argument.
        outcome(unsafe {
            (self.core.lzc_sync)(pool.as_ptr(), options.as_mut_ptr(), std::ptr::null_mut())
        })
    }

    /// Converts the return code of a call, and the list of per-name errors that it returned.
    fn per_name(&'static self, code: c_int, errors: *mut c_void) -> Result<(), Refusal> {
        // SAFETY: the call transferred ownership of the list to us.
        let errors = unsafe { NvList::from_raw(self, errors) };
        outcome(code).map_err(|code| Refusal {
            code,
            names: errors.map_or_else(Vec::new, |list| {
                let numbers = |(name, value)| match value {
                    Value::I32(code) => Some((name, code)),
                    _ => None,
                };
                list.as_ref().pairs().filter_map(numbers).collect()
            }),
        })
    }

    /// `lzc_clone`.
    pub(in crate::zfs) fn clone_snapshot(
        &self,
        dataset: &CStr,
        origin: &CStr,
        properties: &mut NvList,
    ) -> Result<(), c_int> {
        // SAFETY: the names and the list are valid for the call.
        outcome(unsafe {
            (self.core.lzc_clone)(dataset.as_ptr(), origin.as_ptr(), properties.as_mut_ptr())
        })
    }

    /// `lzc_promote`. With `EEXIST` it also returns the conflicting snapshot name (the part after the `@`).
    pub(in crate::zfs) fn promote(&self, dataset: &CStr) -> Result<(), (c_int, String)> {
        let mut name = [0_u8; NAME_MAX];
        // SAFETY: the name is valid for the call; the buffer is one byte longer than the size that we pass, and that byte stays zero.
        let code = unsafe {
            (self.core.lzc_promote)(
                dataset.as_ptr(),
                name.as_mut_ptr().cast(),
                (NAME_MAX - 1) as c_int,
            )
        };
        outcome(code).map_err(|code| (code, text(name.as_ptr().cast()).unwrap_or_default()))
    }

    /// `lzc_channel_program`: runs a program in one transaction group and returns its numeric result. On failure, returns the error code
    /// and the Lua interpreter's message.
    pub(in crate::zfs) fn run_program(
        &'static self,
        pool: &CStr,
        program: &CStr,
        arguments: &mut NvList,
    ) -> Result<i64, (c_int, String)> {
        let answer = self.program(self.core.lzc_channel_program, pool, program, arguments)?;
        match answer.as_ref().get("return") {
            Some(Value::I64(number)) => Ok(number),
            _ => Err((EBADMSG, "the program returned no number".to_owned())),
        }
    }

    /// `lzc_channel_program_nosync`: runs a read-only program, without waiting for a transaction group. The program's result is under
    /// `return` in the returned list. On failure, returns the error code and the Lua interpreter's message.
    pub(in crate::zfs) fn read_by_program(
        &'static self,
        pool: &CStr,
        program: &CStr,
        arguments: &mut NvList,
    ) -> Result<NvList, (c_int, String)> {
        let run = self.core.lzc_channel_program_nosync;
        self.program(run, pool, program, arguments)
    }

    fn program(
        &'static self,
        run: RunProgram,
        pool: &CStr,
        program: &CStr,
        arguments: &mut NvList,
    ) -> Result<NvList, (c_int, String)> {
        let (pool, program, list) = (pool.as_ptr(), program.as_ptr(), arguments.as_mut_ptr());
        let mut answer = std::ptr::null_mut();
        // SAFETY: the strings and the list are valid for the call. It sets `answer` to null, or to a list that we then own.
        let code = unsafe { run(pool, program, INSTRUCTIONS, MEMORY, list, &raw mut answer) };
        // SAFETY: the call transferred ownership of the list to us.
        let answer = unsafe { NvList::from_raw(self, answer) };
        if code != 0 {
            let message = answer.and_then(|list| list.as_ref().text("error"));
            return Err((code, message.unwrap_or_default()));
        }
        answer.ok_or_else(|| (EBADMSG, "the program returned nothing".to_owned()))
    }
}
