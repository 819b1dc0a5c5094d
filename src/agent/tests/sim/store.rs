//! Stands in for the Kubernetes API when the agent is simulated: it keeps objects in memory, and reports no changes.

use std::collections::BTreeMap;
use std::sync::Mutex;

use super::SimHost;
use crate::model::event::Event;
use crate::model::object::Object;
use crate::model::pool::Pool;
use crate::model::snapshot::Snapshot;
use crate::model::storage_node::StorageNode;
use crate::model::volume::Volume;
use crate::model::volume_import::VolumeImport;
use crate::store::{Error, ObjectList, Objects, Store, Watch};

/// Objects of one kind.
pub(crate) struct Kind<T> {
    objects: Mutex<BTreeMap<String, T>>,
    /// How many of the next calls of `list` fail.
    pub(crate) lists_to_fail: Mutex<u32>,
    /// The object that `list` reports as unreadable.
    pub(crate) unreadable: Mutex<Option<String>>,
    /// Records each write as an act, so that the agent can be killed before it.
    host: SimHost,
}

pub(crate) struct MemoryStore {
    pub(crate) volumes: Kind<Volume>,
    pub(crate) snapshots: Kind<Snapshot>,
    pub(crate) nodes: Kind<StorageNode>,
    pub(crate) pools: Kind<Pool>,
    pub(crate) imports: Kind<VolumeImport>,
    /// The events that were sent.
    pub(crate) events: Mutex<Vec<Event>>,
}

impl MemoryStore {
    pub(crate) fn on(host: SimHost) -> Self {
        fn kind<T>(host: &SimHost) -> Kind<T> {
            Kind {
                objects: Mutex::default(),
                lists_to_fail: Mutex::default(),
                unreadable: Mutex::default(),
                host: host.clone(),
            }
        }
        Self {
            volumes: kind(&host),
            snapshots: kind(&host),
            nodes: kind(&host),
            pools: kind(&host),
            imports: kind(&host),
            events: Mutex::default(),
        }
    }
}

impl Store for MemoryStore {
    fn volumes(&self) -> &impl Objects<Volume> {
        &self.volumes
    }

    fn snapshots(&self) -> &impl Objects<Snapshot> {
        &self.snapshots
    }

    fn storage_nodes(&self) -> &impl Objects<StorageNode> {
        &self.nodes
    }

    fn pools(&self) -> &impl Objects<Pool> {
        &self.pools
    }

    fn imports(&self) -> &impl Objects<VolumeImport> {
        &self.imports
    }

    async fn identity(&self) -> Result<String, Error> {
        Ok("simulated".into())
    }

    fn publish_event(&self, event: Event) {
        self.events.lock().unwrap().push(event);
    }
}

impl<T: Object> Kind<T> {
    pub(crate) fn all(&self) -> Vec<T> {
        self.objects.lock().unwrap().values().cloned().collect()
    }

    pub(crate) fn find(&self, name: &str) -> Option<T> {
        self.objects.lock().unwrap().get(name).cloned()
    }

    /// Creates an object as a client does: the store sets its uid, version and generation.
    pub(crate) fn put(&self, mut object: T) {
        let metadata = object.metadata_mut();
        metadata.uid = format!("{:0>8}", metadata.name);
        metadata.resource_version = "1".into();
        metadata.generation = 1;
        self.put_as_is(object);
    }

    /// Stores an object without changing its metadata.
    pub(crate) fn put_as_is(&self, object: T) {
        let name = object.metadata().name.clone();
        self.objects.lock().unwrap().insert(name, object);
    }

    /// Changes an object as a client or the controller would. It keeps the resource version, so that the agent's next write does not
    /// conflict.
    pub(crate) fn change(&self, name: &str, change: impl FnOnce(&mut T)) {
        change(self.objects.lock().unwrap().get_mut(name).unwrap());
    }

    pub(crate) fn ask_to_delete(&self, name: &str) {
        self.change(name, |object| {
            object.metadata_mut().deletion_timestamp = Some("2026-11-01T12:00:00Z".into());
        });
    }

    /// Updates an object as the API server does: a stale version conflicts, and a deleted object disappears with its last finalizer.
    fn write(&self, object: &T, change: impl FnOnce(&mut T)) -> Result<T, Error> {
        let name = &object.metadata().name;
        self.host.record("store".into()).map_err(|dead| Error::Io {
            call: "write",
            path: name.clone(),
            source: std::io::Error::other(dead),
        })?;
        let mut all = self.objects.lock().unwrap();
        let Some(mut stored) = all.get(name).cloned() else {
            return Err(Error::NotFound(T::KIND, name.clone()));
        };
        if stored.metadata().resource_version != object.metadata().resource_version {
            return Err(Error::Conflict(T::KIND, name.clone()));
        }
        change(&mut stored);
        let metadata = stored.metadata_mut();
        let version: u64 = metadata.resource_version.parse().unwrap();
        metadata.resource_version = (version + 1).to_string();
        match metadata.deletion_timestamp.is_some() && metadata.finalizers.is_empty() {
            true => all.remove(name),
            false => all.insert(name.clone(), stored.clone()),
        };
        Ok(stored)
    }
}

impl<T: Object> Objects<T> for Kind<T> {
    async fn create(&self, object: T) -> Result<T, Error> {
        let name = object.metadata().name.clone();
        self.put(object);
        Ok(self.find(&name).expect("the object is in the store"))
    }

    async fn get(&self, name: &str) -> Result<Option<T>, Error> {
        Ok(self.find(name))
    }

    async fn list(&self) -> Result<ObjectList<T>, Error> {
        let mut lists_to_fail = self.lists_to_fail.lock().unwrap();
        if let Some(left) = lists_to_fail.checked_sub(1) {
            *lists_to_fail = left;
            return Err(Error::Failed {
                verb: "GET".into(),
                path: "/volumes".into(),
                problem: "connection refused".into(),
            });
        }
        let unreadable = Vec::from_iter(self.unreadable.lock().unwrap().clone());
        let mut objects = self.all();
        objects.retain(|object| !unreadable.contains(&object.metadata().name));
        Ok(ObjectList {
            objects,
            unreadable,
        })
    }

    async fn update_spec(&self, object: T) -> Result<T, Error> {
        self.write(&object, |stored| {
            stored.take_spec(&object);
            let finalizers = &object.metadata().finalizers;
            stored.metadata_mut().finalizers.clone_from(finalizers);
        })
    }

    async fn update_status(&self, object: T) -> Result<T, Error> {
        self.write(&object, |stored| stored.take_status(&object))
    }

    async fn annotate(&self, object: T) -> Result<T, Error> {
        self.write(&object, |stored| {
            stored.metadata_mut().annotations = object.metadata().annotations.clone();
        })
    }

    async fn delete(&self, object: &T) -> Result<(), Error> {
        self.ask_to_delete(&object.metadata().name);
        Ok(())
    }

    fn watch(&self, _name: Option<&str>) -> Watch<T> {
        Watch(tokio::sync::mpsc::unbounded_channel().1)
    }
}
