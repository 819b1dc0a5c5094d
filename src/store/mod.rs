//! The store of desired and observed state. Controller and agents communicate only through it; they watch it and never
//! poll.
//!
//! It behaves like the Kubernetes API: `spec` and `status` are written separately, a write with an old resource version
//! is a conflict, and a deleted object remains until its last finalizer is removed.

pub mod agents;
mod cluster;
#[cfg(any(test, feature = "conformance"))]
pub mod conformance;
pub mod connections;
pub mod dir;
#[cfg(any(test, feature = "conformance"))]
pub mod full;
pub mod kube;
mod reported;
pub mod stale_mounts;
pub mod time;

use std::future::Future;
use std::sync::Arc;

use tokio::sync::watch;

use self::agents::Agents;
pub use self::cluster::{Cluster, Mirrored, TokenNode, send_if_changed};
use crate::model::event::Event;
use crate::model::names;
use crate::model::object::Object;
use crate::model::pool::Pool;
use crate::model::snapshot::Snapshot;
use crate::model::storage_node::StorageNode;
use crate::model::volume::Volume;
use crate::model::volume_import::VolumeImport;

/// Why a request to the store failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An object with this name exists.
    #[error("{0} {1} already exists")]
    Exists(&'static str, String),
    /// There is no object with this name.
    #[error("{0} {1} does not exist")]
    NotFound(&'static str, String),
    /// Another writer was faster: read the object again and retry.
    #[error("{0} {1} was changed by another writer")]
    Conflict(&'static str, String),
    /// The object exists, but this version of zvolt cannot parse it.
    #[error(
        "{kind} {name} cannot be read ({problem}): if a newer zvolt wrote it, run that version; if it was edited by \
         hand, repair {place}"
    )]
    Unreadable {
        /// The object's kind.
        kind: &'static str,
        /// The object's name.
        name: String,
        /// The object's file, or its path in the API.
        place: String,
        /// What is wrong with the object, and where.
        problem: String,
    },
    /// The name is not valid for an object.
    #[error("{0:?} is not a valid object name: it must be a DNS label of at most 63 characters")]
    BadName(String),
    /// A system call or an internal step of the store failed.
    #[error("{call} {path}: {source}")]
    Io {
        /// The system call or step.
        call: &'static str,
        /// The file or object.
        path: String,
        /// The cause.
        source: std::io::Error,
    },
    /// The Kubernetes client cannot be configured.
    #[error("the Kubernetes client cannot be set up: {0}")]
    NoClient(String),
    /// The API server rejected the request.
    #[error("{verb} {path}: {code} {reason}: {message}")]
    Refused {
        /// HTTP method.
        verb: String,
        /// Path of the request.
        path: String,
        /// HTTP status.
        code: u16,
        /// The reason in the API: `Invalid`, `Forbidden`, …
        reason: String,
        /// The message of the API server, which names the field.
        message: String,
    },
    /// The request did not reach the API server, or its answer could not be parsed.
    #[error("{verb} {path}: {problem}")]
    Failed {
        /// HTTP method.
        verb: String,
        /// Path of the request.
        path: String,
        /// What happened, with all causes.
        problem: String,
    },
}

impl Error {
    /// Whether the same request may succeed later without any intervention. This includes 401 and 403, because an API server that is
    /// starting may not know any accounts yet.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Failed { .. } => true,
            Self::Refused { code, .. } => matches!(code, 401 | 403 | 429 | 500..),
            _ => false,
        }
    }

    /// Whether the request needs a permission or a field that the installed chart lacks, as during an upgrade. A denial by a
    /// ValidatingAdmissionPolicy does not mean that.
    pub fn needs_newer_chart(&self) -> bool {
        match self {
            Self::Refused {
                code: 403, message, ..
            } => !message.contains("ValidatingAdmissionPolicy"),
            Self::Refused { message, .. } => message.contains("unknown field"),
            _ => false,
        }
    }
}

/// Checks the name of an object before it becomes part of a path.
pub(crate) fn check_name(name: &str) -> Result<(), Error> {
    names::is_handle(name)
        .then_some(())
        .ok_or_else(|| Error::BadName(name.to_owned()))
}

/// A change that a watch reports.
#[derive(Debug, Clone)]
pub enum Change<T> {
    /// The object was created or changed. This is its newest state.
    Stored(Arc<T>),
    /// The object with this name was removed.
    Removed(String),
}

/// Receives the changes since the watch was started, and possibly the objects that existed before. Each state is
/// reported once, and newer states come later. `None` means that the store is closed.
#[derive(Debug)]
pub struct Watch<T>(pub tokio::sync::mpsc::UnboundedReceiver<Change<T>>);

impl<T> Watch<T> {
    /// The next change.
    pub async fn next(&mut self) -> Option<Change<T>> {
        self.0.recv().await
    }
}

/// The result of listing the objects of one kind.
#[derive(Debug, Clone, PartialEq)]
pub struct ObjectList<T> {
    /// The objects that could be parsed, sorted by name.
    pub objects: Vec<T>,
    /// The names of the objects that could not be parsed ([`Error::Unreadable`]), sorted. These objects exist, so what
    /// belongs to them must not be treated as orphaned.
    pub unreadable: Vec<String>,
}

/// Access to the objects of one kind.
pub trait Objects<T: Object>: Send + Sync + 'static {
    /// Creates an object. The store sets uid, versions and creation time. The object is durable when the call returns.
    fn create(&self, object: T) -> impl Future<Output = Result<T, Error>> + Send;
    /// Reads the newest state of an object. [`Error::Unreadable`] means that it exists but cannot be parsed.
    fn get(&self, name: &str) -> impl Future<Output = Result<Option<T>, Error>> + Send;
    /// Lists all objects. One that cannot be parsed is reported and does not hide the others.
    fn list(&self) -> impl Future<Output = Result<ObjectList<T>, Error>> + Send;
    /// Like [`Self::list`], but may leave out the objects of other pools. An object may be in this one if its spec has the pool's host and
    /// name, or if its status has the pool's GUID or none. An unreadable object counts only by that spec or that GUID.
    fn list_of_pool(
        &self,
        _host: &str,
        _pool: &str,
        _guid: u64,
    ) -> impl Future<Output = Result<ObjectList<T>, Error>> + Send {
        self.list()
    }
    /// The readable objects, sorted by name, and from memory if the store has a cache. They are no older than any state that this process
    /// has read or written, but may lack the newest writes of others. So they must never decide a fence or a destruction.
    fn cached(&self) -> impl Future<Output = Result<Vec<Arc<T>>, Error>> + Send {
        let listed = self.list();
        async { Ok(listed.await?.objects.into_iter().map(Arc::new).collect()) }
    }
    /// Writes `spec` and finalizers, and leaves `status` as it is. The resource version must be the newest. If deletion
    /// was requested, the object is removed with its last finalizer.
    fn update_spec(&self, object: T) -> impl Future<Output = Result<T, Error>> + Send;
    /// Writes `status` and leaves everything else as it is. The resource version must be the newest.
    fn update_status(&self, object: T) -> impl Future<Output = Result<T, Error>> + Send;
    /// Writes some fields of `status`, by their names in the API. The Kubernetes API keeps everything else as it is, including fields that
    /// this version does not know. The resource version must be the newest.
    fn update_status_fields(
        &self,
        object: T,
        _fields: &'static [&'static str],
    ) -> impl Future<Output = Result<T, Error>> + Send {
        self.update_status(object)
    }
    /// Sets the annotations that `object` has, and leaves everything else as it is. The resource version must be the newest.
    fn annotate(&self, object: T) -> impl Future<Output = Result<T, Error>> + Send;
    /// Requests the deletion of an object. Its resource version must be the newest, so that the decision to delete it
    /// was based on the newest state. Succeeds if deletion was already requested; `NotFound` if there is no such
    /// object.
    fn delete(&self, object: &T) -> impl Future<Output = Result<(), Error>> + Send;
    /// Does both of these, in one write if the store can.
    fn annotate_and_delete(&self, object: T) -> impl Future<Output = Result<(), Error>> + Send {
        async { self.delete(&self.annotate(object).await?).await }
    }
    /// Watches all objects (`None`) or one, from now on. A state that cannot be parsed is reported and skipped.
    fn watch(&self, name: Option<&str>) -> Watch<T>;
    /// Like a watch of all objects, but may leave out the changes of those whose `spec.ownerNode` is another host. An object that goes to
    /// another host may be reported as removed.
    fn watch_of_host(&self, _host: &str) -> Watch<T> {
        self.watch(None)
    }
    /// Reads an object, and watches it. The watch reports its removal, however soon that comes.
    fn get_and_watch(
        &self,
        name: &str,
    ) -> impl Future<Output = Result<(Option<T>, Watch<T>), Error>> + Send {
        let watch = self.watch(Some(name));
        let found = self.get(name);
        async move { Ok((found.await?, watch)) }
    }
}

/// A store with all kinds of objects that controller and agents share.
pub trait Store: Send + Sync + 'static {
    /// The volumes.
    fn volumes(&self) -> &impl Objects<Volume>;
    /// The snapshots.
    fn snapshots(&self) -> &impl Objects<Snapshot>;
    /// The storage hosts and their pools.
    fn storage_nodes(&self) -> &impl Objects<StorageNode>;
    /// The pools that contain volumes, and the storage host that owns each.
    fn pools(&self) -> &impl Objects<Pool>;
    /// The imports.
    fn imports(&self) -> &impl Objects<VolumeImport>;
    /// A unique ID of this store. It stays the same when etcd or the store's directory is restored from a backup. Pools record it, so
    /// that two clusters do not serve the same pool.
    fn identity(&self) -> impl Future<Output = Result<String, Error>> + Send;
    /// The option that makes a command such as `zvolt adopt` work on this store, for messages.
    fn cli_option(&self) -> String {
        String::new()
    }
    /// Watches which agents are running. If the agent and the controller are in the same process, the store has no Leases.
    fn agents(&self) -> watch::Receiver<Agents> {
        watch::channel(Agents::without_leases()).1
    }
    /// Publishes an Event, if the store supports them. The call does not wait, and an Event that cannot be published is
    /// lost.
    fn publish_event(&self, _event: Event) {}
}
