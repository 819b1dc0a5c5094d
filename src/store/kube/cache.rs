//! One copy of the objects of a kind for the whole process, from one watch. It may lag, so `get` and `list` never use it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::Value;
use tokio::sync::Notify;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::sync::watch::Sender;
use tokio::time::timeout;

use super::Resource;
use super::api::{Events, metadata_of, name_of};
use super::objects::{Endpoint, Item, Parsed};
use super::scope::Scope;
use super::watch::{Follower, WatchTask, is_before};
use crate::model::workload::Update;
use crate::ops::Locked as _;
use crate::store::{Change, Error, Watch};

/// How long a reader waits for the cache to catch up.
const LAG: Duration = Duration::from_secs(2);
/// How long it waits for a list, which a second one would only slow down.
const LIST: Duration = Duration::from_secs(10);

pub(super) struct Cache<T> {
    endpoint: Arc<Endpoint<T>>,
    scope: Scope,
    state: Mutex<State<T>>,
    /// The version up to which all changes are applied; `None` until there is a valid list.
    version: Sender<Option<String>>,
    discarded: Notify,
}

struct State<T> {
    /// Unreadable objects are included, so that their removal is reported to those who know their names from a list.
    items: BTreeMap<String, Item<T>>,
    watches: Vec<UnboundedSender<Change<T>>>,
    mirrors: Vec<UnboundedSender<Update<Parsed<T>>>>,
    /// Whether a reader has waited in vain since the last change.
    is_stalled: bool,
}

impl<T: Resource> Cache<T> {
    pub(super) fn new(endpoint: Arc<Endpoint<T>>, scope: Scope) -> Arc<Self> {
        Arc::new(Self {
            endpoint,
            scope,
            state: Mutex::new(State::new()),
            version: Sender::new(None),
            discarded: Notify::new(),
        })
    }

    /// Keeps the cache up to date, for ever.
    pub(super) async fn run(self: Arc<Self>) {
        loop {
            let mut task = WatchTask::new(self.clone());
            tokio::select! {
                () = task.run() => {}
                () = self.discarded.notified() => {}
            }
        }
    }

    /// Starts over with a new list.
    pub(super) fn discard(&self) {
        self.forget_versions();
        self.discarded.notify_one();
    }

    /// After a restore of etcd, the same version may mean another state.
    fn forget_versions(&self) {
        let mut state = self.state.locked();
        state
            .items
            .values_mut()
            .for_each(|item| item.version.clear());
        self.version.send_replace(None);
        self.endpoint.forget_versions();
    }

    fn is_listed(&self) -> bool {
        self.version.borrow().is_some()
    }

    /// Adds an object that the watches know already. If it is gone before the first list, they are told.
    pub(super) fn assume(&self, object: &T) {
        let metadata = object.metadata();
        let item = Item {
            uid: metadata.uid.clone(),
            version: metadata.resource_version.clone(),
            host: None,
            parsed: Ok(Arc::new(object.clone())),
        };
        self.state
            .locked()
            .items
            .insert(metadata.name.clone(), item);
    }

    /// Reports each object, and then each change. The future ends when the watch is dropped.
    pub(super) fn subscribe(&self) -> (Watch<T>, impl Future<Output = ()> + use<T>) {
        let (sender, receiver) = mpsc::unbounded_channel();
        let mut state = self.state.locked();
        for object in state.objects() {
            let _ = sender.send(Change::Stored(object));
        }
        state.watches.push(sender.clone());
        (Watch(receiver), async move { sender.closed().await })
    }

    /// Like [`Self::subscribe`], but a list arrives as a whole, and unreadable objects are included.
    pub(super) fn updates(&self) -> UnboundedReceiver<Update<Parsed<T>>> {
        let (sender, receiver) = mpsc::unbounded_channel();
        let mut state = self.state.locked();
        if self.is_listed() {
            let _ = sender.send(state.all());
        }
        state.mirrors.push(sender);
        receiver
    }

    /// The readable objects, once the cache has every state that this process has read or written so far. `None` if it lags.
    pub(super) async fn objects(&self) -> Option<Vec<Arc<T>>> {
        let needed = self.endpoint.newest_version();
        let has_it = |now: &Option<String>| now.as_ref().is_some_and(|v| !is_before(v, &needed));
        let limit = match self.state.locked().is_stalled {
            true => Duration::ZERO,
            false if self.is_listed() => LAG,
            false => LIST,
        };
        let is_late = timeout(limit, self.version.subscribe().wait_for(has_it))
            .await
            .is_err();
        let mut state = self.state.locked();
        state.is_stalled = is_late;
        (!is_late).then(|| state.objects().collect())
    }

    fn apply(&self, object: &Value, item: Option<Item<T>>) {
        let name = name_of(object);
        let update = Update::One(name.into(), item.as_ref().map(|item| item.parsed.clone()));
        let mut state = self.state.locked();
        match item {
            Some(item) => state.store(name.into(), item),
            None => state.remove(name),
        }
        send(&mut state.mirrors, &update);
        state.is_stalled = false;
        if self.is_listed() {
            self.version
                .send_replace(Some(metadata_of(object, "resourceVersion").into()));
        }
    }
}

impl<T: Resource> State<T> {
    fn new() -> Self {
        Self {
            items: BTreeMap::new(),
            watches: Vec::new(),
            mirrors: Vec::new(),
            is_stalled: false,
        }
    }

    fn objects(&self) -> impl Iterator<Item = Arc<T>> {
        self.items
            .values()
            .filter_map(|item| item.parsed.clone().ok())
    }

    fn all(&self) -> Update<Parsed<T>> {
        let items = self.items.iter();
        Update::All(
            items
                .map(|(name, item)| (name.clone(), item.parsed.clone()))
                .collect(),
        )
    }

    fn store(&mut self, name: String, item: Item<T>) {
        match self.items.get(&name) {
            Some(before) if before.uid != item.uid => self.remove(&name),
            Some(before) if before.version == item.version => return,
            _ => {}
        }
        if let Ok(object) = &item.parsed {
            send(&mut self.watches, &Change::Stored(object.clone()));
        }
        self.items.insert(name, item);
    }

    fn remove(&mut self, name: &str) {
        if self.items.remove(name).is_some() {
            send(&mut self.watches, &Change::Removed(name.to_owned()));
        }
    }

    fn replace(&mut self, listed: BTreeMap<String, Item<T>>) {
        let gone = self.items.keys().filter(|name| !listed.contains_key(*name));
        for name in Vec::from_iter(gone.cloned()) {
            self.remove(&name);
        }
        for (name, item) in listed {
            self.store(name, item);
        }
        let all = self.all();
        send(&mut self.mirrors, &all);
    }
}

/// Also forgets the receivers that are gone.
fn send<M: Clone>(receivers: &mut Vec<UnboundedSender<M>>, message: &M) {
    receivers.retain(|receiver| receiver.send(message.clone()).is_ok());
}

impl<T: Resource> Follower for Arc<Cache<T>> {
    type Item = Value;
    const KIND: &'static str = T::KIND;

    async fn list(&mut self, before: &str) -> Result<String, Error> {
        // An agent may have read an object as its own that has left before this list. It has to hear of that (rule 4).
        let scope = match &self.scope {
            Scope::Host(_) => &Scope::All,
            other => other,
        };
        let (listed, version) = self.endpoint.list_items(scope).await?;
        if is_before(&version, before) {
            tracing::warn!(
                kind = T::KIND,
                scope = ?self.scope,
                version,
                before,
                "the API server is at an older version than before, as after a restore of etcd: all objects are reported again"
            );
            self.forget_versions();
        }
        let mut state = self.state.locked();
        state.replace(listed);
        if let Scope::Host(host) = &self.scope {
            state
                .items
                .retain(|_, item| item.host.as_ref() == Some(host));
        }
        self.version.send_replace(Some(version.clone()));
        Ok(version)
    }

    async fn watch(&self, version: &str) -> Result<Events<Value>, Error> {
        self.endpoint.watch(&self.scope, version).await
    }

    fn version_of(object: &Value) -> &str {
        metadata_of(object, "resourceVersion")
    }

    fn stored(&mut self, object: Value) {
        self.apply(&object, Some(self.endpoint.item_of(&object)));
    }

    fn removed(&mut self, object: Value) {
        self.endpoint.note_version(&object);
        self.apply(&object, None);
    }
}

#[cfg(test)]
mod tests {
    use super::super::watch::tests::{describe, list, object, server};
    use super::*;
    use crate::model::volume::Volume;
    use crate::store::Objects as _;
    use crate::store::conformance::{unreadable_status, volume};
    use crate::store::kube::objects::KubeObjects;

    fn cache_of(lists: Vec<Value>) -> Arc<Cache<Volume>> {
        Cache::new(
            Arc::new(Endpoint::new(server(lists, vec![]).0, "ns")),
            Scope::All,
        )
    }

    fn news(watch: &mut Watch<Volume>) -> Vec<String> {
        std::iter::from_fn(|| watch.0.try_recv().ok().map(describe)).collect()
    }

    #[tokio::test]
    async fn a_new_list_reports_only_the_differences() {
        let before = ["changed", "removed", "replaced", "same"].map(|name| object(name, "1", "1"));
        let after = [
            object("added", "1", "5"),
            object("changed", "1", "3"),
            object("replaced", "2", "4"),
            object("same", "1", "1"),
        ];
        let mut cache = cache_of(vec![list("1", &before), list("5", &after)]);
        let (mut watch, _) = cache.subscribe();
        cache.list("").await.unwrap();
        assert_eq!(news(&mut watch).len(), 4);
        cache.list("1").await.unwrap();
        assert_eq!(
            news(&mut watch),
            [
                "removed gone",
                "added 5",
                "changed 3",
                "replaced gone",
                "replaced 4"
            ]
        );
        for _ in 0..2 {
            cache.stored(object("changed", "1", "6"));
            cache.removed(object("same", "1", "7"));
        }
        assert_eq!(news(&mut watch), ["changed 6", "same gone"]);
        assert_eq!(
            news(&mut cache.subscribe().0),
            ["added 5", "changed 6", "replaced 4"]
        );
    }

    #[tokio::test]
    async fn a_mirror_has_an_unreadable_object_and_a_watch_only_its_removal() {
        let mut odd = object("odd", "1", "1");
        odd["status"] = unreadable_status();
        let mut cache = cache_of(vec![list("1", &[odd]), list("2", &[])]);
        let (mut watch, _) = cache.subscribe();
        assert!(cache.updates().is_empty(), "nothing is listed yet");
        cache.list("").await.unwrap();
        let first = cache.updates().try_recv();
        assert!(matches!(first, Ok(Update::All(all)) if all[0].1.is_err()));
        cache.list("1").await.unwrap();
        assert_eq!(news(&mut watch), ["odd gone"]);
    }

    #[tokio::test]
    async fn the_server_is_asked_only_if_the_cache_lacks_what_this_process_has_seen() {
        let [a, b, c] = [("a", "1"), ("b", "2"), ("c", "3")].map(|(n, v)| object(n, "1", v));
        let mut first_page = list("2", std::slice::from_ref(&a));
        first_page["metadata"]["continue"] = "next".into();
        let last_page = list("2", std::slice::from_ref(&b));
        let answers = vec![first_page, last_page, c.clone(), list("3", &[a, b, c])];
        let volumes = KubeObjects::<Volume>::new(&server(answers, vec![]).0, "ns");
        let _watches = [volumes.watch(None), volumes.watch(None)];
        for _ in 0..2 {
            assert_eq!(volumes.cached().await.unwrap().len(), 2);
        }
        volumes.get("c").await.unwrap();
        assert_eq!(volumes.cached().await.unwrap().len(), 3);
    }

    #[tokio::test]
    async fn a_creation_shows_the_cache_that_etcd_was_restored() {
        let new = object("new", "1", "501");
        let before = list("1000", &[object("lost", "1", "900")]);
        let answers = vec![before, new.clone(), list("501", &[new])];
        let volumes = KubeObjects::<Volume>::new(&server(answers, vec![]).0, "ns");
        volumes.cached().await.unwrap();
        let created = volumes.create(volume("new")).await.unwrap();
        assert_eq!(volumes.cached().await.unwrap(), [Arc::new(created)]);
    }
}
