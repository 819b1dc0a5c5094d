//! Creates a PersistentVolume for each VolumeImport.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use http::Method;
use tokio::time::timeout;

use super::KubeStore;
use super::api::{JSON, write};
use crate::model::persistent_volume::persistent_volume;
use crate::model::volume_import::{ImportState, VolumeImport};
use crate::store::{Change, Error, Objects as _};

/// The pause before we retry a failed write of a PersistentVolume.
const WRITE_AGAIN: Duration = Duration::from_secs(10);
const PATH: &str = "/api/v1/persistentvolumes";

impl KubeStore {
    /// Creates a PersistentVolume for every import that is Ready. Runs until the store is closed.
    pub async fn publish_imports(&self) {
        let mut changes = self.imports.watch(None);
        let mut waiting: BTreeMap<String, Arc<VolumeImport>> = BTreeMap::new();
        let mut is_listed = false;
        loop {
            if !is_listed && let Ok(listed) = self.imports.list().await {
                let ready = listed.objects.into_iter().filter(is_ready);
                waiting.extend(ready.map(|i| (i.metadata.name.clone(), Arc::new(i))));
                is_listed = true;
            }
            for (name, import) in std::mem::take(&mut waiting) {
                if let Err(error) = self.make_persistent_volume(&import).await {
                    tracing::warn!(%error, import = name, "its PersistentVolume was not made: this is tried again");
                    waiting.insert(name, import);
                }
            }
            // Wait for a change, with a timeout if something has to be retried. The outer `None` is the timeout, the inner a closed store.
            let next = match is_listed && waiting.is_empty() {
                true => Some(changes.next().await),
                false => timeout(WRITE_AGAIN, changes.next()).await.ok(),
            };
            match next {
                None => {}
                Some(None) => return,
                Some(Some(Change::Stored(import))) if is_ready(&import) => {
                    waiting.insert(import.metadata.name.clone(), import);
                }
                Some(Some(Change::Stored(import))) => drop(waiting.remove(&import.metadata.name)),
                Some(Some(Change::Removed(name))) => drop(waiting.remove(&name)),
            }
        }
    }

    async fn make_persistent_volume(&self, import: &VolumeImport) -> Result<(), Error> {
        // If the Volume is missing, do nothing. The agent reports that in the import's status.
        let Some(volume) = self.volumes.get(&import.status.volume_ref).await? else {
            return Ok(());
        };
        let object = persistent_volume(&volume, &import.spec.storage_class_name);
        match write(&self.client, Method::POST, PATH, (JSON, &object)).await {
            Err(Error::Refused { code: 409, .. }) => Ok(()),
            written => written,
        }
    }
}

fn is_ready(import: &VolumeImport) -> bool {
    import.status.state == ImportState::Ready
}
