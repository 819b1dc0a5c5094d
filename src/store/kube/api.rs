//! Sends requests to the API server, and turns its rejections into errors of the store.

use std::pin::Pin;
use std::time::Duration;

use http::header::{ACCEPT, CONTENT_TYPE};
use http::{HeaderValue, Method, Request, Uri};
use kube::core::{Status, WatchEvent};
use kube::{Client, Error as ClientError};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;
use tokio::time::timeout;
use tokio_stream::{Stream, StreamExt as _};

use super::super::Error;
use super::Resource;

/// Maximum time for an answer. Without a limit, a request to a server that hangs could wait for ever.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
pub(super) const JSON: &str = "application/json";
pub(super) const MERGE_PATCH: &str = "application/merge-patch+json";
pub(super) const STRATEGIC_PATCH: &str = "application/strategic-merge-patch+json";
pub(super) const JSON_PATCH: &str = "application/json-patch+json";
/// Query parameters that set our name in `managedFields`, and make unknown fields an error.
pub(super) const WRITE: &str = "fieldManager=zvolt&fieldValidation=Strict";

const METADATA: &str = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1";
const METADATA_LIST: &str = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";

/// When the server ends a watch. Its own choice would be random, and would separate the watches that share a connection.
const WATCH_SECONDS: u32 = 1800;

/// Number of objects in one page of a list. A whole page is in memory at once.
pub(super) const PAGE: usize = 200;

#[derive(Deserialize)]
pub(super) struct Page<T> {
    pub(super) metadata: PageMetadata,
    pub(super) items: Vec<T>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PageMetadata {
    pub(super) resource_version: String,
    /// Where the next page begins, in the URL-safe form of Base64; empty on the last page.
    #[serde(default)]
    pub(super) r#continue: String,
}

/// How much of each object the server should send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Detail {
    Whole,
    Metadata,
}

/// The request, for error messages.
#[derive(Debug, Clone)]
struct RequestInfo {
    verb: String,
    path: String,
    /// Name of the object, if the request is about one.
    name: Option<String>,
}

/// Writes an object that does not belong to the store.
pub(super) async fn write(
    client: &Client,
    verb: Method,
    path: &str,
    body: (&str, &Value),
) -> Result<(), Error> {
    let target = format!("{path}?{WRITE}");
    let written = send::<IgnoredAny>(client, verb, &target, Some(body));
    written.await.map(drop)
}

/// Reads an object that does not belong to the store.
pub(super) async fn read(client: &Client, path: &str) -> Result<Value, Error> {
    read_as(client, path).await
}

/// Like `read`, but parses the answer into the type `R`.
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
    exchange(client, &info, request).await
}

/// Reads one page of a list.
pub(super) async fn list(client: &Client, target: &str, detail: Detail) -> Result<Value, Error> {
    let (info, mut request) = request(Method::GET, target, None, None)?;
    if detail == Detail::Metadata {
        let accepted = HeaderValue::from_static(METADATA_LIST);
        request.headers_mut().insert(ACCEPT, accepted);
    }
    let page: Value = exchange(client, &info, request).await?;
    // The answer of a proxy must not pass for an empty list.
    match metadata_of(&page, "resourceVersion") {
        "" => Err(info.failed("the answer is not a list".into())),
        _ => Ok(page),
    }
}

async fn exchange<R: DeserializeOwned>(
    client: &Client,
    info: &RequestInfo,
    request: Request<Vec<u8>>,
) -> Result<R, Error> {
    let answer = timeout(ANSWER_TIMEOUT, client.request(request)).await;
    answer
        .map_err(|_| timed_out(info))?
        .map_err(|e| info.plain_error(&e))
}

/// Sends a request about objects of the store. `name` is set if the request is about a single object.
pub(super) async fn send_about<T: Resource, R: DeserializeOwned>(
    client: &Client,
    verb: Method,
    target: &str,
    name: Option<&str>,
    body: Option<(&str, &Value)>,
) -> Result<R, Error> {
    let (info, request) = request(verb, target, name, body)?;
    let answer = timeout(ANSWER_TIMEOUT, client.request(request)).await;
    match answer.map_err(|_| timed_out(&info))? {
        Err(ClientError::Api(status)) => Err(info.object_rejection::<T>(&status)),
        answer => answer.map_err(|e| info.plain_error(&e)),
    }
}

/// The events of a watch. An error that the server sends as an event is an `Err`.
pub(super) type Events<T> = Pin<Box<dyn Stream<Item = Result<WatchEvent<T>, Error>> + Send>>;

/// Watches a list for changes after `version`. `target` is its path with the beginning of a query.
pub(super) async fn watch<T: Clone + DeserializeOwned + Send + 'static>(
    client: &Client,
    target: &str,
    version: &str,
    detail: Detail,
) -> Result<Events<T>, Error> {
    let target = format!(
        "{target}watch=true&allowWatchBookmarks=true&timeoutSeconds={WATCH_SECONDS}&resourceVersion={version}"
    );
    let (info, mut request) = request(Method::GET, &target, None, None)?;
    request.extensions_mut().insert(ForWatch);
    if detail == Detail::Metadata {
        let accepted = HeaderValue::from_static(METADATA);
        request.headers_mut().insert(ACCEPT, accepted);
    }
    let events = timeout(ANSWER_TIMEOUT, client.request_events(request))
        .await
        .map_err(|_| timed_out(&info))?
        .map_err(|e| info.plain_error(&e))?;
    Ok(Box::pin(events.map(move |event| match event {
        Ok(WatchEvent::Error(status)) => Err(info.rejection(&status)),
        event => event.map_err(|e| info.plain_error(&e)),
    })))
}

/// Whether the server accepts the selector of a watch. `target` is the path of a list with that selector.
pub(super) async fn can_select(client: &Client, target: &str) -> Result<bool, Error> {
    // With a name, the server looks at one object at most.
    let target = format!("{target},metadata.name%3Dnone");
    let (info, mut request) = request(Method::GET, &target, None, None)?;
    request.extensions_mut().insert(ForWatch);
    match exchange(client, &info, request).await {
        Err(Error::Refused { code: 400, .. }) => Ok(false),
        answer => answer.map(|_: IgnoredAny| true),
    }
}

/// Marks a request that the client must not retry. A watch has its own retries, and must see whether the server is busy or away.
#[derive(Clone)]
pub(super) struct ForWatch;

pub(super) fn is_watch(target: &Uri) -> bool {
    let query = target.query().unwrap_or_default();
    query.split('&').any(|parameter| parameter == "watch=true")
}

pub(super) fn selects_by_name(target: &Uri) -> bool {
    let query = target.query().unwrap_or_default();
    query.starts_with("fieldSelector=metadata.name%3D")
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

    /// Converts a rejection. It becomes `Exists`, `NotFound` or `Conflict` only if it is about the object itself: a missing custom
    /// resource definition or namespace must not look like a missing object.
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

    use serde_json::json;

    use super::*;
    use crate::model::volume::Volume;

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

    #[test]
    fn a_rejection_names_the_request_and_the_reason_of_the_api() {
        let text = error_for("Invalid", "volumes", "v").to_string();
        assert_eq!(text, "PUT /apis/x/volumes/v: 404 Invalid: no");
    }
}
