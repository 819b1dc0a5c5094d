//! The memory of this process (`PR_SET_THP_DISABLE(2const)`).

use nix::sys::prctl::set_thp_disable;

use crate::error::SysError;

/// Turns transparent huge pages off for this process and its children. With them, each of glibc's heaps takes at least 2 MiB, and
/// glibc has up to eight heaps for each CPU.
pub fn use_small_pages() -> Result<(), SysError> {
    set_thp_disable(true).map_err(|errno| SysError::new("prctl", "PR_SET_THP_DISABLE", errno))
}
