//! `adjtimex(2)`.

use nix::errno::Errno;

/// The status bits (`STA_*`) of the kernel's clock.
pub(super) fn status() -> Result<libc::c_int, Errno> {
    // SAFETY: `struct timex` has only integer fields, so all zeros is valid. With `modes` 0, the call changes nothing (adjtimex(2)).
    let mut timex: libc::timex = unsafe { std::mem::zeroed() };
    // SAFETY: the pointer is to a live `struct timex`.
    Errno::result(unsafe { libc::adjtimex(&raw mut timex) })?;
    Ok(timex.status)
}
