//! A store in a local directory. Each object is a file that is written atomically and watched with inotify.
//!
//! Several processes may share the directory. `create`, `delete` and the writes that `Object::must_be_durable` selects, such as the
//! removal of a mapped initiator, are on disk when the call returns: a power cut must neither lose a volume nor readmit a fenced node.
//! A background thread syncs other writes right afterwards, so that they do not delay a publish. Closing the store waits for that
//! thread.

mod files;
mod members;
mod watch;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;

use uuid::Uuid;

use self::files::{Durable, Files, io_error};
pub use self::members::MemberFolder;
use self::watch::DirWatch;
use super::{Error, ObjectList, Objects, Store, Watch, check_name, time};
use crate::model::object::Object;
use crate::model::pool::Pool;
use crate::model::snapshot::Snapshot;
use crate::model::storage_node::StorageNode;
use crate::model::volume::Volume;
use crate::model::volume_import::VolumeImport;

/// A store in a local directory.
#[derive(Debug)]
pub struct DirStore {
    volumes: DirObjects<Volume>,
    snapshots: DirObjects<Snapshot>,
    storage_nodes: DirObjects<StorageNode>,
    pools: DirObjects<Pool>,
    imports: DirObjects<VolumeImport>,
    identity: String,
    path: std::path::PathBuf,
    /// Stands in for the Leases of a cluster in tests of the controller.
    #[cfg(test)]
    pub(crate) agents: tokio::sync::watch::Sender<super::agents::Agents>,
}

impl DirStore {
    /// Opens the store at `path`, and creates it if necessary. Blocks.
    pub fn open(path: &Path) -> Result<Self, Error> {
        Ok(Self {
            volumes: DirObjects::open(path)?,
            snapshots: DirObjects::open(path)?,
            storage_nodes: DirObjects::open(path)?,
            pools: DirObjects::open(path)?,
            imports: DirObjects::open(path)?,
            identity: identity(path)?,
            path: path.to_owned(),
            #[cfg(test)]
            agents: tokio::sync::watch::Sender::new(super::agents::Agents::without_leases()),
        })
    }
}

impl Store for DirStore {
    fn cli_option(&self) -> String {
        format!("--store {}", self.path.display())
    }

    fn volumes(&self) -> &impl Objects<Volume> {
        &self.volumes
    }

    fn snapshots(&self) -> &impl Objects<Snapshot> {
        &self.snapshots
    }

    fn storage_nodes(&self) -> &impl Objects<StorageNode> {
        &self.storage_nodes
    }

    fn pools(&self) -> &impl Objects<Pool> {
        &self.pools
    }

    fn imports(&self) -> &impl Objects<VolumeImport> {
        &self.imports
    }

    async fn identity(&self) -> Result<String, Error> {
        Ok(self.identity.clone())
    }

    #[cfg(test)]
    fn agents(&self) -> tokio::sync::watch::Receiver<super::agents::Agents> {
        self.agents.subscribe()
    }
}

/// Reads the store's identity, or creates it when the store is first opened. It is on disk before any pool can record it: if a power cut
/// lost it, those pools would belong to no store.
fn identity(path: &Path) -> Result<String, Error> {
    let stored = read_or_create(path, "identity", format!("{}\n", Uuid::new_v4()).as_bytes())?;
    Ok(String::from_utf8_lossy(&stored).trim().to_owned())
}

/// Reads the file `name` in the folder `path`. If it does not exist, first creates it with `content`, and syncs it.
fn read_or_create(path: &Path, name: &str, content: &[u8]) -> Result<Vec<u8>, Error> {
    let file = path.join(name);
    let read = || std::fs::read(&file);
    match read() {
        Ok(found) if !found.is_empty() => return Ok(found),
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            return Err(io_error("read", &file, error));
        }
        _ => {}
    }
    // Another process may be doing the same. The first one to link its file wins.
    let own = path.join(format!("{name}.{}", Uuid::new_v4()));
    File::create(&own)
        .and_then(|mut new| {
            new.write_all(content)?;
            new.sync_all()
        })
        .map_err(|e| io_error("write", &own, e))?;
    let linked = std::fs::hard_link(&own, &file);
    std::fs::remove_file(&own).map_err(|e| io_error("unlink", &own, e))?;
    File::open(path)
        .and_then(|folder| folder.sync_all())
        .map_err(|e| io_error("fsync", path, e))?;
    match linked {
        Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => {
            Err(io_error("link", &file, error))
        }
        _ => read().map_err(|e| io_error("read", &file, e)),
    }
}

/// The objects of one kind, in their own directory.
#[derive(Debug)]
struct DirObjects<T> {
    files: Arc<Files<T>>,
    watch: DirWatch<T>,
    sync_thread: Option<JoinHandle<()>>,
}

impl<T> Drop for DirObjects<T> {
    /// Waits until everything is on the disk, so that no recovery is necessary at the next start.
    fn drop(&mut self) {
        self.files.close();
        if let Some(sync_thread) = self.sync_thread.take() {
            let _ = sync_thread.join();
        }
    }
}

impl<T: Object> DirObjects<T> {
    fn open(path: &Path) -> Result<Self, Error> {
        let (files, to_sync) = Files::open(path)?;
        let files = Arc::new(files);
        let watch = DirWatch::start(files.clone())?;
        let files_to_sync = files.clone();
        let sync_thread = std::thread::Builder::new()
            .name("store-sync".into())
            .spawn(move || {
                while let Ok(first) = to_sync.recv() {
                    sync(&files_to_sync, first, &to_sync);
                }
            })
            .map_err(|e| io_error("clone", path, e))?;
        Ok(Self {
            files,
            watch,
            sync_thread: Some(sync_thread),
        })
    }

    async fn blocking<R: Send + 'static>(
        &self,
        work: impl FnOnce(&Files<T>) -> Result<R, Error> + Send + 'static,
    ) -> Result<R, Error> {
        let files = self.files.clone();
        tokio::task::spawn_blocking(move || work(&files))
            .await
            .unwrap_or_else(|e| {
                Err(io_error(
                    "spawn_blocking",
                    self.files.directory(),
                    std::io::Error::other(e),
                ))
            })
    }
}

/// Syncs `first` and all objects that are queued behind it, each once.
fn sync<T: Object>(files: &Files<T>, first: String, waiting: &mpsc::Receiver<String>) {
    let mut names = BTreeSet::from([first]);
    names.extend(waiting.try_iter());
    for name in names {
        if let Err(error) = files.sync(&name) {
            tracing::error!(kind = T::KIND, name, %error, "could not be synced: a power cut may undo its last change");
        }
    }
}

impl<T: Object> Objects<T> for DirObjects<T> {
    async fn create(&self, mut object: T) -> Result<T, Error> {
        check_name(&object.metadata().name)?;
        object.reset_status();
        let metadata = object.metadata_mut();
        metadata.uid = Uuid::new_v4().to_string();
        metadata.resource_version = "1".into();
        metadata.generation = 1;
        metadata.creation_timestamp = time::now();
        metadata.deletion_timestamp = None;
        self.blocking(move |files| {
            let name = &object.metadata().name;
            let lock = files.lock(name)?;
            match files.read(name) {
                Ok(None) => {}
                Ok(Some(_)) | Err(Error::Unreadable { .. }) => {
                    return Err(Error::Exists(T::KIND, name.clone()));
                }
                Err(error) => return Err(error),
            }
            files.write(&object, Durable::Now, &lock)?;
            Ok(object)
        })
        .await
    }

    async fn get(&self, name: &str) -> Result<Option<T>, Error> {
        check_name(name)?;
        let name = name.to_owned();
        self.blocking(move |files| files.read(&name)).await
    }

    async fn list(&self) -> Result<ObjectList<T>, Error> {
        self.blocking(|files| {
            let (mut objects, mut unreadable) = (Vec::new(), Vec::new());
            for name in files.names()? {
                match files.read(&name) {
                    Ok(object) => objects.extend(object),
                    Err(error @ Error::Unreadable { .. }) => {
                        files.report(&name, &error);
                        unreadable.push(name);
                    }
                    Err(error) => return Err(error),
                }
            }
            Ok(ObjectList {
                objects,
                unreadable,
            })
        })
        .await
    }

    async fn update_spec(&self, object: T) -> Result<T, Error> {
        check_name(&object.metadata().name)?;
        self.blocking(move |files| {
            update(files, &object, |now, wanted| {
                if now.take_spec(wanted) {
                    now.metadata_mut().generation += 1;
                }
                now.metadata_mut().finalizers = wanted.metadata().finalizers.clone();
            })
        })
        .await
    }

    async fn update_status(&self, object: T) -> Result<T, Error> {
        check_name(&object.metadata().name)?;
        self.blocking(move |files| update(files, &object, T::take_status))
            .await
    }

    async fn annotate(&self, object: T) -> Result<T, Error> {
        check_name(&object.metadata().name)?;
        self.blocking(move |files| {
            update(files, &object, |now, wanted| {
                now.metadata_mut().annotations = wanted.metadata().annotations.clone();
            })
        })
        .await
    }

    async fn delete(&self, object: &T) -> Result<(), Error> {
        check_name(&object.metadata().name)?;
        let object = object.clone();
        self.blocking(move |files| {
            update(files, &object, |now, _| {
                let metadata = now.metadata_mut();
                metadata.deletion_timestamp.get_or_insert_with(time::now);
            })
            .map(drop)
        })
        .await
    }

    async fn annotate_and_delete(&self, object: T) -> Result<(), Error> {
        check_name(&object.metadata().name)?;
        self.blocking(move |files| {
            update(files, &object, |now, wanted| {
                let metadata = now.metadata_mut();
                metadata.annotations = wanted.metadata().annotations.clone();
                metadata.deletion_timestamp.get_or_insert_with(time::now);
            })
            .map(drop)
        })
        .await
    }

    fn watch(&self, name: Option<&str>) -> Watch<T> {
        self.watch.watch(name)
    }
}

/// Applies `change` to the stored object, if it still has the version of `wanted`. Writes nothing if the object is unchanged. If
/// deletion was requested and no finalizer is left, removes the object.
fn update<T: Object>(
    files: &Files<T>,
    wanted: &T,
    change: impl FnOnce(&mut T, &T),
) -> Result<T, Error> {
    let name = &wanted.metadata().name;
    let lock = files.lock(name)?;
    let Some(now) = files.read(name)? else {
        return Err(Error::NotFound(T::KIND, name.clone()));
    };
    if now.metadata().version() != wanted.metadata().version() {
        return Err(Error::Conflict(T::KIND, name.clone()));
    }
    let mut next = now.clone();
    change(&mut next, wanted);
    if next.is_deleting() && next.metadata().finalizers.is_empty() {
        files.remove(name, &lock)?;
    } else if next != now {
        let version: u64 = now.metadata().resource_version.parse().unwrap_or_default();
        next.metadata_mut().resource_version = (version + 1).to_string();
        files.write(&next, durability(&now, &next), &lock)?;
    }
    Ok(next)
}

fn durability<T: Object>(now: &T, next: &T) -> Durable {
    if now.must_be_durable(next) || now.is_deleting() != next.is_deleting() {
        Durable::Now
    } else {
        Durable::Soon
    }
}

#[cfg(test)]
mod tests;
