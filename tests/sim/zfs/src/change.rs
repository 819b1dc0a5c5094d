//! The calls that change a pool. They are values, so that a pool that hangs can carry them out after their callers have given up.

use zvolt_kernel::zfs::{CloneSpec, Destroy, Error, FilesystemSpec, Properties, ZvolSpec};

use crate::{Key, Pool, split};

/// One call of [`zvolt_kernel::zfs::Zfs`], which describes it. All names are full names.
#[derive(Debug, Clone)]
pub enum Change {
    /// With a key, the zvol becomes an encryption root.
    CreateZvol(ZvolSpec, Option<Key>),
    /// With a key, the filesystem becomes an encryption root.
    CreateFilesystem(FilesystemSpec, Option<Key>),
    /// Creates a clone.
    Clone(CloneSpec),
    /// Sets properties of a dataset or snapshot.
    Set(String, Properties),
    /// Lets a dataset inherit a property.
    Inherit(String, String),
    /// Gives the first dataset the second name.
    Rename(String, String),
    /// Destroys a dataset.
    Destroy(String),
    /// Promotes a clone.
    Promote(String),
    /// Takes all of these snapshots or none, with these user properties.
    Snapshot(Vec<String>, Vec<(String, String)>),
    /// Destroys a snapshot.
    DestroySnapshot(String, Destroy),
    /// Rolls back to a snapshot.
    Rollback(String),
    /// Holds a snapshot with a tag.
    Hold(String, String),
    /// Removes a snapshot's hold with a tag.
    Release(String, String),
    /// Gives a snapshot a bookmark.
    Bookmark(String, String),
    /// Destroys those of the bookmarks that exist.
    DestroyBookmarks(Vec<String>),
    /// Discards a dataset's interrupted receive.
    AbortReceive(String),
    /// Loads the key of an encryption root.
    LoadKey(String, Key),
    /// Unloads the key of an encryption root.
    UnloadKey(String),
    /// Replaces the key of an encryption root.
    ChangeKey(String, Key),
    /// Ends the open transaction group.
    Sync,
}

impl Change {
    /// Sets one property.
    pub fn set(subject: &str, property: &str, value: &str) -> Self {
        Self::Set(subject.into(), [(property.into(), value.into())].into())
    }
}

impl Pool {
    /// Makes a change. Afterwards it is on disk with all earlier writes, unless it has only loaded a key.
    pub fn apply(&mut self, change: &Change) -> Result<(), Error> {
        match change {
            Change::CreateZvol(spec, key) => self.create_zvol(spec, key.as_ref())?,
            Change::CreateFilesystem(spec, key) => self.create_filesystem(spec, key.as_ref())?,
            Change::Clone(spec) => self.create_clone(spec)?,
            Change::Set(name, properties) if name.contains('@') => {
                self.snapshot_mut(name)?.local.extend(properties.clone())
            }
            Change::Set(name, properties) => self.set_all(name, properties)?,
            Change::Inherit(name, property) => self.inherit(name, property)?,
            Change::Rename(from, to) => self.rename(from, to)?,
            Change::Destroy(name) => self.destroy(name)?,
            Change::Promote(name) => self.promote(name)?,
            Change::Snapshot(names, properties) => self.take_snapshots(names, properties)?,
            Change::DestroySnapshot(name, when) => self.destroy_snapshot(name, *when)?,
            Change::Rollback(name) => self.roll_back(name)?,
            Change::Hold(name, tag) => {
                self.snapshot_mut(name)?.holds.insert(tag.clone());
            }
            Change::Release(name, tag) => self.release(name, tag)?,
            Change::Bookmark(snapshot, bookmark) => self.bookmark(snapshot, bookmark)?,
            Change::DestroyBookmarks(names) => {
                for (dataset, component) in names.iter().map(|name| split(name)) {
                    if let Some(dataset) = self.datasets.get_mut(dataset) {
                        dataset.bookmarks.remove(component);
                    }
                }
            }
            Change::AbortReceive(name) => self.abort_receive(name)?,
            Change::LoadKey(root, key) => return self.load_key(root, key),
            Change::UnloadKey(root) => self.unload_key(root)?,
            Change::ChangeKey(root, key) => self.change_key(root, key)?,
            Change::Sync => {}
        }
        self.destroy_deferred();
        self.replay_zvols();
        self.sync();
        Ok(())
    }
}
