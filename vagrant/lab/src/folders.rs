//! The folders of running labs.

use std::env;
use std::path::{Path, PathBuf};

/// The run folder of this user's lab, with its sockets and logs: `ZVOLT_LAB_RUN`, else one for each user.
pub fn run_dir() -> PathBuf {
    if let Some(dir) = env::var_os("ZVOLT_LAB_RUN").filter(|v| !v.is_empty()) {
        return PathBuf::from(dir);
    }
    match env::var_os("XDG_RUNTIME_DIR").filter(|v| Path::new(v).is_dir()) {
        Some(dir) => PathBuf::from(dir).join("zvolt-lab"),
        None => PathBuf::from(format!("/tmp/zvolt-lab-{}", nix::unistd::geteuid())),
    }
}

/// A run folder for a lab of this program alone. `suffix` tells several of them apart.
pub fn private_run_dir(suffix: &str) -> PathBuf {
    let shared = run_dir();
    let name = shared.file_name().unwrap_or_default().to_string_lossy();
    let id = std::process::id();
    shared.with_file_name(format!("{name}-{id}{suffix}"))
}
