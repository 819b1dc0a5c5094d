//! The files of a directory store: locked, written atomically and synced.
//!
//! An object is stored in `<kind>/<name>.json` (`volumes/pvc-1.json`). A write goes to `<kind>/.<name>.tmp`, which is
//! then renamed.
//!
//! A write that need not be durable at once keeps a link `<kind>/.<name>.prev` to the last durable version until a
//! thread has synced the new one. In a power cut, a filesystem may keep a rename but lose the data of the renamed file,
//! and the object must survive that.
//!
//! `locks/<two hex digits>` is locked with `flock(2)` while an object is read, compared and written, which also
//! excludes other processes.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::marker::PhantomData;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, mpsc};
use std::time::Instant;

use rustix::fs::{FlockOperation, flock};
use serde::de::IgnoredAny;
use sha2::{Digest, Sha256};

use super::super::Error;
use super::super::reported::Reported;
use crate::model::names;
use crate::model::object::Object;
use crate::ops::Locked as _;

/// Number of lock files. Several objects share one, but an fsync of one object should rarely delay another.
const LOCKS: u8 = 64;
/// Maximum number of bytes that are read from a file. No object is that large.
const MAX_BYTES: u64 = 4 << 20;
/// Initial size of the read buffer. Most objects are smaller.
const USUAL_BYTES: usize = 8 << 10;

/// When a write must be on the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Durable {
    /// Before the call returns.
    Now,
    /// Soon afterwards, by the syncing thread.
    Soon,
}

/// The files of one kind of object.
#[derive(Debug)]
pub(super) struct Files<T> {
    objects: PathBuf,
    locks: PathBuf,
    /// Names of objects for the syncing thread; `None` when the store is being closed.
    to_sync: Mutex<Option<mpsc::Sender<String>>>,
    reported: Reported,
    kind: PhantomData<fn() -> T>,
}

/// Holds a lock until it is dropped.
#[derive(Debug)]
pub(super) struct LockGuard(#[expect(dead_code, reason = "closing it is what unlocks")] File);

impl<T> Files<T> {
    /// Tells the syncing thread to end when its queue is empty.
    pub(super) fn close(&self) {
        *self.to_sync.locked() = None;
    }
}

impl<T: Object> Files<T> {
    /// Creates the directories if necessary. The receiver yields the names of objects to sync in the background.
    pub(super) fn open(root: &Path) -> Result<(Self, mpsc::Receiver<String>), Error> {
        let (objects, locks) = (root.join(T::PLURAL), root.join("locks"));
        for dir in [&objects, &locks] {
            fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(dir)
                .map_err(|e| io_error("mkdir", dir, e))?;
        }
        let (to_sync, receiver) = mpsc::channel();
        let files = Self {
            objects,
            locks,
            to_sync: Mutex::new(Some(to_sync)),
            reported: Reported::default(),
            kind: PhantomData,
        };
        files.recover()?;
        Ok((files, receiver))
    }

    /// The directory that contains the objects.
    pub(super) fn directory(&self) -> &Path {
        &self.objects
    }

    /// Waits for the lock of an object, and takes it.
    pub(super) fn lock(&self, name: &str) -> Result<LockGuard, Error> {
        let stripe = Sha256::digest(name.as_bytes())[0] % LOCKS;
        let path = self.locks.join(format!("{stripe:02x}"));
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&path)
            .map_err(|e| io_error("open", &path, e))?;
        rustix::io::retry_on_intr(|| flock(&file, FlockOperation::LockExclusive))
            .map_err(|e| io_error("flock", &path, e.into()))?;
        Ok(LockGuard(file))
    }

    /// Reads an object from the disk.
    pub(super) fn read(&self, name: &str) -> Result<Option<T>, Error> {
        read_object(&self.path(name))
    }

    /// Logs that an object cannot be parsed, for a caller that continues without it.
    pub(super) fn report(&self, name: &str, error: &Error) {
        if self
            .reported
            .is_due(name, &error.to_string(), Instant::now())
        {
            tracing::error!(kind = T::KIND, name, %error, "skipped an object that cannot be read");
        }
    }

    /// The names of all objects, sorted.
    pub(super) fn names(&self) -> Result<BTreeSet<String>, Error> {
        Ok(self
            .entries()?
            .iter()
            .filter_map(|e| object_name(e))
            .map(str::to_owned)
            .collect())
    }

    /// Replaces an object. The caller holds its lock.
    pub(super) fn write(
        &self,
        object: &T,
        durable: Durable,
        _held: &LockGuard,
    ) -> Result<(), Error> {
        let name = &object.metadata().name;
        let (path, temporary, previous) =
            (self.path(name), self.temporary(name), self.previous(name));
        let mut text = serde_json::to_vec_pretty(object)
            .map_err(|e| io_error("serialize", &path, e.into()))?;
        text.push(b'\n');
        let mut file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&temporary)
            .map_err(|e| io_error("open", &temporary, e))?;
        file.write_all(&text)
            .map_err(|e| io_error("write", &temporary, e))?;
        match durable {
            Durable::Now => file
                .sync_all()
                .map_err(|e| io_error("fsync", &temporary, e))?,
            // Keep a link to the last durable version. If the link exists, it already points to a durable version.
            Durable::Soon => match fs::hard_link(&path, &previous) {
                Err(e) if e.kind() != io::ErrorKind::AlreadyExists => {
                    return Err(io_error("link", &previous, e));
                }
                _ => {}
            },
        }
        fs::rename(&temporary, &path).map_err(|e| io_error("rename", &path, e))?;
        match durable {
            Durable::Now => {
                self.sync_directory()?;
                remove_if_present(&previous)
            }
            Durable::Soon => {
                self.sync_soon(name);
                Ok(())
            }
        }
    }

    /// Removes an object. The caller holds its lock.
    pub(super) fn remove(&self, name: &str, _held: &LockGuard) -> Result<(), Error> {
        remove_if_present(&self.path(name))?;
        remove_if_present(&self.previous(name))
    }

    /// Queues an object for the syncing thread. If the store is being closed there is none, and the kernel writes the
    /// file back later.
    fn sync_soon(&self, name: &str) {
        let to_sync = self.to_sync.locked();
        if let Some(to_sync) = &*to_sync {
            let _ = to_sync.send(name.to_owned());
        }
    }

    /// Syncs an object that was written with [`Durable::Soon`], and removes the link to its previous version.
    pub(super) fn sync(&self, name: &str) -> Result<(), Error> {
        let path = self.path(name);
        let file = match File::open(&path) {
            Ok(file) => file,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(e) => return Err(io_error("open", &path, e)),
        };
        file.sync_all().map_err(|e| io_error("fsync", &path, e))?;
        self.sync_directory()?;
        let synced = file
            .metadata()
            .map_err(|e| io_error("fstat", &path, e))?
            .ino();
        let _held = self.lock(name)?;
        match fs::metadata(&path) {
            // The object was written again in the meantime, and that write has queued its own sync.
            Ok(now) if now.ino() != synced => Ok(()),
            _ => remove_if_present(&self.previous(name)),
        }
    }

    /// Cleans up after a crash: removes temporary files, and restores objects whose data was lost in a power cut.
    fn recover(&self) -> Result<(), Error> {
        for entry in self.entries()? {
            let Some(rest) = entry.strip_prefix('.') else {
                continue;
            };
            if let Some(name) = rest.strip_suffix(".tmp").filter(|n| names::is_handle(n)) {
                let _held = self.lock(name)?;
                remove_if_present(&self.temporary(name))?;
            } else if let Some(name) = rest.strip_suffix(".prev").filter(|n| names::is_handle(n)) {
                let held = self.lock(name)?;
                let (path, previous) = (self.path(name), self.previous(name));
                match read_object::<T>(&path) {
                    Ok(Some(_)) => self.sync_soon(name),
                    Ok(None) => self.remove(name, &held)?,
                    // Another version of zvolt wrote this file. It is complete, and it is the newest state.
                    Err(Error::Unreadable { .. }) if is_json(&path) => self.sync_soon(name),
                    Err(error @ Error::Unreadable { .. }) => {
                        tracing::warn!(kind = T::KIND, name, %error, "the newest version is damaged: restored the previous one");
                        fs::rename(&previous, &path).map_err(|e| io_error("rename", &path, e))?;
                        self.sync_directory()?;
                    }
                    // Do not restore the previous version after an I/O error. The newest version may be intact, and may map a node that
                    // the previous version does not.
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }

    fn entries(&self) -> Result<Vec<String>, Error> {
        let scan = |e| io_error("readdir", &self.objects, e);
        let mut found = Vec::new();
        for entry in fs::read_dir(&self.objects).map_err(scan)? {
            if let Ok(name) = entry.map_err(scan)?.file_name().into_string() {
                found.push(name);
            }
        }
        Ok(found)
    }

    /// Syncs the directory. It is opened each time, because inotify does not report the removal of a directory that is
    /// held open.
    fn sync_directory(&self) -> Result<(), Error> {
        File::open(&self.objects)
            .and_then(|dir| dir.sync_all())
            .map_err(|e| io_error("fsync", &self.objects, e))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.objects.join(format!("{name}.json"))
    }

    fn temporary(&self, name: &str) -> PathBuf {
        self.objects.join(format!(".{name}.tmp"))
    }

    fn previous(&self, name: &str) -> PathBuf {
        self.objects.join(format!(".{name}.prev"))
    }
}

/// The name of the object in the file `entry`; `None` for any other file.
pub(super) fn object_name(entry: &str) -> Option<&str> {
    entry
        .strip_suffix(".json")
        .filter(|name| names::is_handle(name))
}

fn read_object<T: Object>(path: &Path) -> Result<Option<T>, Error> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(io_error("open", path, e)),
    };
    // Preallocate, so that one read is usually enough. With an empty buffer, the first read would be only 32 bytes.
    let mut text = Vec::with_capacity(USUAL_BYTES);
    file.take(MAX_BYTES)
        .read_to_end(&mut text)
        .map_err(|e| io_error("read", path, e))?;
    let name = path
        .file_stem()
        .and_then(|stem| stem.to_str())
        .unwrap_or_default();
    let unreadable = |problem: String| Error::Unreadable {
        kind: T::KIND,
        name: name.to_owned(),
        place: path.display().to_string(),
        problem,
    };
    let object: T = serde_json::from_slice(&text).map_err(|e| unreadable(e.to_string()))?;
    if object.metadata().name != name {
        return Err(unreadable(format!(
            "metadata.name is {:?}: a file must be named after its object",
            object.metadata().name
        )));
    }
    Ok(Some(object))
}

/// Whether the whole file is valid JSON. A file that lost data in a power cut is not.
fn is_json(path: &Path) -> bool {
    fs::read(path).is_ok_and(|text| serde_json::from_slice::<IgnoredAny>(&text).is_ok())
}

fn remove_if_present(path: &Path) -> Result<(), Error> {
    match fs::remove_file(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(io_error("unlink", path, e)),
        _ => Ok(()),
    }
}

/// Makes an error for a failed `call` on `path`.
pub(super) fn io_error(call: &'static str, path: &Path, source: io::Error) -> Error {
    Error::Io {
        call,
        path: path.display().to_string(),
        source,
    }
}
