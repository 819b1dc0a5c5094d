//! The error type of failed system calls, which all modules share.

use std::fmt;
use std::io;
use std::path::Path;

pub use nix::errno::Errno;

/// One failed system call: which call, on what, and the errno.
///
/// The message includes all three, so that an operator knows where to look:
/// `write /sys/kernel/config/nvmet/…/enable: ENOENT (No such file or directory)`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SysError {
    /// The system call or library function, e.g. `write`, `move_mount`, `ioctl(BLKZNAME)`.
    pub call: &'static str,
    /// What it was applied to: a path, a dataset, an NQN.
    pub subject: String,
    /// The error number.
    pub errno: Errno,
    /// Further explanation, such as the fs-context log or libzfs's description. May be empty.
    pub detail: String,
}

impl SysError {
    /// The error of `call` on `subject`.
    pub fn new(call: &'static str, subject: impl fmt::Display, errno: Errno) -> Self {
        Self {
            call,
            subject: subject.to_string(),
            errno,
            detail: String::new(),
        }
    }

    /// The error of `call` on `path`, with the errno of an [`io::Error`] (`EIO` when it has none).
    pub fn io(call: &'static str, path: &Path, error: &io::Error) -> Self {
        Self::new(call, path.display(), errno_of(error))
    }

    /// Like [`Self::new`], for an error of std or rustix.
    pub(crate) fn os(
        call: &'static str,
        subject: impl fmt::Display,
        error: impl Into<io::Error>,
    ) -> Self {
        Self::new(call, subject, errno_of(&error.into()))
    }

    /// Adds an explanation, such as a message from the kernel or a library.
    #[must_use]
    pub fn with_detail(mut self, detail: impl Into<String>) -> Self {
        self.detail = detail.into();
        self
    }
}

impl fmt::Display for SysError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} {}: {:?} ({})",
            self.call,
            self.subject,
            self.errno,
            self.errno.desc()
        )?;
        if !self.detail.is_empty() {
            write!(f, ": {}", self.detail)?;
        }
        Ok(())
    }
}

impl std::error::Error for SysError {}

/// The errno in an error; `EIO` when it has none.
pub(crate) fn errno_of(error: &io::Error) -> Errno {
    error.raw_os_error().map_or(Errno::EIO, Errno::from_raw)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_message_has_the_call_the_subject_and_the_errno() {
        let error = SysError::new("mount", "/dev/zd0", Errno::EBUSY).with_detail("in use by dm-0");
        assert_eq!(
            error.to_string(),
            "mount /dev/zd0: EBUSY (Device or resource busy): in use by dm-0"
        );
    }
}
