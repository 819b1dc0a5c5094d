//! Reads the state of a controller again and again, with one system call each time.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use super::sysfs::controller_dir;
use crate::error::SysError;

/// The open attribute `state`. It stays with its controller, even if another one gets the name, and does not delay its removal.
#[derive(Debug)]
pub struct StateFile {
    path: PathBuf,
    file: File,
}

impl StateFile {
    /// Opens the attribute of the controller with this name (`nvme3`).
    pub fn open(sys: &Path, controller: &str) -> Result<Self, SysError> {
        let path = controller_dir(sys, controller)?.join("state");
        let file = File::open(&path).map_err(|e| SysError::io("open", &path, &e))?;
        Ok(Self { path, file })
    }

    /// Whether the controller is connecting, or about to. `ENODEV` when it is gone.
    pub fn is_connecting(&self) -> Result<bool, SysError> {
        let mut state = [0; 32];
        let read = self.file.read_at(&mut state, 0);
        let length = read.map_err(|e| SysError::io("pread", &self.path, &e))?;
        Ok(matches!(
            state[..length].trim_ascii(),
            b"connecting" | b"resetting"
        ))
    }
}
