//! Marks the raw zvols that `zvolt attach` has handed to an administrator, so that the agent admits no second writer (rule 4).
//!
//! A raw zvol has no mount that would show its use, and may be closed between two commands. The marks are files in `/dev`, because the
//! host and all of zvolt's pods share that directory, and because a reboot empties it.

use std::path::Path;
use std::{fs, io};

use zvolt_kernel::SysError;

const MARKS: &str = "/dev/zvolt-attached";

/// Marks the volume as attached by hand.
pub fn mark(handle: &str) -> Result<(), SysError> {
    let path = Path::new(MARKS).join(handle);
    let written = fs::create_dir_all(MARKS).and_then(|()| fs::write(&path, ""));
    written.map_err(|error| SysError::io("write", &path, &error))
}

/// Removes the volume's mark, if it has one.
pub fn unmark(handle: &str) -> Result<(), SysError> {
    let path = Path::new(MARKS).join(handle);
    match fs::remove_file(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(|error| SysError::io("unlink", &path, &error)),
    }
}

/// Whether the volume is attached by hand.
pub fn is_marked(handle: &str) -> Result<bool, SysError> {
    let path = Path::new(MARKS).join(handle);
    fs::exists(&path).map_err(|error| SysError::io("statx", &path, &error))
}
