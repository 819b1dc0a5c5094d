//! Reads and creates objects of any kind, for the commands that an administrator runs.

use http::Method;
use serde_json::Value;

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
}
