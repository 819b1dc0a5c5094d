//! Finds and replaces the PersistentVolume of an imported volume. Its handle cannot be changed in place.

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::model::DRIVER_NAME;
use crate::store::kube::KubeStore;

const ALL: &str = "/api/v1/persistentvolumes";

fn handle_in(persistent: &Value) -> Option<&str> {
    let csi = &persistent["spec"]["csi"];
    csi["volumeHandle"]
        .as_str()
        .filter(|_| csi["driver"] == DRIVER_NAME)
}

/// The PersistentVolume with this handle.
pub(super) async fn find(cluster: &KubeStore, handle: &str) -> Result<Value> {
    let list = cluster.get_at(ALL).await?.unwrap_or_default();
    let all = list["items"].as_array().into_iter().flatten();
    let found = Vec::from_iter(all.filter(|it| handle_in(it) == Some(handle)));
    ensure!(
        found.len() == 1,
        "the volume {handle} needs one PersistentVolume, and has {}",
        found.len()
    );
    Ok(found[0].clone())
}

/// Its StorageClass; null if it has none.
pub(super) async fn class_of(cluster: &KubeStore, persistent: &Value) -> Result<Value> {
    let Some(name) = persistent["spec"]["storageClassName"].as_str() else {
        return Ok(Value::Null);
    };
    let path = format!("/apis/storage.k8s.io/v1/storageclasses/{name}");
    Ok(cluster.get_at(&path).await?.unwrap_or_default())
}

/// Puts `wanted` in the place of the PersistentVolume with the handle `former`. It can be repeated.
pub(super) async fn replace(cluster: &KubeStore, former: &str, wanted: &Value) -> Result<()> {
    let name = wanted["metadata"]["name"]
        .as_str()
        .context("it has no name")?;
    let path = format!("{ALL}/{name}");
    if let Some(found) = cluster.get_at(&path).await? {
        if handle_in(&found) == handle_in(wanted) {
            return Ok(());
        }
        ensure!(
            handle_in(&found) == Some(former),
            "{name} belongs to another volume now"
        );
        cluster.remove_at(&path, &found["metadata"]["uid"]).await?;
    }
    Ok(cluster.create_at(ALL, wanted).await?)
}
