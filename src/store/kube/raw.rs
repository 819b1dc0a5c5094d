//! Reads, creates and removes objects of any kind, for the commands that an administrator runs.

use http::Method;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::{KubeStore, VERSION, api};
use crate::model::DRIVER_NAME;
use crate::store::Error;

/// The `apiVersion` of zvolt's own objects.
pub fn api_version() -> String {
    format!("{DRIVER_NAME}/{VERSION}")
}

impl KubeStore {
    /// The object or list at a path of the API; `None` if there is none.
    pub async fn get_at(&self, path: &str) -> Result<Option<Value>, Error> {
        match api::read(&self.client, path).await {
            Err(Error::Refused { code: 404, .. }) => Ok(None),
            found => found.map(Some),
        }
    }

    /// Adds an object to the list at a path of the API.
    pub async fn create_at(&self, path: &str, object: &Value) -> Result<(), Error> {
        api::write(&self.client, Method::POST, path, (api::JSON, object)).await
    }

    /// Removes the object with this UID at once, whatever finalizers it has.
    pub async fn remove_at(&self, path: &str, uid: &Value) -> Result<(), Error> {
        let options =
            json!({"apiVersion": "v1", "kind": "DeleteOptions", "preconditions": {"uid": uid}});
        api::send::<IgnoredAny>(
            &self.client,
            Method::DELETE,
            path,
            Some((api::JSON, &options)),
        )
        .await?;
        let change = json!({"metadata": {"uid": uid, "finalizers": null}});
        match api::write(
            &self.client,
            Method::PATCH,
            path,
            (api::MERGE_PATCH, &change),
        )
        .await
        {
            Err(Error::Refused { code: 404, .. }) => Ok(()),
            written => written,
        }
    }
}
