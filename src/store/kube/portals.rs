//! Publishes the portals of all storage hosts in a ConfigMap. Nodes have no access to the API, so kubelet mounts the ConfigMap for them
//! as files.

use std::collections::BTreeMap;
use std::time::Duration;

use http::Method;
use serde_json::json;
use tokio::time::timeout;

use super::KubeStore;
use super::api::{JSON_PATCH, write};
use crate::model::portals;
use crate::store::{Change, Objects as _};

/// The pause before we retry a failed write of the ConfigMap.
const WRITE_AGAIN: Duration = Duration::from_secs(60);

impl KubeStore {
    /// Keeps the ConfigMap `name`, which must exist, up to date for as long as the store is open.
    pub async fn publish_portals(&self, name: &str) {
        let path = format!("/api/v1/namespaces/{}/configmaps/{name}", self.namespace);
        let mut changes = self.storage_nodes.watch(None);
        let (mut hosts, mut published) = (BTreeMap::new(), None);
        loop {
            let files = portals::files(hosts.values().map(AsRef::as_ref));
            if !hosts.is_empty() && published.as_ref() != Some(&files) {
                let body = json!([{"op": "add", "path": "/data", "value": files}]);
                match write(&self.client, Method::PATCH, &path, (JSON_PATCH, &body)).await {
                    Ok(()) => published = Some(files),
                    Err(error) => {
                        tracing::warn!(%error, "nodes do not learn of new storage hosts ahead; this is tried again");
                        published = None;
                    }
                }
            }
            let mut next = match published.is_some() || hosts.is_empty() {
                true => changes.next().await,
                false => match timeout(WRITE_AGAIN, changes.next()).await {
                    Ok(change) => change,
                    Err(_) => continue,
                },
            };
            if next.is_none() {
                return;
            }
            // Apply all queued changes before the next write, so that the initial list causes only one write.
            while let Some(change) = next {
                match change {
                    Change::Stored(host) => drop(hosts.insert(host.metadata.name.clone(), host)),
                    Change::Removed(name) => drop(hosts.remove(&name)),
                }
                next = changes.0.try_recv().ok();
            }
        }
    }
}
