//! libext2fs and libcom_err, loaded at run time: `ext2fs/ext2fs.h` of e2fsprogs 1.45 and later.
//!
//! A node that never formats does not need these libraries. Every wrapper turns an `errcode_t` into
//! [`Error::Ext2`] with the library's message, or into a `SysError` if it is an errno.
//!
//! Each thread has its own handle, but all threads share two things: the library's error table, which
//! is set up once, and the buffer of zeros in `ext2fs_zero_blocks2`, which [`ZEROING`] protects. The
//! library only uses that buffer when `fallocate(FALLOC_FL_ZERO_RANGE)` fails, for example after an I/O
//! error. Versions before 1.45 use it for every block device, so we reject them.

use std::ffi::{CStr, CString, c_char, c_int, c_long, c_uint, c_ulong, c_void};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::ptr::{self, NonNull};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use libloading::Library;
use nix::errno::Errno;

use super::Error;
use crate::error::SysError;
use crate::ffi::functions;

type Errcode = c_long;

/// 1.45, as `ext2fs_get_library_version` returns it.
const OLDEST_VERSION: c_int = 145;
/// `EXT2_ET_MAGIC_EXT2FS_FILSYS`.
const MAGIC: Errcode = 0x7f2b_b701;
/// `EXT2_FLAG_EXCLUSIVE | EXT2_FLAG_64BITS`.
const FLAGS: c_int = 0x4000 | 0x2_0000;
/// `EXT2_MKJOURNAL_LAZYINIT`.
const MKJOURNAL_LAZYINIT: c_int = 0x2;

/// `EXT2_BG_INODE_ZEROED`.
const INODE_ZEROED: u16 = 0x4;

/// Serialises the calls that write zeros. The library grows its shared buffer of zeros with `realloc`, which must not happen while another
/// thread writes from it.
static ZEROING: Mutex<()> = Mutex::new(());

/// `struct ext2_super_block` in native byte order, as the library keeps it in memory.
#[repr(C, align(8))]
pub(super) struct Super([u8; 1024]);

impl Super {
    pub(super) fn zeroed() -> Self {
        Self([0; 1024])
    }

    pub(super) fn set<const N: usize>(&mut self, offset: usize, value: [u8; N]) {
        self.0[offset..offset + N].copy_from_slice(&value);
    }

    pub(super) fn get_u16(&self, offset: usize) -> u16 {
        let mut value = [0; 2];
        value.copy_from_slice(&self.0[offset..offset + 2]);
        u16::from_ne_bytes(value)
    }

    pub(super) fn get_u32(&self, offset: usize) -> u32 {
        let mut value = [0; 4];
        value.copy_from_slice(&self.0[offset..offset + 4]);
        u32::from_ne_bytes(value)
    }
}

/// The beginning of `struct struct_ext2_filsys`, unchanged since 1.41. Later fields are not used.
#[repr(C)]
struct Filsys {
    magic: Errcode,
    io: *mut c_void,
    flags: c_int,
    device_name: *mut c_char,
    superblock: *mut Super,
    blocksize: c_uint,
    fragsize: c_int,
    group_desc_count: u32,
    desc_blocks: c_ulong,
    group_desc: *mut c_void,
    inode_blocks_per_group: c_uint,
}

functions!(Functions {
    fn ext2fs_initialize(*const c_char, c_int, *mut Super, *mut c_void, *mut *mut Filsys) -> Errcode;
    fn ext2fs_init_csum_seed(*mut Filsys);
    fn ext2fs_allocate_tables(*mut Filsys) -> Errcode;
    fn ext2fs_count_used_clusters(*mut Filsys, u64, u64, *mut u64) -> Errcode;
    fn ext2fs_inode_table_loc(*mut Filsys, u32) -> u64;
    fn ext2fs_bg_itable_unused(*mut Filsys, u32) -> u32;
    fn ext2fs_bg_flags_set(*mut Filsys, u32, u16);
    fn ext2fs_group_desc_csum_set(*mut Filsys, u32);
    fn ext2fs_zero_blocks2(*mut Filsys, u64, c_int, *mut u64, *mut c_int) -> Errcode;
    fn ext2fs_write_inode_full(*mut Filsys, u32, *mut c_void, c_int) -> Errcode;
    fn ext2fs_mkdir(*mut Filsys, u32, u32, *const c_char) -> Errcode;
    fn ext2fs_inode_alloc_stats2(*mut Filsys, u32, c_int, c_int);
    fn ext2fs_update_bb_inode(*mut Filsys, *mut c_void) -> Errcode;
    fn ext2fs_create_resize_inode(*mut Filsys) -> Errcode;
    fn ext2fs_default_journal_size(u64) -> c_int;
    fn ext2fs_add_journal_inode2(*mut Filsys, u32, u64, c_int) -> Errcode;
    fn ext2fs_close_free(*mut *mut Filsys) -> Errcode;
    fn ext2fs_get_library_version(*mut *const c_char, *mut *const c_char) -> c_int;
    fn ext2fs_free(*mut Filsys);
});

struct Api {
    lib: Functions,
    /// `unix_io_manager`, an opaque `struct struct_io_manager`.
    io_manager: *mut c_void,
    error_message: unsafe extern "C" fn(c_long) -> *const c_char,
}

// SAFETY: the manager is a table of functions in the library that nobody writes to.
unsafe impl Send for Api {}
// SAFETY: as above.
unsafe impl Sync for Api {}

fn api() -> Result<&'static Api, Error> {
    static API: OnceLock<Result<Api, libloading::Error>> = OnceLock::new();
    API.get_or_init(load).as_ref().map_err(|_| Error::Missing {
        what: "libext2fs.so.2 with libcom_err.so.2, of 1.45 or later",
        package: "e2fsprogs",
    })
}

fn load() -> Result<Api, libloading::Error> {
    // SAFETY: the constructors of these two libraries do nothing that needs a precondition.
    let ext2fs = unsafe { Library::new("libext2fs.so.2") }?;
    // SAFETY: as above.
    let com_err = unsafe { Library::new("libcom_err.so.2") }?;
    let lib = Functions::resolve(&ext2fs)?;
    // SAFETY: the library exports `io_manager unix_io_manager`, a variable that holds a pointer.
    let io_manager = unsafe { ext2fs.get::<*mut *mut c_void>("unix_io_manager") }?;
    // SAFETY: the symbol's address is that of an initialised variable of the library.
    let io_manager = unsafe { **io_manager };
    // SAFETY: the type is the prototype in ext2_err.h.
    let initialize =
        unsafe { ext2fs.get::<unsafe extern "C" fn()>("initialize_ext2_error_table") }?;
    // SAFETY: it registers a static table, under the lock of libcom_err.
    unsafe { initialize() };
    // SAFETY: the type is the prototype in com_err.h.
    let error_message = *unsafe { com_err.get("error_message") }?;
    // Never unloaded: the functions above live as long as the process.
    std::mem::forget((ext2fs, com_err));
    Ok(Api {
        lib,
        io_manager,
        error_message,
    })
}

/// A filesystem that is being made. If it is dropped without [`Filesystem::finish`], nothing more
/// is written.
pub(super) struct Filesystem {
    api: &'static Api,
    handle: NonNull<Filsys>,
    device: String,
}

impl Filesystem {
    /// `ext2fs_initialize`: lays out the block groups for `parameters` and opens the device with
    /// `O_EXCL`. Nothing is written yet.
    pub(super) fn initialize(device: &Path, parameters: &mut Super) -> Result<Self, Error> {
        let api = api()?;
        let name = CString::new(device.as_os_str().as_bytes())
            .map_err(|_| SysError::new("ext2fs_initialize", device.display(), Errno::EINVAL))?;
        let mut handle = ptr::null_mut();
        // SAFETY: all pointers are valid for the call; the library copies the name and parameters.
        let code = unsafe {
            (api.lib.ext2fs_initialize)(
                name.as_ptr(),
                FLAGS,
                parameters,
                api.io_manager,
                &raw mut handle,
            )
        };
        let device = device.display().to_string();
        check(api, "ext2fs_initialize", &device, code)?;
        let Some(handle) = NonNull::new(handle) else {
            return Err(SysError::new("ext2fs_initialize", device, Errno::EFAULT).into());
        };
        let filesystem = Self {
            api,
            handle,
            device,
        };
        filesystem.check_library()?;
        Ok(filesystem)
    }

    /// Refuses a library that is too old, or whose handle has an unknown layout, before it writes
    /// anything.
    fn check_library(&self) -> Result<(), Error> {
        // SAFETY: the function only writes to pointers that are not null.
        let version =
            unsafe { (self.api.lib.ext2fs_get_library_version)(ptr::null_mut(), ptr::null_mut()) };
        // SAFETY: the library allocated the handle and returned success.
        let handle = unsafe { self.handle.as_ref() };
        // SAFETY: the pointer is null or the library's superblock of 1,024 bytes.
        let superblock = unsafe { handle.superblock.as_ref() };
        let known = version >= OLDEST_VERSION
            && handle.magic == MAGIC
            && superblock.is_some_and(|s| {
                s.get_u16(56) == 0xEF53 && 1024_u64 << s.get_u32(24) == u64::from(handle.blocksize)
            });
        if known {
            return Ok(());
        }
        let why = "this libext2fs is too old or unknown: versions 1.45 to 1.47 are supported";
        let error = SysError::new("ext2fs_initialize", &self.device, Errno::ENOSYS);
        Err(error.with_detail(why).into())
    }

    fn raw(&self) -> *mut Filsys {
        self.handle.as_ptr()
    }

    fn check(&self, call: &'static str, code: Errcode) -> Result<(), Error> {
        check(self.api, call, &self.device, code)
    }

    /// The superblock that the library will write at the end.
    pub(super) fn superblock(&mut self) -> &mut Super {
        // SAFETY: the handle is live, and its layout was checked.
        let superblock = unsafe { self.handle.as_ref() }.superblock;
        // SAFETY: it is valid until the handle is freed, and `&mut self` makes it unaliased.
        unsafe { &mut *superblock }
    }

    /// The number of block groups.
    pub(super) fn groups(&self) -> u32 {
        // SAFETY: the handle is live, and its layout was checked.
        unsafe { self.handle.as_ref() }.group_desc_count
    }

    /// Derives the checksum seed from the UUID in the superblock.
    pub(super) fn init_checksum_seed(&mut self) {
        // SAFETY: the handle is live.
        unsafe { (self.api.lib.ext2fs_init_csum_seed)(self.raw()) };
    }

    /// Allocates the blocks of the bitmaps and inode tables.
    pub(super) fn allocate_tables(&mut self) -> Result<(), Error> {
        // SAFETY: the handle is live.
        let code = unsafe { (self.api.lib.ext2fs_allocate_tables)(self.raw()) };
        self.check("ext2fs_allocate_tables", code)
    }

    /// The number of blocks in use from `first` to `last`, both included.
    pub(super) fn used_blocks(&mut self, first: u64, last: u64) -> Result<u64, Error> {
        let mut used = 0;
        // SAFETY: the handle is live, and the result is a u64.
        let code = unsafe {
            (self.api.lib.ext2fs_count_used_clusters)(self.raw(), first, last, &raw mut used)
        };
        self.check("ext2fs_count_used_clusters", code)?;
        Ok(used)
    }

    /// The first block of the inode table of a group.
    pub(super) fn inode_table(&self, group: u32) -> u64 {
        // SAFETY: the handle is live, and the caller passes a `group` below `self.groups()`.
        unsafe { (self.api.lib.ext2fs_inode_table_loc)(self.raw(), group) }
    }

    /// The number of inodes at the end of the table of a group that were never used.
    pub(super) fn unused_inodes(&self, group: u32) -> u32 {
        // SAFETY: the handle is live, and the caller passes a `group` below `self.groups()`.
        unsafe { (self.api.lib.ext2fs_bg_itable_unused)(self.raw(), group) }
    }

    /// Marks the inode table of a group as zeroed, so that the kernel does not zero it.
    pub(super) fn mark_table_zeroed(&mut self, group: u32) {
        // SAFETY: the handle is live, and the caller passes a `group` below `self.groups()`.
        unsafe { (self.api.lib.ext2fs_bg_flags_set)(self.raw(), group, INODE_ZEROED) };
        // SAFETY: as above.
        unsafe { (self.api.lib.ext2fs_group_desc_csum_set)(self.raw(), group) };
    }

    /// Writes zeros to `count` blocks, starting at `first`.
    pub(super) fn zero_blocks(&mut self, first: u64, count: u32) -> Result<(), Error> {
        let count = c_int::try_from(count)
            .map_err(|_| SysError::new("ext2fs_zero_blocks2", &self.device, Errno::EOVERFLOW))?;
        let _zeroing_guard = lock_zeroing();
        // SAFETY: the handle is live; the two output pointers may be null.
        let code = unsafe {
            (self.api.lib.ext2fs_zero_blocks2)(
                self.raw(),
                first,
                count,
                ptr::null_mut(),
                ptr::null_mut(),
            )
        };
        self.check("ext2fs_zero_blocks2", code)
    }

    /// Writes an inode that is all zeros, with its checksum. `inode_size` is the inode size of the
    /// filesystem.
    pub(super) fn clear_inode(&mut self, inode: u32, inode_size: u16) -> Result<(), Error> {
        let mut zeros = vec![0_u64; usize::from(inode_size).div_ceil(8)];
        let size = c_int::from(inode_size);
        // SAFETY: the handle is live; the buffer has `size` bytes and the alignment of an inode.
        let code = unsafe {
            (self.api.lib.ext2fs_write_inode_full)(
                self.raw(),
                inode,
                zeros.as_mut_ptr().cast(),
                size,
            )
        };
        self.check("ext2fs_write_inode_full", code)
    }

    /// Creates the root directory (root:root 0755).
    pub(super) fn make_root(&mut self, root: u32) -> Result<(), Error> {
        // SAFETY: the handle is live; a null name makes a directory that is its own parent.
        let code = unsafe { (self.api.lib.ext2fs_mkdir)(self.raw(), root, root, ptr::null()) };
        self.check("ext2fs_mkdir", code)
    }

    /// Marks an inode as used, in the bitmap and in the counts of its group.
    pub(super) fn take_inode(&mut self, inode: u32) {
        // SAFETY: the handle is live, and reserved inodes exist in every filesystem.
        unsafe { (self.api.lib.ext2fs_inode_alloc_stats2)(self.raw(), inode, 1, 0) };
    }

    /// Writes the bad blocks inode with an empty list.
    pub(super) fn write_no_bad_blocks(&mut self) -> Result<(), Error> {
        // SAFETY: the handle is live; a null list is an empty one.
        let code = unsafe { (self.api.lib.ext2fs_update_bb_inode)(self.raw(), ptr::null_mut()) };
        self.check("ext2fs_update_bb_inode", code)
    }

    /// Reserves blocks for group descriptors, so that the filesystem can grow while it is mounted.
    pub(super) fn create_resize_inode(&mut self) -> Result<(), Error> {
        // SAFETY: the handle is live.
        let code = unsafe { (self.api.lib.ext2fs_create_resize_inode)(self.raw()) };
        self.check("ext2fs_create_resize_inode", code)
    }

    /// The default journal size in blocks for a filesystem of `blocks` blocks; `None` when that is
    /// too small for a journal.
    pub(super) fn default_journal_blocks(&self, blocks: u64) -> Option<u32> {
        // SAFETY: a pure function.
        let size = unsafe { (self.api.lib.ext2fs_default_journal_size)(blocks) };
        u32::try_from(size).ok().filter(|&size| size > 0)
    }

    /// Creates the journal inode and writes the superblock of the journal. The other blocks of the
    /// journal are only written if `zeroed` is set.
    pub(super) fn add_journal(&mut self, blocks: u32, zeroed: bool) -> Result<(), Error> {
        let flags = if zeroed { 0 } else { MKJOURNAL_LAZYINIT };
        let _zeroing_guard = zeroed.then(lock_zeroing);
        // u64::MAX means no preferred block: the library chooses the middle, as in mke2fs.
        // SAFETY: the handle is live.
        let code = unsafe {
            (self.api.lib.ext2fs_add_journal_inode2)(self.raw(), blocks, u64::MAX, flags)
        };
        self.check("ext2fs_add_journal_inode2", code)
    }

    /// Writes the metadata, syncs the device and closes it.
    pub(super) fn finish(self) -> Result<(), Error> {
        let mut this = std::mem::ManuallyDrop::new(self);
        let device = std::mem::take(&mut this.device);
        let (api, mut handle) = (this.api, this.raw());
        // SAFETY: the handle is live, and `this` is never dropped: it is freed once, here.
        let code = unsafe { (api.lib.ext2fs_close_free)(&raw mut handle) };
        check(api, "ext2fs_close_free", &device, code)
    }
}

fn lock_zeroing() -> MutexGuard<'static, ()> {
    ZEROING.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Drop for Filesystem {
    fn drop(&mut self) {
        // SAFETY: the handle is live and not used after this.
        unsafe { (self.api.lib.ext2fs_free)(self.raw()) };
    }
}

fn check(api: &Api, call: &'static str, device: &str, code: Errcode) -> Result<(), Error> {
    if code == 0 {
        return Ok(());
    }
    // Codes below 4096 are errnos.
    if let Ok(number @ 1..=4095) = i32::try_from(code) {
        return Err(SysError::new(call, device, Errno::from_raw(number)).into());
    }
    // SAFETY: returns a string that is static, or the library's own buffer for an unknown code.
    let message = unsafe { (api.error_message)(code) };
    let message = if message.is_null() {
        String::new()
    } else {
        // SAFETY: not null, ends with NUL, copied at once.
        unsafe { CStr::from_ptr(message) }
            .to_string_lossy()
            .into_owned()
    };
    Err(Error::Ext2 {
        call,
        device: device.to_owned(),
        code,
        message,
    })
}

#[cfg(test)]
mod tests {
    use std::mem::offset_of;

    use super::*;

    #[test]
    #[cfg(target_pointer_width = "64")]
    fn the_layout_of_the_handle_matches_ext2fs_h() {
        assert_eq!(offset_of!(Filsys, superblock), 32);
        assert_eq!(offset_of!(Filsys, blocksize), 40);
        assert_eq!(offset_of!(Filsys, group_desc_count), 48);
        assert_eq!(offset_of!(Filsys, inode_blocks_per_group), 72);
        assert_eq!(size_of::<Super>(), 1024);
    }
}
