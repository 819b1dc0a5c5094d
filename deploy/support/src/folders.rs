//! The workspace, the cache's place, and temporary folders.

use std::env;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result};

use crate::command::{root_command, run};
use crate::{cleanup, progress};

/// The root of the workspace.
pub fn workspace() -> PathBuf {
    // cargo does not rebuild this crate when a checkout is copied, so the folder that it names at run time comes first.
    let running = env::var_os("CARGO_MANIFEST_DIR").map(PathBuf::from);
    let mut above = running.iter().flat_map(|folder| folder.ancestors());
    match above.find(|folder| folder.join("deploy/support").is_dir()) {
        Some(root) => root.to_owned(),
        None => Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."),
    }
}

/// The cache: `${XDG_CACHE_HOME:-~/.cache}/zvolt-lab`. It need not exist yet.
pub fn cache_dir() -> Result<PathBuf> {
    let base = match env::var_os("XDG_CACHE_HOME").filter(|v| Path::new(v).is_absolute()) {
        Some(dir) => PathBuf::from(dir),
        None => {
            let home = env::var_os("HOME").context(
                "HOME is not set: set it, or set XDG_CACHE_HOME to a folder for the machine image",
            )?;
            PathBuf::from(home).join(".cache")
        }
    };
    Ok(base.join("zvolt-lab"))
}

/// A part of a file name that no other process or thread uses at this time.
pub fn unique_id() -> String {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    format!("{}-{number}", std::process::id())
}

/// A folder that is removed when this is dropped, or when a signal ends the program.
#[derive(Debug)]
pub struct TemporaryFolder {
    path: PathBuf,
    _guard: cleanup::Guard,
}

impl TemporaryFolder {
    /// Creates it where temporary files are.
    pub fn new(name: &str) -> Result<Self> {
        Self::at(env::temp_dir().join(format!("zvolt-{name}-{}", unique_id())))
    }

    /// Creates it at a path.
    pub fn at(path: PathBuf) -> Result<Self> {
        fs::create_dir(&path).with_context(|| format!("create {}", path.display()))?;
        let removed = path.clone();
        let guard = cleanup::at_end(move || {
            if let Err(error) = remove_folder(&removed) {
                progress::note(format!("{error:#}"));
            }
        });
        Ok(Self {
            path,
            _guard: guard,
        })
    }

    /// Where it is.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Removes a folder if it exists, also if root owns files in it.
pub fn remove_folder(folder: &Path) -> Result<()> {
    match fs::remove_dir_all(folder) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(_) => run(root_command("rm").arg("-rf").arg(folder)).map(drop),
    }
}
