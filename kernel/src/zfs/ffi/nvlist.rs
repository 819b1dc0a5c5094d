//! Name-value lists (`sys/nvpair.h`).

use std::ffi::{CStr, c_char, c_int, c_uint, c_void};
use std::marker::PhantomData;
use std::ptr::NonNull;

use nix::errno::Errno;

use super::{Libraries, functions, text};
use crate::error::SysError;

functions!(Functions {
    fn nvlist_alloc(*mut *mut c_void, c_uint, c_int) -> c_int;
    fn nvlist_free(*mut c_void);
    fn nvlist_add_boolean(*mut c_void, *const c_char) -> c_int;
    fn nvlist_add_boolean_value(*mut c_void, *const c_char, c_int) -> c_int;
    fn nvlist_add_nvlist(*mut c_void, *const c_char, *mut c_void) -> c_int;
    fn nvlist_add_uint64(*mut c_void, *const c_char, u64) -> c_int;
    fn nvlist_add_string(*mut c_void, *const c_char, *const c_char) -> c_int;
    fn nvlist_next_nvpair(*mut c_void, *const c_void) -> *mut c_void;
    fn nvpair_name(*const c_void) -> *const c_char;
    fn nvpair_type(*const c_void) -> c_int;
    fn nvpair_value_int32(*const c_void, *mut i32) -> c_int;
    fn nvpair_value_int64(*const c_void, *mut i64) -> c_int;
    fn nvpair_value_uint64(*const c_void, *mut u64) -> c_int;
    fn nvpair_value_uint64_array(*const c_void, *mut *mut u64, *mut c_uint) -> c_int;
    fn nvpair_value_string(*const c_void, *mut *const c_char) -> c_int;
    fn nvpair_value_nvlist(*const c_void, *mut *mut c_void) -> c_int;
    fn nvpair_value_nvlist_array(*const c_void, *mut *mut *mut c_void, *mut c_uint) -> c_int;
});

/// `NV_UNIQUE_NAME`: adding a name again replaces it.
const NV_UNIQUE_NAME: c_uint = 1;

/// `data_type_t`.
const DATA_TYPE_INT32: c_int = 5;
const DATA_TYPE_INT64: c_int = 7;
const DATA_TYPE_UINT64: c_int = 8;
const DATA_TYPE_STRING: c_int = 9;
const DATA_TYPE_UINT64_ARRAY: c_int = 16;
const DATA_TYPE_NVLIST: c_int = 19;
const DATA_TYPE_NVLIST_ARRAY: c_int = 20;

/// A list that this process owns.
pub(in crate::zfs) struct NvList {
    libraries: &'static Libraries,
    raw: NonNull<c_void>,
}

// SAFETY: libnvpair keeps a list on the heap, with no thread-local state (nvpair.c); `NvRef`s borrow the list.
unsafe impl Send for NvList {}

impl NvList {
    /// An empty list. Here and below, `subject` is the dataset or pool to name in errors.
    pub(in crate::zfs) fn new(
        libraries: &'static Libraries,
        subject: &str,
    ) -> Result<Self, SysError> {
        let mut raw = std::ptr::null_mut();
        // SAFETY: writes the new list to the pointer.
        let code = unsafe { (libraries.nv.nvlist_alloc)(&raw mut raw, NV_UNIQUE_NAME, 0) };
        check("nvlist_alloc", subject, code)?;
        let missing = || SysError::new("nvlist_alloc", subject, Errno::ENOMEM);
        let raw = NonNull::new(raw).ok_or_else(missing)?;
        Ok(Self { libraries, raw })
    }

    /// A list of these names and strings.
    pub(in crate::zfs) fn of_strings(
        libraries: &'static Libraries,
        subject: &str,
        pairs: &[(impl AsRef<CStr>, impl AsRef<CStr>)],
    ) -> Result<Self, SysError> {
        let mut list = Self::new(libraries, subject)?;
        for (name, value) in pairs {
            list.add_string(subject, name.as_ref(), value.as_ref())?;
        }
        Ok(list)
    }

    /// Takes ownership of a list that a library call returned; `None` when `raw` is null.
    ///
    /// # Safety
    ///
    /// `raw` is null, or a list that nothing else uses or frees.
    pub(super) unsafe fn from_raw(libraries: &'static Libraries, raw: *mut c_void) -> Option<Self> {
        NonNull::new(raw).map(|raw| Self { libraries, raw })
    }

    pub(in crate::zfs) fn as_ref(&self) -> NvRef<'_> {
        // SAFETY: the list is live, and can only be changed through a mutable borrow.
        unsafe { NvRef::new(self.libraries, self.raw) }
    }

    /// Adds a name without a value.
    pub(in crate::zfs) fn add_name(&mut self, subject: &str, name: &CStr) -> Result<(), SysError> {
        let add = self.libraries.nv.nvlist_add_boolean;
        // SAFETY: the list is live; the name is copied.
        let code = unsafe { add(self.raw.as_ptr(), name.as_ptr()) };
        check("nvlist_add_boolean", subject, code)
    }

    pub(in crate::zfs) fn add_false(&mut self, subject: &str, name: &CStr) -> Result<(), SysError> {
        let add = self.libraries.nv.nvlist_add_boolean_value;
        // SAFETY: the list is live; the name is copied.
        let code = unsafe { add(self.raw.as_ptr(), name.as_ptr(), 0) };
        check("nvlist_add_boolean_value", subject, code)
    }

    pub(in crate::zfs) fn add_list(
        &mut self,
        subject: &str,
        name: &CStr,
        value: &Self,
    ) -> Result<(), SysError> {
        let add = self.libraries.nv.nvlist_add_nvlist;
        // SAFETY: both lists are live; name and value are copied.
        let code = unsafe { add(self.raw.as_ptr(), name.as_ptr(), value.raw.as_ptr()) };
        check("nvlist_add_nvlist", subject, code)
    }

    pub(in crate::zfs) fn add_u64(
        &mut self,
        subject: &str,
        name: &CStr,
        value: u64,
    ) -> Result<(), SysError> {
        let add = self.libraries.nv.nvlist_add_uint64;
        // SAFETY: the list is live; the name is copied.
        let code = unsafe { add(self.raw.as_ptr(), name.as_ptr(), value) };
        check("nvlist_add_uint64", subject, code)
    }

    pub(in crate::zfs) fn add_string(
        &mut self,
        subject: &str,
        name: &CStr,
        value: &CStr,
    ) -> Result<(), SysError> {
        let add = self.libraries.nv.nvlist_add_string;
        // SAFETY: the list is live; name and value are copied.
        let code = unsafe { add(self.raw.as_ptr(), name.as_ptr(), value.as_ptr()) };
        check("nvlist_add_string", subject, code)
    }

    pub(super) fn as_mut_ptr(&mut self) -> *mut c_void {
        self.raw.as_ptr()
    }
}

impl Drop for NvList {
    fn drop(&mut self) {
        // SAFETY: the list is live and not used after this.
        unsafe { (self.libraries.nv.nvlist_free)(self.raw.as_ptr()) };
    }
}

fn check(call: &'static str, subject: &str, code: c_int) -> Result<(), SysError> {
    match code {
        0 => Ok(()),
        _ => Err(SysError::new(call, subject, Errno::from_raw(code))),
    }
}

/// A value. Types that are not needed here are `Other`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::zfs) enum Value<L> {
    I32(i32),
    I64(i64),
    U64(u64),
    Text(String),
    List(L),
    Numbers(Vec<u64>),
    Lists(Vec<L>),
    Other,
}

/// A borrowed list. Its owner lives for `'a`.
#[derive(Clone, Copy)]
pub(in crate::zfs) struct NvRef<'a> {
    libraries: &'static Libraries,
    raw: NonNull<c_void>,
    owner: PhantomData<&'a ()>,
}

impl<'a> NvRef<'a> {
    /// # Safety
    ///
    /// `raw` is a list that stays valid and unchanged for `'a`.
    pub(super) unsafe fn new(libraries: &'static Libraries, raw: NonNull<c_void>) -> Self {
        Self {
            libraries,
            raw,
            owner: PhantomData,
        }
    }

    pub(super) fn as_ptr(self) -> *mut c_void {
        self.raw.as_ptr()
    }

    /// The value of the first pair with this name.
    pub(in crate::zfs) fn get(self, name: &str) -> Option<Value<NvRef<'a>>> {
        self.pairs()
            .find(|(n, _)| n == name)
            .map(|(_, value)| value)
    }

    /// The value with this name, if it is a string.
    pub(in crate::zfs) fn text(self, name: &str) -> Option<String> {
        match self.get(name)? {
            Value::Text(text) => Some(text),
            _ => None,
        }
    }

    /// The value with this name, if it is an unsigned number.
    pub(in crate::zfs) fn number(self, name: &str) -> Option<u64> {
        match self.get(name)? {
            Value::U64(number) => Some(number),
            _ => None,
        }
    }

    /// The value with this name, if it is a list.
    pub(in crate::zfs) fn list(self, name: &str) -> Option<Self> {
        match self.get(name)? {
            Value::List(list) => Some(list),
            _ => None,
        }
    }

    /// The names and values of the pairs that are lists, in order.
    pub(in crate::zfs) fn lists(self) -> impl Iterator<Item = (String, NvRef<'a>)> {
        self.pairs().filter_map(|(name, value)| match value {
            Value::List(list) => Some((name, list)),
            _ => None,
        })
    }

    /// Names and values, in order.
    pub(in crate::zfs) fn pairs(self) -> impl Iterator<Item = (String, Value<NvRef<'a>>)> {
        let nv = &self.libraries.nv;
        let mut pair = std::ptr::null();
        std::iter::from_fn(move || {
            // SAFETY: the list is live and unchanged, the pair is null or one of its own.
            pair = unsafe { (nv.nvlist_next_nvpair)(self.raw.as_ptr(), pair) };
            if pair.is_null() {
                return None;
            }
            // SAFETY: the pair is live.
            let name = unsafe { (nv.nvpair_name)(pair) };
            Some((text(name).unwrap_or_default(), self.value(pair)))
        })
    }

    fn value(self, pair: *const c_void) -> Value<NvRef<'a>> {
        let nv = &self.libraries.nv;
        // SAFETY: the pair is live.
        let value = match unsafe { (nv.nvpair_type)(pair) } {
            DATA_TYPE_INT32 => number(nv.nvpair_value_int32, pair).map(Value::I32),
            DATA_TYPE_INT64 => number(nv.nvpair_value_int64, pair).map(Value::I64),
            DATA_TYPE_UINT64 => number(nv.nvpair_value_uint64, pair).map(Value::U64),
            DATA_TYPE_STRING => self.string_in(pair).map(Value::Text),
            DATA_TYPE_UINT64_ARRAY => self.numbers_in(pair).map(Value::Numbers),
            DATA_TYPE_NVLIST => self.list_in(pair).map(Value::List),
            DATA_TYPE_NVLIST_ARRAY => self.lists_in(pair).map(Value::Lists),
            _ => None,
        };
        value.unwrap_or(Value::Other)
    }

    fn string_in(self, pair: *const c_void) -> Option<String> {
        let mut string = std::ptr::null();
        // SAFETY: the pair is live and of this type; the string is part of it.
        let code = unsafe { (self.libraries.nv.nvpair_value_string)(pair, &raw mut string) };
        text(string).filter(|_| code == 0)
    }

    fn list_in(self, pair: *const c_void) -> Option<NvRef<'a>> {
        let mut list = std::ptr::null_mut();
        // SAFETY: the pair is live and of this type; the list is part of it.
        let code = unsafe { (self.libraries.nv.nvpair_value_nvlist)(pair, &raw mut list) };
        let list = NonNull::new(list).filter(|_| code == 0)?;
        // SAFETY: a nested list lives as long as the list that contains it.
        Some(unsafe { NvRef::new(self.libraries, list) })
    }

    fn numbers_in(self, pair: *const c_void) -> Option<Vec<u64>> {
        let (mut first, mut count) = (std::ptr::null_mut(), 0);
        // SAFETY: the pair is live and of this type; the numbers are part of it.
        let code = unsafe {
            (self.libraries.nv.nvpair_value_uint64_array)(pair, &raw mut first, &raw mut count)
        };
        if code != 0 || first.is_null() {
            return None;
        }
        // SAFETY: `first` points to `count` aligned numbers, which stay valid while they are copied.
        Some(unsafe { std::slice::from_raw_parts(first, count as usize) }.to_vec())
    }

    fn lists_in(self, pair: *const c_void) -> Option<Vec<NvRef<'a>>> {
        let (mut first, mut count) = (std::ptr::null_mut(), 0);
        // SAFETY: the pair is live and of this type; the lists are part of it.
        let code = unsafe {
            (self.libraries.nv.nvpair_value_nvlist_array)(pair, &raw mut first, &raw mut count)
        };
        if code != 0 || first.is_null() {
            return None;
        }
        // SAFETY: `first` points to `count` aligned pointers, which stay valid while they are copied.
        let pointers = unsafe { std::slice::from_raw_parts(first, count as usize) };
        pointers
            .iter()
            .map(|&list| {
                // SAFETY: a nested list lives as long as the list that contains it.
                NonNull::new(list).map(|list| unsafe { NvRef::new(self.libraries, list) })
            })
            .collect()
    }
}

fn number<T: Default>(
    read: unsafe extern "C" fn(*const c_void, *mut T) -> c_int,
    pair: *const c_void,
) -> Option<T> {
    let mut number = T::default();
    // SAFETY: the pair is live and the caller has checked that it has the type that `read` expects.
    let code = unsafe { read(pair, &raw mut number) };
    (code == 0).then_some(number)
}
