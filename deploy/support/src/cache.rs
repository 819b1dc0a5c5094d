//! The user's cache folder: what takes long to build is kept in a folder named by a key of its inputs.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sha2::{Digest, Sha256};

use crate::folders::{TemporaryFolder, cache_dir, remove_folder};
use crate::progress;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// The beginning of the names of folders with the disks of a lab.
pub const DISKS: &str = "disks-";
/// The beginning of the names of folders that are not complete.
const PARTIAL: &str = "partial-";

/// Gives the folder named `prefix` and `key`. If it does not exist, `build` fills it, and old folders with that prefix are
/// removed.
pub fn folder(
    prefix: &str,
    key: &str,
    build: impl FnOnce(&Locked, &Path) -> Result<()>,
) -> Result<PathBuf> {
    let folder = path(prefix, key)?;
    if folder.exists() {
        return Ok(folder);
    }
    let locked = Locked::new(cache_dir()?)?;
    locked.folder(prefix, key, |partial| build(&locked, partial))
}

/// Where the folder named `prefix` and `key` is, once it is built.
pub fn path(prefix: &str, key: &str) -> Result<PathBuf> {
    Ok(cache_dir()?.join(format!("{prefix}{key}")))
}

/// Removes the whole cache, and gives the folder that it was in. Waits for builds to end, and fails while a lab runs.
pub fn clean() -> Result<PathBuf> {
    let cache = cache_dir()?;
    if cache.exists() {
        Locked::new(cache.clone())?.remove_all()?;
    }
    Ok(cache)
}

/// Removes the disks of labs that ended with this host, as by a power cut. Their run folders, which name the disks, are mostly
/// gone after a boot.
pub fn remove_old_disks(cache: &Path) -> Result<()> {
    if !cache.exists() {
        return Ok(());
    }
    for folder in folders(cache, DISKS)? {
        if is_old(&folder) && !is_locked(&folder) {
            remove_folder(&folder)?;
        }
    }
    Ok(())
}

/// Whether a lab runs on the image in a folder. Its keeper has the image's kernel locked.
fn is_used(folder: &Path) -> bool {
    is_locked(&folder.join("kernel"))
}

fn is_locked(path: &Path) -> bool {
    File::open(path).is_ok_and(|file| file.try_lock().is_err())
}

/// Whether a folder is older than a day. One that another process has just removed is not.
fn is_old(folder: &Path) -> bool {
    let modified = fs::metadata(folder).and_then(|metadata| metadata.modified());
    modified.is_ok_and(|modified| modified.elapsed().is_ok_and(|age| age > DAY))
}

fn folders(cache: &Path, prefix: &str) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(cache).context("read the cache")?;
    let mut folders = Vec::new();
    for entry in entries {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(prefix) {
            folders.push(entry.path());
        }
    }
    Ok(folders)
}

/// The cache while no other process builds in it.
#[derive(Debug)]
pub struct Locked {
    cache: PathBuf,
    _lock: File,
}

impl Locked {
    /// Waits for other builds to end, and removes what interrupted ones have left.
    fn new(cache: PathBuf) -> Result<Self> {
        fs::create_dir_all(&cache).with_context(|| format!("create {}", cache.display()))?;
        let lock = File::create(cache.join("lock")).context("create the cache's lock file")?;
        if lock.try_lock().is_err() {
            progress::note("waiting for another build of the lab");
            lock.lock().context("lock the cache")?;
        }
        let locked = Self { cache, _lock: lock };
        for folder in folders(&locked.cache, PARTIAL)? {
            remove_folder(&folder)?;
        }
        Ok(locked)
    }

    /// The same as [`folder`], for what is built on the way to another folder.
    pub fn folder(
        &self,
        prefix: &str,
        key: &str,
        build: impl FnOnce(&Path) -> Result<()>,
    ) -> Result<PathBuf> {
        let folder = self.cache.join(format!("{prefix}{key}"));
        if !folder.exists() {
            build_folder(&folder, build)?;
        }
        self.remove_old(prefix, &folder)?;
        Ok(folder)
    }

    /// Removes folders with other keys that are older than a day and that no lab uses.
    fn remove_old(&self, prefix: &str, present: &Path) -> Result<()> {
        for folder in folders(&self.cache, prefix)? {
            if folder != present && is_old(&folder) && !is_used(&folder) {
                remove_folder(&folder)?;
            }
        }
        Ok(())
    }

    /// Removes the cache, unless a lab runs: it also has its disks there.
    fn remove_all(self) -> Result<()> {
        for folder in folders(&self.cache, "")? {
            ensure!(
                !is_used(&folder),
                "a lab runs on {}; end it first by `cargo lab down`, with the ZVOLT_LAB_RUN that it was started with",
                folder.display()
            );
        }
        remove_folder(&self.cache)
    }
}

/// Builds a folder under another name, and renames it when it is complete: an interrupted build is never used.
fn build_folder(folder: &Path, build: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
    let name = folder.file_name().unwrap_or_default().to_string_lossy();
    let partial = TemporaryFolder::at(folder.with_file_name(format!("{PARTIAL}{name}")))?;
    build(partial.path())?;
    fs::rename(partial.path(), folder)
        .with_context(|| format!("rename {}", partial.path().display()))
}

/// A short name for the inputs of a build.
pub fn key_of(inputs: &[impl AsRef<str>]) -> String {
    let mut hash = Sha256::new();
    for input in inputs {
        let input = input.as_ref();
        hash.update((input.len() as u64).to_le_bytes());
        hash.update(input);
    }
    hash.finalize()
        .iter()
        .take(6)
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_depends_on_every_input_and_on_where_it_ends() {
        assert_eq!(key_of(&["a", "b"]), key_of(&["a", "b"]));
        assert_ne!(key_of(&["ab", ""]), key_of(&["a", "b"]));
        assert_ne!(key_of(&["a"]), key_of(&["b"]));
    }

    #[test]
    fn an_interrupted_build_is_never_used() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("image-x");
        assert!(build_folder(&folder, |_| anyhow::bail!("cut")).is_err());
        assert!(!folder.exists());
        build_folder(&folder, |partial| Ok(fs::write(partial.join("f"), "")?)).unwrap();
        assert!(folder.join("f").exists());
        assert_eq!(
            fs::read_dir(dir.path()).unwrap().count(),
            1,
            "no partial folder is left"
        );
    }

    #[test]
    fn the_cache_is_kept_while_a_lab_runs_on_an_image_in_it() {
        let dir = tempfile::tempdir().unwrap();
        let cache = dir.path().join("cache");
        let image = cache.join("image-1");
        fs::create_dir_all(&image).unwrap();
        let kernel = File::create(image.join("kernel")).unwrap();
        kernel.lock_shared().unwrap();
        let remove = || Locked::new(cache.clone()).unwrap().remove_all();
        assert!(remove().is_err() && image.exists());
        // To drop it is not enough while another test starts a program, which has inherited it until then.
        kernel.unlock().unwrap();
        remove().unwrap();
        assert!(!cache.exists());
    }

    #[test]
    fn old_disks_are_removed_unless_a_lab_uses_them() {
        let dir = tempfile::tempdir().unwrap();
        let [left, used, new] =
            ["1", "2", "3"].map(|name| dir.path().join(format!("{DISKS}{name}")));
        for folder in [&left, &used, &new] {
            fs::create_dir(folder).unwrap();
        }
        let long_ago = std::time::SystemTime::now() - 2 * DAY;
        for folder in [&left, &used] {
            File::open(folder).unwrap().set_modified(long_ago).unwrap();
        }
        let lock = File::open(&used).unwrap();
        lock.lock_shared().unwrap();
        remove_old_disks(dir.path()).unwrap();
        assert!(!left.exists() && used.exists() && new.exists());
    }

    #[test]
    fn a_host_without_a_cache_has_no_old_disks() {
        let dir = tempfile::tempdir().unwrap();
        remove_old_disks(&dir.path().join("absent")).unwrap();
    }

    #[test]
    fn a_folder_is_built_once() {
        let dir = tempfile::tempdir().unwrap();
        let locked = Locked::new(dir.path().to_owned()).unwrap();
        let first = locked.folder("go-", "1", |_| Ok(())).unwrap();
        let again = locked.folder("go-", "1", |_| anyhow::bail!("built again"));
        assert_eq!(again.unwrap(), first);
    }
}
