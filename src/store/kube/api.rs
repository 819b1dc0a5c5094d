//! The API requests for one kind of object, and the interpretation of their answers.

use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use http::header::{ACCEPT, CONTENT_TYPE};
use http::{Method, Request};
use kube::core::{Status, WatchEvent};
use kube::{Client, Error as ClientError};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};
use tokio::time::timeout;
use tokio_stream::{Stream, StreamExt as _};

use super::super::reported::Reported;
use super::super::{Error, ObjectList};
use super::events::EventQueue;
use super::{Resource, VERSION};
use crate::model::DRIVER_NAME;
use crate::model::event::{Event, Severity, Subject, reason};

/// Maximum time for an answer. Without a limit, a request on a dead connection could wait for ever.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
pub(super) const JSON: &str = "application/json";
pub(super) const MERGE_PATCH: &str = "application/merge-patch+json";
pub(super) const JSON_PATCH: &str = "application/json-patch+json";
/// Sets our name in `managedFields`, and makes unknown fields an error.
const WRITE: &str = "fieldManager=zvolt&fieldValidation=Strict";

/// Access to the objects of one kind.
pub(super) struct Endpoint<T> {
    client: Client,
    namespace: String,
    path: String,
    reported: Reported,
    events: OnceLock<EventQueue>,
    kind: PhantomData<fn() -> T>,
}

/// A list whose items have not been parsed yet, because some may be unreadable.
#[derive(Debug, Deserialize)]
pub(super) struct List {
    pub(super) metadata: ListMeta,
    pub(super) items: Vec<Value>,
}

/// Metadata of a list.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ListMeta {
    /// The version from which a watch continues.
    pub(super) resource_version: String,
}

/// The request, for error messages.
#[derive(Debug, Clone)]
struct RequestInfo {
    verb: String,
    path: String,
    /// Name of the object, if the request is about one.
    name: Option<String>,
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
            kind: PhantomData,
        }
    }

    /// Makes unreadable objects be reported with Events too.
    pub(super) fn report_with(&self, events: &EventQueue) {
        // This is called only once, when the store is created.
        let _ = self.events.set(events.clone());
    }

    pub(super) async fn create(&self, object: &T) -> Result<T, Error> {
        let metadata = object.metadata();
        let body = json!({
            "apiVersion": format!("{DRIVER_NAME}/{VERSION}"),
            "kind": T::API_KIND,
            "metadata": {
                "name": metadata.name, "namespace": self.namespace, "finalizers": metadata.finalizers,
            },
            "spec": self.serialize_part(object, "spec")?,
        });
        let target = format!("{}?{WRITE}", self.path);
        self.send_for_object(
            Method::POST,
            &target,
            Some(&metadata.name),
            Some((JSON, &body)),
        )
        .await
    }

    pub(super) async fn get(&self, name: &str) -> Result<T, Error> {
        let target = format!("{}/{name}", self.path);
        self.send_for_object(Method::GET, &target, Some(name), None)
            .await
    }

    pub(super) async fn list(&self) -> Result<ObjectList<T>, Error> {
        let (mut objects, mut unreadable) = (Vec::new(), Vec::new());
        for item in self.list_items(None).await?.items {
            match self.read_or_report(&item) {
                Some(object) => objects.push(object),
                None => unreadable.push(name_of(&item).to_owned()),
            }
        }
        objects.sort_by(|a, b| a.metadata().name.cmp(&b.metadata().name));
        unreadable.sort();
        Ok(ObjectList {
            objects,
            unreadable,
        })
    }

    fn read(&self, item: &Value) -> Result<T, Error> {
        T::deserialize(item).map_err(|e| Error::Unreadable {
            kind: T::KIND,
            name: name_of(item).to_owned(),
            place: format!("{}/{}", self.path, name_of(item)),
            problem: e.to_string(),
        })
    }

    /// Parses an object for a caller that can continue without it. If that fails, it is reported.
    pub(super) fn read_or_report(&self, item: &Value) -> Option<T> {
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

    /// Lists all objects or one, with the version of the list.
    pub(super) async fn list_items(&self, name: Option<&str>) -> Result<List, Error> {
        let target = format!("{}?{}", self.path, selector(name));
        self.send(Method::GET, &target, None, None).await
    }

    pub(super) async fn update_spec(&self, object: &T) -> Result<T, Error> {
        let metadata = object.metadata();
        // The version makes the write a conflict if another writer was faster. Versions are never reused, so a write to
        // an earlier object with the same name is a conflict too.
        let body = json!([
            {"op": "replace", "path": "/metadata/resourceVersion", "value": metadata.resource_version},
            {"op": "add", "path": "/metadata/finalizers", "value": metadata.finalizers},
            {"op": "replace", "path": "/spec", "value": self.serialize_part(object, "spec")?},
        ]);
        let target = format!("{}/{}?{WRITE}", self.path, metadata.name);
        self.send_for_object(
            Method::PATCH,
            &target,
            Some(&metadata.name),
            Some((JSON_PATCH, &body)),
        )
        .await
    }

    pub(super) async fn update_status(&self, object: &T) -> Result<T, Error> {
        let metadata = object.metadata();
        let body = json!({
            "apiVersion": format!("{DRIVER_NAME}/{VERSION}"),
            "kind": T::API_KIND,
            "metadata": {
                "name": metadata.name, "namespace": self.namespace, "uid": metadata.uid,
                "resourceVersion": metadata.resource_version,
            },
            "spec": self.serialize_part(object, "spec")?,
            "status": self.serialize_part(object, "status")?,
        });
        let target = format!("{}/{}/status?{WRITE}", self.path, metadata.name);
        self.send_for_object(
            Method::PUT,
            &target,
            Some(&metadata.name),
            Some((JSON, &body)),
        )
        .await
    }

    /// Writes one field of the status. The API server keeps the others, also those that this version does not know.
    pub(super) async fn update_status_field(&self, object: &T, field: &str) -> Result<T, Error> {
        let metadata = object.metadata();
        let status = self.serialize_part(object, "status")?;
        let body = json!({
            "metadata": {"resourceVersion": metadata.resource_version},
            "status": {field: status[field]},
        });
        let target = format!("{}/{}/status?{WRITE}", self.path, metadata.name);
        self.send_for_object(
            Method::PATCH,
            &target,
            Some(&metadata.name),
            Some((MERGE_PATCH, &body)),
        )
        .await
    }

    pub(super) async fn delete(&self, object: &T) -> Result<(), Error> {
        let metadata = object.metadata();
        let body = json!({
            "apiVersion": "v1",
            "kind": "DeleteOptions",
            "preconditions": {"uid": metadata.uid, "resourceVersion": metadata.resource_version},
        });
        let target = format!("{}/{}", self.path, metadata.name);
        let _: IgnoredAny = self
            .send(
                Method::DELETE,
                &target,
                Some(&metadata.name),
                Some((JSON, &body)),
            )
            .await?;
        Ok(())
    }

    /// Watches all objects or one for changes after `version`.
    pub(super) async fn watch(
        &self,
        name: Option<&str>,
        version: &str,
    ) -> Result<Events<Value>, Error> {
        let target = format!("{}?{}&", self.path, selector(name));
        watch(&self.client, &target, version).await
    }

    async fn send_for_object(
        &self,
        verb: Method,
        target: &str,
        name: Option<&str>,
        body: Option<(&str, &Value)>,
    ) -> Result<T, Error> {
        self.read(&self.send(verb, target, name, body).await?)
    }

    async fn send<R: DeserializeOwned>(
        &self,
        verb: Method,
        target: &str,
        name: Option<&str>,
        body: Option<(&str, &Value)>,
    ) -> Result<R, Error> {
        let (info, request) = request(verb, target, name, body)?;
        timeout(ANSWER_TIMEOUT, self.client.request(request))
            .await
            .map_err(|_| timed_out(&info))?
            .map_err(|e| info.object_error::<T>(&e))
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

/// Writes an object that does not belong to the store.
pub(super) async fn write(
    client: &Client,
    verb: Method,
    path: &str,
    body: (&str, &Value),
) -> Result<(), Error> {
    let written = write_and_read::<IgnoredAny>(client, verb, path, body);
    written.await.map(drop)
}

/// The same, and returns the object as it is then.
pub(super) async fn write_and_read<R: DeserializeOwned>(
    client: &Client,
    verb: Method,
    path: &str,
    (content, body): (&str, &Value),
) -> Result<R, Error> {
    let target = format!("{path}?{WRITE}");
    send(client, verb, &target, Some((content, body))).await
}

/// Reads an object that does not belong to the store.
pub(super) async fn read(client: &Client, path: &str) -> Result<Value, Error> {
    read_as(client, path).await
}

/// The same as a type of its own.
pub(super) async fn read_as<R: DeserializeOwned>(
    client: &Client,
    target: &str,
) -> Result<R, Error> {
    send(client, Method::GET, target, None).await
}

/// Sends a request that is not about an object of the store.
pub(super) async fn send<R: DeserializeOwned>(
    client: &Client,
    verb: Method,
    target: &str,
    body: Option<(&str, &Value)>,
) -> Result<R, Error> {
    let (info, request) = request(verb, target, None, body)?;
    let answer = timeout(ANSWER_TIMEOUT, client.request(request)).await;
    answer
        .map_err(|_| timed_out(&info))?
        .map_err(|e| info.plain_error(&e))
}

/// The events of a watch. An error that the server sends as an event is an `Err`.
pub(super) type Events<T> = Pin<Box<dyn Stream<Item = Result<WatchEvent<T>, Error>> + Send>>;

/// Watches a list for changes after `version`. `target` is its path with the beginning of a query. The server ends the watch after
/// some time, usually half an hour or more.
pub(super) async fn watch<T: Clone + DeserializeOwned + Send + 'static>(
    client: &Client,
    target: &str,
    version: &str,
) -> Result<Events<T>, Error> {
    let target = format!("{target}watch=true&allowWatchBookmarks=true&resourceVersion={version}");
    let (info, request) = request(Method::GET, &target, None, None)?;
    let events = timeout(ANSWER_TIMEOUT, client.request_events(request))
        .await
        .map_err(|_| timed_out(&info))?
        .map_err(|e| info.plain_error(&e))?;
    Ok(Box::pin(events.map(move |event| match event {
        Ok(WatchEvent::Error(status)) => Err(info.rejection(&status)),
        event => event.map_err(|e| info.plain_error(&e)),
    })))
}

fn request(
    verb: Method,
    target: &str,
    name: Option<&str>,
    body: Option<(&str, &Value)>,
) -> Result<(RequestInfo, Request<Vec<u8>>), Error> {
    let info = RequestInfo {
        verb: verb.to_string(),
        path: target.split('?').next().unwrap_or_default().to_owned(),
        name: name.map(str::to_owned),
    };
    let mut builder = Request::builder()
        .method(verb)
        .uri(target)
        .header(ACCEPT, JSON);
    let mut bytes = Vec::new();
    if let Some((content, value)) = body {
        builder = builder.header(CONTENT_TYPE, content);
        bytes = value.to_string().into_bytes();
    }
    match builder.body(bytes) {
        Ok(request) => Ok((info, request)),
        Err(error) => Err(info.failed(with_causes(&error))),
    }
}

fn selector(name: Option<&str>) -> String {
    name.map_or_else(String::new, |name| {
        format!("fieldSelector=metadata.name%3D{name}")
    })
}

/// The name of an object that has not been parsed yet.
pub(super) fn name_of(object: &Value) -> &str {
    metadata_of(object, "name")
}

/// A metadata field of an object that has not been parsed yet.
pub(super) fn metadata_of<'a>(object: &'a Value, key: &str) -> &'a str {
    object["metadata"][key].as_str().unwrap_or_default()
}

fn timed_out(info: &RequestInfo) -> Error {
    info.failed(format!(
        "the API server did not answer within {} s",
        ANSWER_TIMEOUT.as_secs()
    ))
}

impl RequestInfo {
    fn failed(&self, problem: String) -> Error {
        Error::Failed {
            verb: self.verb.clone(),
            path: self.path.clone(),
            problem,
        }
    }

    fn object_error<T: Resource>(&self, error: &ClientError) -> Error {
        match error {
            ClientError::Api(status) => self.object_rejection::<T>(status),
            error => self.plain_error(error),
        }
    }

    /// Converts an error of a request that is not about an object of the store.
    fn plain_error(&self, error: &ClientError) -> Error {
        match error {
            ClientError::Api(status) => self.rejection(status),
            error => self.failed(with_causes(error)),
        }
    }

    fn rejection(&self, status: &Status) -> Error {
        Error::Refused {
            verb: self.verb.clone(),
            path: self.path.clone(),
            code: status.code,
            reason: status.reason.clone(),
            message: status.message.clone(),
        }
    }

    /// Converts a rejection. If the definition or the namespace is missing, that does not mean that the object is
    /// missing.
    fn object_rejection<T: Resource>(&self, status: &Status) -> Error {
        let name = self.name.clone().unwrap_or_default();
        let details = status.details.as_ref();
        // If a precondition of a deletion fails, `details.kind` is the kind and not the plural (`rest.BeforeDelete` in
        // the API server).
        let is_of_object = details.is_some_and(|d| {
            self.name.is_some() && d.name == name && [T::PLURAL, T::API_KIND].contains(&&*d.kind)
        });
        match status.reason.as_str() {
            "AlreadyExists" if is_of_object => Error::Exists(T::KIND, name),
            "NotFound" if is_of_object => Error::NotFound(T::KIND, name),
            "Conflict" if is_of_object => Error::Conflict(T::KIND, name),
            _ => self.rejection(status),
        }
    }
}

/// Formats an error with all its causes, without repetitions.
pub(super) fn with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let next = error.to_string();
        if !text.contains(&next) {
            text = format!("{text}: {next}");
        }
        cause = error.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use http::Response;
    use serde_json::json;

    use super::*;
    use crate::model::volume::{MAPPED_INITIATORS, Volume};
    use crate::store::conformance::{initiator, volume};

    fn info(name: Option<&str>) -> RequestInfo {
        RequestInfo {
            verb: "PUT".into(),
            path: "/apis/x/volumes/v".into(),
            name: name.map(str::to_owned),
        }
    }

    fn error_for(reason: &str, kind: &str, name: &str) -> Error {
        let status = serde_json::from_value(json!({
            "status": "Failure", "code": 404, "reason": reason, "message": "no",
            "details": {"kind": kind, "name": name},
        }));
        info(Some("v")).object_rejection::<Volume>(&status.unwrap())
    }

    #[test]
    fn only_a_rejection_about_the_object_itself_becomes_a_store_error() {
        assert!(
            matches!(error_for("NotFound", "volumes", "v"), Error::NotFound("volume", n) if n == "v")
        );
        assert!(
            matches!(error_for("AlreadyExists", "volumes", "v"), Error::Exists("volume", n) if n == "v")
        );
        assert!(
            matches!(error_for("Conflict", "volumes", "v"), Error::Conflict("volume", n) if n == "v")
        );
        assert!(
            matches!(error_for("Conflict", "Volume", "v"), Error::Conflict("volume", n) if n == "v")
        );
        assert!(matches!(
            error_for("NotFound", "namespaces", "v"),
            Error::Refused { .. }
        ));
        assert!(matches!(
            error_for("NotFound", "volumes", "w"),
            Error::Refused { .. }
        ));
        // If the definition is not installed, the server answers with plain text.
        let plain =
            Status::failure("404 page not found", "Failed to parse error data").with_code(404);
        assert!(matches!(
            info(Some("v")).object_rejection::<Volume>(&plain),
            Error::Refused { code: 404, .. }
        ));
        let gone = Status::failure("too old", "Expired").with_code(410);
        assert!(matches!(
            info(None).object_rejection::<Volume>(&gone),
            Error::Refused { code: 410, .. }
        ));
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
                Ok::<_, Infallible>(Response::new(axum::body::Body::from(answer)))
            }
        });
        let endpoint = Endpoint::<Volume>::new(Client::new(service, "ns"), "ns");
        let written = endpoint.update_status_field(&object, MAPPED_INITIATORS);
        assert_eq!(written.await.unwrap(), object);
    }

    #[test]
    fn a_rejection_names_the_request_and_the_reason_of_the_api() {
        let text = error_for("Invalid", "volumes", "v").to_string();
        assert_eq!(text, "PUT /apis/x/volumes/v: 404 Invalid: no");
    }
}
