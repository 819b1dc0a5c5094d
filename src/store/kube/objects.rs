//! The objects of one kind in the Kubernetes API.

use std::collections::BTreeMap;
use std::future::pending;
use std::marker::PhantomData;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Instant;

use http::Method;
use kube::Client;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::value::RawValue;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::sync::watch::Sender;

use super::api::{
    self, Events, JSON, JSON_PATCH, MERGE_PATCH, PAGE, Page, WRITE, metadata_of, name_of,
};
use super::cache::Cache;
use super::events::EventQueue;
use super::scope::Scope;
use super::watch::is_before;
use super::{Resource, VERSION};
use crate::model::DRIVER_NAME;
use crate::model::event::{Event, Severity, Subject, reason};
use crate::ops::Locked as _;
use crate::store::reported::Reported;
use crate::store::{Error, ObjectList, Objects, Watch, check_name};

/// The objects of one kind.
pub(super) struct KubeObjects<T> {
    pub(super) endpoint: Arc<Endpoint<T>>,
    cache: OnceLock<Arc<Cache<T>>>,
    /// By host. A process has one agent at most.
    host_caches: Mutex<BTreeMap<String, Arc<Cache<T>>>>,
    runtime: Handle,
    /// Dropping it ends all watches.
    open: Sender<()>,
}

impl<T: Resource> KubeObjects<T> {
    pub(super) fn new(client: &Client, namespace: &str) -> Self {
        Self {
            endpoint: Arc::new(Endpoint::new(client.clone(), namespace)),
            runtime: Handle::current(),
            cache: OnceLock::new(),
            host_caches: Mutex::default(),
            open: Sender::new(()),
        }
    }

    /// Its watch begins with the first call.
    pub(super) fn cache(&self) -> &Cache<T> {
        self.cache.get_or_init(|| {
            let cache = Cache::new(self.endpoint.clone(), Scope::All);
            self.fill(cache.clone(), pending());
            cache
        })
    }

    /// This does not use the shared cache. Callers wait for a fence here, and must not see a state from before their call (rule 4).
    fn watch_one(&self, name: &str, known: Option<&T>) -> Watch<T> {
        let cache = Cache::new(self.endpoint.clone(), Scope::Named(name.into()));
        let (watch, dropped) = cache.subscribe();
        if let Some(known) = known {
            cache.assume(known);
        }
        self.fill(cache, dropped);
        watch
    }

    fn fill(&self, cache: Arc<Cache<T>>, until: impl Future<Output = ()> + Send + 'static) {
        let mut closed = self.open.subscribe();
        self.runtime.spawn(async move {
            tokio::select! {
                () = cache.run() => {}
                _ = closed.changed() => {}
                () = until => {}
            }
        });
    }
}

impl<T: Resource> Objects<T> for KubeObjects<T> {
    async fn create(&self, object: T) -> Result<T, Error> {
        let (endpoint, metadata) = (&self.endpoint, object.metadata());
        check_name(&metadata.name)?;
        let body = json!({
            "apiVersion": format!("{DRIVER_NAME}/{VERSION}"),
            "kind": T::API_KIND,
            "metadata": {
                "name": metadata.name, "namespace": endpoint.namespace, "finalizers": metadata.finalizers,
                "annotations": metadata.annotations,
            },
            "spec": endpoint.serialize_part(&object, "spec")?,
        });
        let target = format!("{}?{WRITE}", endpoint.path);
        let seen = endpoint.newest_version();
        let created = endpoint
            .write(Method::POST, &target, &object, (JSON, &body))
            .await?;
        // Then etcd was restored, which the watch may not have noticed yet.
        if is_before(&created.metadata().resource_version, &seen) {
            for cache in self.host_caches.locked().values().chain(self.cache.get()) {
                cache.discard();
            }
        }
        Ok(created)
    }

    async fn get(&self, name: &str) -> Result<Option<T>, Error> {
        check_name(name)?;
        let endpoint = &self.endpoint;
        let target = format!("{}/{name}", endpoint.path);
        match endpoint.send(Method::GET, &target, Some(name), None).await {
            Err(Error::NotFound(..)) => Ok(None),
            found => endpoint.read(&found?).map(Some),
        }
    }

    async fn list(&self) -> Result<ObjectList<T>, Error> {
        Ok(list_of(self.endpoint.list_items(&Scope::All).await?.0))
    }

    async fn list_of_pool(
        &self,
        host: &str,
        pool: &str,
        guid: u64,
    ) -> Result<ObjectList<T>, Error> {
        let endpoint = &self.endpoint;
        let selected = async {
            // This list comes first, so that an object that gets its GUID meanwhile is not missed.
            let (mut items, _) = endpoint.list_items(&Scope::WithoutPool).await?;
            items.extend(endpoint.list_items(&Scope::Pool(guid)).await?.0);
            items.extend(endpoint.list_items(&Scope::of_host(host)).await?.0);
            Ok(items)
        };
        let mut items = match selected.await {
            // The server cannot select them.
            Err(Error::Refused { code: 400, .. }) => endpoint.list_items(&Scope::All).await?.0,
            listed => listed?,
        };
        // The caller could not tell the pool of an unreadable object.
        items.retain(|_, item| {
            item.parsed.as_ref().err().is_none_or(|object| {
                let spec = &object["spec"];
                (spec["ownerNode"] == host && spec["pool"] == pool)
                    || object["status"]["poolGUID"] == *guid.to_string()
            })
        });
        Ok(list_of(items))
    }

    async fn cached(&self) -> Result<Vec<Arc<T>>, Error> {
        if let Some(objects) = self.cache().objects().await {
            return Ok(objects);
        }
        let listed = self.list().await?.objects;
        Ok(listed.into_iter().map(Arc::new).collect())
    }

    async fn update_spec(&self, object: T) -> Result<T, Error> {
        let (endpoint, metadata) = (&self.endpoint, object.metadata());
        check_name(&metadata.name)?;
        // Send the resource version, so that the write fails with a conflict if another writer was faster. Versions are never reused,
        // so it also fails if the object was deleted and created again.
        let body = json!([
            {"op": "replace", "path": "/metadata/resourceVersion", "value": metadata.resource_version},
            {"op": "add", "path": "/metadata/finalizers", "value": metadata.finalizers},
            {"op": "replace", "path": "/spec", "value": endpoint.serialize_part(&object, "spec")?},
        ]);
        let target = format!("{}/{}?{WRITE}", endpoint.path, metadata.name);
        endpoint
            .write(Method::PATCH, &target, &object, (JSON_PATCH, &body))
            .await
    }

    async fn update_status(&self, object: T) -> Result<T, Error> {
        let (endpoint, metadata) = (&self.endpoint, object.metadata());
        check_name(&metadata.name)?;
        let body = json!({
            "apiVersion": format!("{DRIVER_NAME}/{VERSION}"),
            "kind": T::API_KIND,
            "metadata": {
                "name": metadata.name, "namespace": endpoint.namespace, "uid": metadata.uid,
                "resourceVersion": metadata.resource_version,
            },
            "spec": endpoint.serialize_part(&object, "spec")?,
            "status": endpoint.serialize_part(&object, "status")?,
        });
        let target = format!("{}/{}/status?{WRITE}", endpoint.path, metadata.name);
        endpoint
            .write(Method::PUT, &target, &object, (JSON, &body))
            .await
    }

    /// Writes one field of the status. The API server keeps the other fields, including those that this version does not know.
    async fn update_status_fields(
        &self,
        object: T,
        fields: &'static [&'static str],
    ) -> Result<T, Error> {
        let (endpoint, metadata) = (&self.endpoint, object.metadata());
        check_name(&metadata.name)?;
        let status = endpoint.serialize_part(&object, "status")?;
        let patch = BTreeMap::from_iter(fields.iter().map(|field| (field, &status[field])));
        let body = json!({
            "metadata": {"resourceVersion": metadata.resource_version},
            "status": patch,
        });
        let target = format!("{}/{}/status?{WRITE}", endpoint.path, metadata.name);
        endpoint
            .write(Method::PATCH, &target, &object, (MERGE_PATCH, &body))
            .await
    }

    async fn annotate(&self, object: T) -> Result<T, Error> {
        let metadata = object.metadata();
        check_name(&metadata.name)?;
        let body = json!({
            "metadata": {"resourceVersion": metadata.resource_version, "annotations": metadata.annotations},
        });
        let target = format!("{}/{}?{WRITE}", self.endpoint.path, metadata.name);
        self.endpoint
            .write(Method::PATCH, &target, &object, (MERGE_PATCH, &body))
            .await
    }

    async fn delete(&self, object: &T) -> Result<(), Error> {
        let (endpoint, metadata) = (&self.endpoint, object.metadata());
        check_name(&metadata.name)?;
        let body = json!({
            "apiVersion": "v1",
            "kind": "DeleteOptions",
            "preconditions": {"uid": metadata.uid, "resourceVersion": metadata.resource_version},
        });
        let target = format!("{}/{}", endpoint.path, metadata.name);
        let (name, body) = (Some(metadata.name.as_str()), Some((JSON, &body)));
        let request = endpoint.send(Method::DELETE, &target, name, body);
        request.await.map(|_: IgnoredAny| ())
    }

    fn watch(&self, name: Option<&str>) -> Watch<T> {
        match name {
            Some(name) => self.watch_one(name, None),
            None => self.cache().subscribe().0,
        }
    }

    fn watch_of_host(&self, host: &str) -> Watch<T> {
        let mut caches = self.host_caches.locked();
        if let Some(cache) = caches.get(host) {
            return cache.subscribe().0;
        }
        let cache = Cache::new(self.endpoint.clone(), Scope::of_host(host));
        let (watch, _) = cache.subscribe();
        caches.insert(host.to_owned(), cache.clone());
        self.fill(cache, pending());
        watch
    }

    /// A watch begins with a list, and a whole deletion can take less time than that. So the watch is told what was there.
    async fn get_and_watch(&self, name: &str) -> Result<(Option<T>, Watch<T>), Error> {
        let found = self.get(name).await?;
        let watch = self.watch_one(name, found.as_ref());
        Ok((found, watch))
    }
}

fn list_of<T: Clone>(items: BTreeMap<String, Item<T>>) -> ObjectList<T> {
    let (mut objects, mut unreadable) = (Vec::new(), Vec::new());
    for (name, item) in items {
        match item.parsed {
            Ok(object) => objects.push(Arc::unwrap_or_clone(object)),
            Err(_) => unreadable.push(name),
        }
    }
    ObjectList {
        objects,
        unreadable,
    }
}

/// Sends the requests for one kind of object, and parses the answers. All watches of that kind share it.
pub(super) struct Endpoint<T> {
    client: Client,
    namespace: String,
    path: String,
    reported: Reported,
    events: OnceLock<EventQueue>,
    /// The newest version of any object in an answer or an event.
    newest: Mutex<String>,
    kind: PhantomData<fn() -> T>,
}

/// An object, or its JSON if this version cannot parse that.
pub(super) type Parsed<T> = Result<Arc<T>, Arc<Value>>;

/// One state of an object.
pub(super) struct Item<T> {
    pub(super) uid: String,
    pub(super) version: String,
    /// Its `spec.ownerNode`, if that is known.
    pub(super) host: Option<String>,
    pub(super) parsed: Parsed<T>,
}

impl<T: Resource> Endpoint<T> {
    pub(super) fn new(client: Client, namespace: &str) -> Self {
        Self {
            client,
            namespace: namespace.to_owned(),
            path: format!(
                "/apis/{DRIVER_NAME}/{VERSION}/namespaces/{namespace}/{}",
                T::PLURAL
            ),
            reported: Reported::default(),
            events: OnceLock::new(),
            newest: Mutex::default(),
            kind: PhantomData,
        }
    }

    /// Enables Events for unreadable objects, in addition to the log messages.
    pub(super) fn report_with(&self, events: &EventQueue) {
        // This is called only once, when the store is created.
        let _ = self.events.set(events.clone());
    }

    pub(super) fn newest_version(&self) -> String {
        self.newest.locked().clone()
    }

    pub(super) fn note_version(&self, item: &Value) {
        let version = metadata_of(item, "resourceVersion");
        let mut newest = self.newest.locked();
        if !is_before(version, &newest) {
            version.clone_into(&mut newest);
        }
    }

    /// Forgets the versions from before a restore of etcd.
    pub(super) fn forget_versions(&self) {
        self.newest.locked().clear();
    }

    pub(super) fn item_of(&self, item: &Value) -> Item<T> {
        let object = self.read_or_report(item).map(Arc::new);
        Item {
            uid: metadata_of(item, "uid").to_owned(),
            version: metadata_of(item, "resourceVersion").to_owned(),
            host: item["spec"]["ownerNode"].as_str().map(str::to_owned),
            parsed: object.ok_or_else(|| Arc::new(item.clone())),
        }
    }

    fn read(&self, item: &Value) -> Result<T, Error> {
        self.note_version(item);
        T::deserialize(item).map_err(|e| Error::Unreadable {
            kind: T::KIND,
            name: name_of(item).to_owned(),
            place: format!("{}/{}", self.path, name_of(item)),
            problem: e.to_string(),
        })
    }

    /// Parses an object for a caller that can continue without it. If that fails, it is reported.
    fn read_or_report(&self, item: &Value) -> Option<T> {
        let error = match self.read(item) {
            Ok(object) => return Some(object),
            Err(error) => error,
        };
        let (name, note) = (name_of(item), error.to_string());
        if self.reported.is_due(name, &note, Instant::now()) {
            tracing::error!(kind = T::KIND, name, %error, "skipped an object that cannot be read");
            let owner = ["ownerNode", "nodeName"].map(|key| item["spec"][key].as_str());
            let owner = owner.into_iter().flatten().next();
            if let Some(events) = self
                .events
                .get()
                .filter(|events| events.is_responsible_for(owner))
            {
                events.push(Event {
                    severity: Severity::Warning,
                    reason: reason::UNREADABLE.to_owned(),
                    action: "Read",
                    note,
                    subject: Subject {
                        kind: T::EVENT_KIND,
                        name: name.to_owned(),
                        uid: metadata_of(item, "uid").to_owned(),
                    },
                    node: None,
                });
            }
        }
        None
    }

    /// Lists objects, with the version of the list.
    pub(super) async fn list_items(
        &self,
        scope: &Scope,
    ) -> Result<(BTreeMap<String, Item<T>>, String), Error> {
        let mut all = BTreeMap::new();
        let mut next = String::new();
        loop {
            let target = format!(
                "{}?{}&limit={PAGE}&continue={next}",
                self.path,
                scope.selector()
            );
            // As `Value`s, a whole page would take ten times the memory of its text, and the process would keep that.
            let page: Page<Box<RawValue>> = self.send(Method::GET, &target, None, None).await?;
            for text in page.items {
                let item: Value = serde_json::from_str(text.get()).map_err(|e| Error::Failed {
                    verb: Method::GET.to_string(),
                    path: self.path.clone(),
                    problem: e.to_string(),
                })?;
                all.insert(name_of(&item).to_owned(), self.item_of(&item));
            }
            next = page.metadata.r#continue;
            if next.is_empty() {
                return Ok((all, page.metadata.resource_version));
            }
        }
    }

    /// Watches objects for changes after `version`: those of this scope if the server can select them, and otherwise all.
    pub(super) async fn watch(&self, scope: &Scope, version: &str) -> Result<Events<Value>, Error> {
        let mut target = format!("{}?{}", self.path, scope.selector());
        let is_always_selectable = matches!(scope, Scope::All | Scope::Named(_));
        if !is_always_selectable && !api::can_select(&self.client, &target).await? {
            target = format!("{}?", self.path);
        }
        target.push('&');
        api::watch(&self.client, &target, version, api::Detail::Whole).await
    }

    /// Sends a change of `object`, and returns its new state.
    async fn write(
        &self,
        verb: Method,
        target: &str,
        object: &T,
        body: (&str, &Value),
    ) -> Result<T, Error> {
        let name = Some(object.metadata().name.as_str());
        self.read(&self.send(verb, target, name, Some(body)).await?)
    }

    async fn send<R: DeserializeOwned>(
        &self,
        verb: Method,
        target: &str,
        name: Option<&str>,
        body: Option<(&str, &Value)>,
    ) -> Result<R, Error> {
        api::send_about::<T, R>(&self.client, verb, target, name, body).await
    }

    /// The `spec` or the `status` of an object in the format of the API.
    fn serialize_part(&self, object: &T, part: &str) -> Result<Value, Error> {
        serde_json::to_value(object)
            .map(|mut value| value[part].take())
            .map_err(|e| Error::Failed {
                verb: "serialize".into(),
                path: format!("{}/{}", self.path, object.metadata().name),
                problem: e.to_string(),
            })
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use http::{Request, Response};

    use super::super::watch::tests::{list, object};
    use super::*;
    use crate::model::volume::{MAPPED_INITIATORS, Volume};
    use crate::store::conformance::{initiator, unreadable_status, volume};

    /// The server cannot select them, as with Kubernetes 1.30.
    #[tokio::test]
    async fn unreadable_volumes_count_only_for_their_own_pool() {
        let items = [
            ("here", "a", "tank", Some("7")),
            ("moved-here", "b", "tank", Some("7")),
            ("there", "b", "tank", Some("8")),
            ("no-guid-here", "a", "tank", None),
            ("no-guid-there", "b", "tank", None),
            ("no-guid-other-pool", "a", "fast", None),
        ];
        let items = items.map(|(name, host, pool, guid)| {
            let mut odd = object(name, name, "1");
            odd["spec"]["ownerNode"] = host.into();
            odd["spec"]["pool"] = pool.into();
            odd["status"] = unreadable_status();
            odd["status"]["poolGUID"] = guid.into();
            odd
        });
        let service = tower::service_fn(move |request: Request<kube::client::Body>| {
            let (code, body) = match request.uri().to_string().contains("fieldSelector") {
                true => (400, json!({"status": "Failure", "code": 400})),
                false => (200, list("1", &items)),
            };
            let body = axum::body::Body::from(body.to_string());
            ready(Response::builder().status(code).body(body))
        });
        let volumes = KubeObjects::<Volume>::new(&Client::new(service, "ns"), "ns");
        let listed = volumes.list_of_pool("a", "tank", 7).await.unwrap();
        assert_eq!(listed.unreadable, ["here", "moved-here", "no-guid-here"]);
    }

    /// An older controller must not drop what a newer agent has written.
    #[tokio::test]
    async fn a_write_of_one_field_of_the_status_contains_no_other() {
        let mut object = volume("v");
        object.metadata.resource_version = "7".into();
        object.status.mapped_initiators = vec![initiator("node0")];
        let expected = json!({
            "metadata": {"resourceVersion": "7"},
            "status": {"mappedInitiators": object.status.mapped_initiators},
        });
        let answer = serde_json::to_string(&object).unwrap();
        let service = tower::service_fn(move |request: Request<kube::client::Body>| {
            let (expected, answer) = (expected.clone(), answer.clone());
            async move {
                let body = request.into_body().collect_bytes().await.unwrap();
                assert_eq!(serde_json::from_slice::<Value>(&body).unwrap(), expected);
                Ok::<_, !>(Response::new(axum::body::Body::from(answer)))
            }
        });
        let volumes = KubeObjects::new(&Client::new(service, "ns"), "ns");
        let written = volumes.update_status_fields(object.clone(), &[MAPPED_INITIATORS]);
        assert_eq!(written.await.unwrap(), object);
    }
}
