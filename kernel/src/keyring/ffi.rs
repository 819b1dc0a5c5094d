//! `add_key(2)` and `keyctl(2)`, which neither nix nor rustix wraps. Keys and keyrings are given by their serial numbers.

use std::ffi::{CStr, c_long};

use libc::{KEYCTL_DESCRIBE, KEYCTL_LINK, KEYCTL_SEARCH, KEYCTL_UNLINK};
use libc::{SYS_add_key, SYS_keyctl, syscall};
use nix::errno::Errno;

/// Adds a key to a keyring, or replaces the key of this type and name.
pub(super) fn add(keyring: i32, kind: &CStr, name: &CStr, key: &[u8]) -> Result<c_long, Errno> {
    let (kind, name) = (kind.as_ptr(), name.as_ptr());
    // SAFETY: both strings end with NUL and the key has the length that is passed; all live until the call returns, and the
    // kernel copies them (add_key(2)).
    Errno::result(unsafe { syscall(SYS_add_key, kind, name, key.as_ptr(), key.len(), keyring) })
}

/// Links a keyring into this thread's keyring.
pub(super) fn link_to_thread(keyring: i32) -> Result<c_long, Errno> {
    let thread = libc::KEY_SPEC_THREAD_KEYRING;
    // SAFETY: all arguments are numbers (keyctl(2)).
    Errno::result(unsafe { syscall(SYS_keyctl, KEYCTL_LINK, keyring, thread) })
}

/// Finds the key of this type and name in a keyring.
pub(super) fn search(keyring: i32, kind: &CStr, name: &CStr) -> Result<c_long, Errno> {
    let (kind, name) = (kind.as_ptr(), name.as_ptr());
    // SAFETY: both strings end with NUL and live until the call returns. The last argument is 0, so the key is not linked into another
    // keyring (keyctl(2)).
    Errno::result(unsafe { syscall(SYS_keyctl, KEYCTL_SEARCH, keyring, kind, name, 0) })
}

/// Removes a key from a keyring.
pub(super) fn unlink(keyring: i32, key: c_long) -> Result<c_long, Errno> {
    // SAFETY: all arguments are numbers (keyctl(2)).
    Errno::result(unsafe { syscall(SYS_keyctl, KEYCTL_UNLINK, key, keyring) })
}

/// The type, user, group, permissions and name of a key, separated by semicolons. `None` if the call fails or the text is longer than 64
/// bytes. The description of the `.nvme` keyring is shorter than that.
pub(super) fn describe(key: i32) -> Option<String> {
    let mut text = [0_u8; 64];
    let (size, buffer) = (text.len(), text.as_mut_ptr());
    // SAFETY: the kernel writes at most `size` bytes (keyctl(2)), which is the length of the buffer.
    let length = unsafe { syscall(SYS_keyctl, KEYCTL_DESCRIBE, key, buffer, size) };
    let text = text.get(..usize::try_from(length).ok()?)?;
    String::from_utf8(text.strip_suffix(&[0])?.to_vec()).ok()
}
