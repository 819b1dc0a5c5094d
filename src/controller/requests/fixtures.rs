//! Objects for the tests of moves, failovers and drains.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use tokio::sync::watch;

use super::{Observed, Setting};
use crate::model::object::Object;
use crate::model::pool::Pool;
use crate::model::snapshot::Snapshot;
use crate::model::storage_node::{CopyEndpoint, PoolStatus, StorageNode};
use crate::model::volume::Volume;
use crate::model::volume::copies::{CopyStatus, Place, format_moment};
use crate::model::volume_import::VolumeImport;
use crate::store::agents::Agents;
use crate::store::dir::DirStore;
use crate::store::{Error, ObjectList, Objects, Store, Watch, conformance, time};

/// The pool `tank` of the host with this number.
pub fn place(host: u64) -> Place {
    Place {
        node: format!("storage{host}"),
        base: "tank".into(),
    }
}

/// A volume of 1 GiB on storage0.
pub fn volume(handle: &str) -> Volume {
    let mut volume = conformance::volume(handle);
    (volume.metadata.uid, volume.status.was_ready) = (handle.into(), true);
    volume
}

/// A volume with a replica on storage1.
pub fn replicated(handle: &str, group: &str, as_of: i64) -> Volume {
    let mut volume = volume(handle);
    (volume.spec.replica, volume.spec.tuning.replica_group) = (Some(place(1)), group.into());
    volume.status.copies = vec![CopyStatus {
        place: place(1),
        as_of: Some(format_moment(as_of)),
        group: group.into(),
        ..CopyStatus::default()
    }];
    volume
}

/// Three hosts, each with a little more space than the one before.
pub fn observed(volumes: Vec<Volume>) -> Observed {
    let host = |number: u64| {
        let mut host = StorageNode::new(&place(number).node);
        host.status.observed_at = time::now();
        host.status.copies = Some(CopyEndpoint {
            key: "key".into(),
            addresses: vec!["192.0.2.1:4418".into()],
        });
        host.status.pools = vec![PoolStatus {
            name: "tank".into(),
            guid: number.to_string(),
            health: "ONLINE".into(),
            available: (100 + number) << 28,
            datasets: Some(Vec::new()),
            ..PoolStatus::default()
        }];
        host
    };
    Observed {
        volumes,
        hosts: (0..3).map(host).collect(),
        ..Observed::default()
    }
}

/// A store whose user is cut off after some writes of specs.
#[derive(Debug)]
pub struct Interrupted {
    store: DirStore,
    writes_left: AtomicUsize,
    /// Whether it refuses intents, as old definitions do.
    pub is_old: AtomicBool,
    /// What it knows of the agents.
    pub agents: watch::Sender<Agents>,
    _folder: tempfile::TempDir,
}

async fn put<T: Object>(objects: &impl Objects<T>, all: Vec<T>) {
    for object in all {
        let mut stored = objects.create(object.clone()).await.unwrap();
        stored.take_status(&object);
        objects.update_status(stored).await.unwrap();
    }
}

impl Interrupted {
    /// A store with these volumes, and the hosts of [`observed`].
    pub async fn with(volumes: Vec<Volume>) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let store = DirStore::open(folder.path()).unwrap();
        put(store.volumes(), volumes).await;
        put(store.storage_nodes(), observed(Vec::new()).hosts).await;
        Self {
            store,
            writes_left: usize::MAX.into(),
            is_old: false.into(),
            agents: watch::Sender::new(Agents::without_leases()),
            _folder: folder,
        }
    }

    /// Lets only so many more writes succeed.
    pub fn allow(&self, writes: usize) {
        self.writes_left.store(writes, Relaxed);
    }

    /// All that it has.
    pub async fn seen(&self) -> Observed {
        Observed::read(self, &Setting::default()).await.unwrap()
    }

    /// Changes the status of a volume, as its agent would.
    pub async fn report(&self, name: &str, change: impl Fn(&mut Volume)) {
        loop {
            let mut volume = self.volumes().get(name).await.unwrap().unwrap();
            change(&mut volume);
            match self.volumes().update_status(volume).await {
                Err(Error::Conflict(..)) => {}
                written => return drop(written.unwrap()),
            }
        }
    }

    fn admit(&self, object: &impl Object) -> Result<(), Error> {
        let refusal = |code, message: &str| Error::Refused {
            verb: "PATCH".into(),
            path: String::new(),
            code,
            reason: String::new(),
            message: message.into(),
        };
        let spec = &serde_json::to_value(object).unwrap()["spec"];
        if self.is_old.load(Relaxed) && spec.get("failovers").or(spec.get("drain")).is_some() {
            return Err(refusal(422, "unknown field"));
        }
        self.allow(
            self.writes_left
                .load(Relaxed)
                .checked_sub(1)
                .ok_or_else(|| refusal(503, "cut off"))?,
        );
        Ok(())
    }
}

macro_rules! interrupt {
    ($kind:ty, $objects:ident) => {
        impl Objects<$kind> for Interrupted {
            async fn create(&self, object: $kind) -> Result<$kind, Error> {
                self.admit(&object)?;
                self.store.$objects().create(object).await
            }
            async fn update_spec(&self, object: $kind) -> Result<$kind, Error> {
                self.admit(&object)?;
                self.store.$objects().update_spec(object).await
            }
            async fn update_status(&self, object: $kind) -> Result<$kind, Error> {
                self.store.$objects().update_status(object).await
            }
            async fn annotate(&self, object: $kind) -> Result<$kind, Error> {
                self.store.$objects().annotate(object).await
            }
            async fn get(&self, name: &str) -> Result<Option<$kind>, Error> {
                self.store.$objects().get(name).await
            }
            async fn list(&self) -> Result<ObjectList<$kind>, Error> {
                self.store.$objects().list().await
            }
            async fn delete(&self, object: &$kind) -> Result<(), Error> {
                self.store.$objects().delete(object).await
            }
            fn watch(&self, name: Option<&str>) -> Watch<$kind> {
                self.store.$objects().watch(name)
            }
        }
    };
}
interrupt!(Volume, volumes);
interrupt!(StorageNode, storage_nodes);

impl Store for Interrupted {
    fn volumes(&self) -> &impl Objects<Volume> {
        self
    }
    fn storage_nodes(&self) -> &impl Objects<StorageNode> {
        self
    }
    fn snapshots(&self) -> &impl Objects<Snapshot> {
        self.store.snapshots()
    }
    fn pools(&self) -> &impl Objects<Pool> {
        self.store.pools()
    }
    fn imports(&self) -> &impl Objects<VolumeImport> {
        self.store.imports()
    }
    fn agents(&self) -> watch::Receiver<Agents> {
        self.agents.subscribe()
    }
    async fn identity(&self) -> Result<String, Error> {
        self.store.identity().await
    }
}
