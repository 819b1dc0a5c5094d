//! Keeps copies of the small lists that decide who gets keys: the Nodes, the storage hosts and the pools. Unlike a watch of the store,
//! a mirror never shows a part of a list, in which a node would seem to be removed, or a pool to have no owner.

use std::collections::BTreeMap;

use kube::Client;
use serde_json::Value;
use tokio::sync::watch::Sender;

use super::api::{self, Detail, Events, PAGE, metadata_of, name_of};
use super::objects::{KubeObjects, Parsed};
use super::watch::{Follower, WatchTask};
use super::{KubeStore, Resource, channel};
use crate::model::pool::Pool;
use crate::model::storage_node::StorageNode;
use crate::model::volume::Volume;
use crate::model::workload::Update;
use crate::store::{Error, Mirrored, send_if_changed};

impl KubeStore {
    /// Mirrors the controllers' public key, for as long as the future runs. The map has at most one entry.
    pub async fn mirror_issuer(&self, key: &Sender<Mirrored<String>>) {
        // The agents' Role allows a list only with this selector.
        let target = format!(
            "/api/v1/namespaces/{}/configmaps?fieldSelector=metadata.name%3D{}&",
            self.namespace,
            channel::NAME
        );
        let key_of = |map: &Value| map["data"]["key"].as_str().unwrap_or_default().to_owned();
        self.mirror(&target, Detail::Whole, key_of, key).await;
    }

    /// Mirrors the UID of each Node, for as long as the future runs.
    pub async fn mirror_node_uids(&self, uids: &Sender<Mirrored<String>>) {
        let uid_of = |node: &Value| metadata_of(node, "uid").to_owned();
        self.mirror("/api/v1/nodes?", Detail::Metadata, uid_of, uids)
            .await;
    }

    /// Mirrors the StorageNodes and the Pools, for as long as the future runs. An object that cannot be parsed is `None`.
    pub async fn mirror_storage(
        &self,
        hosts: &Sender<Mirrored<Option<StorageNode>>>,
        pools: &Sender<Mirrored<Option<Pool>>>,
    ) {
        tokio::join!(
            self.storage_nodes
                .mirror(|host| host.as_deref().ok().cloned(), hosts),
            self.pools
                .mirror(|pool| pool.as_deref().ok().cloned(), pools),
        );
    }

    /// Mirrors what `extract` takes from each Volume that has moved, for as long as the future runs.
    pub async fn mirror_moved_volumes<T: Default + PartialEq + Send + Sync>(
        &self,
        extract: fn(&Volume) -> T,
        copy: &Sender<Mirrored<T>>,
    ) {
        let if_moved = |volume: &Parsed<Volume>| match volume {
            Ok(volume) if has_moved(volume) => extract(volume),
            _ => T::default(),
        };
        self.volumes.mirror(if_moved, copy).await;
    }

    pub(super) async fn mirror<T: PartialEq + Send + Sync>(
        &self,
        target: &str,
        detail: Detail,
        extract: impl Fn(&Value) -> T + Send + Sync,
        copy: &Sender<Mirrored<T>>,
    ) {
        let mirror = Mirror {
            client: self.client.clone(),
            target: target.to_owned(),
            detail,
            extract,
            copy: copy.clone(),
        };
        WatchTask::new(mirror).run().await;
    }
}

impl<T: Resource> KubeObjects<T> {
    /// Mirrors what `extract` takes from each object in the cache, for as long as the future runs.
    pub(super) async fn mirror<V: PartialEq>(
        &self,
        extract: impl Fn(&Parsed<T>) -> V,
        copy: &Sender<Mirrored<V>>,
    ) {
        let mut updates = self.cache().updates();
        while let Some(update) = updates.recv().await {
            match update {
                Update::All(all) => {
                    let all = all
                        .into_iter()
                        .map(|(name, object)| (name, extract(&object)));
                    send_if_changed(copy, Some(all.collect()));
                }
                Update::One(name, object) => set(copy, &name, object.as_ref().map(&extract)),
            }
        }
    }
}

/// Sets or removes one value, and wakes the receivers only if that is a change.
fn set<V: PartialEq>(copy: &Sender<Mirrored<V>>, name: &str, value: Option<V>) {
    copy.send_if_modified(|all| match (all, value) {
        (Some(all), Some(value)) => all.insert(name.to_owned(), value).as_ref() != all.get(name),
        (Some(all), None) => all.remove(name).is_some(),
        (None, _) => false,
    });
}

fn has_moved(volume: &Volume) -> bool {
    volume.metadata.annotations.forgotten.is_some()
        || volume.spec.move_to.is_some()
        || volume.spec.arrival.is_some()
}

struct Mirror<T, F> {
    client: Client,
    /// The path of the list, with the beginning of its query.
    target: String,
    detail: Detail,
    extract: F,
    copy: Sender<Mirrored<T>>,
}

impl<T: PartialEq + Send + Sync, F: Fn(&Value) -> T + Send + Sync> Follower for Mirror<T, F> {
    type Item = Value;
    const KIND: &'static str = "mirrored list";

    async fn list(&mut self, _: &str) -> Result<String, Error> {
        let (mut all, mut next) = (BTreeMap::new(), String::new());
        loop {
            let target = format!("{}limit={PAGE}&continue={next}", self.target);
            let page = api::list(&self.client, &target, self.detail).await?;
            // An empty list of metadata has `items: null`.
            for item in page["items"].as_array().into_iter().flatten() {
                all.insert(name_of(item).to_owned(), (self.extract)(item));
            }
            metadata_of(&page, "continue").clone_into(&mut next);
            if next.is_empty() {
                send_if_changed(&self.copy, Some(all));
                return Ok(metadata_of(&page, "resourceVersion").to_owned());
            }
        }
    }

    async fn watch(&self, version: &str) -> Result<Events<Value>, Error> {
        api::watch(&self.client, &self.target, version, self.detail).await
    }

    fn version_of(item: &Value) -> &str {
        metadata_of(item, "resourceVersion")
    }

    fn stored(&mut self, item: Value) {
        set(&self.copy, name_of(&item), Some((self.extract)(&item)));
    }

    fn removed(&mut self, item: Value) {
        set(&self.copy, name_of(&item), None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::volume::copies::{ArrivalKind, Place};
    use crate::store::conformance;

    #[test]
    fn a_volume_is_mirrored_from_its_first_move_on() {
        let mut volume = conformance::volume("v");
        assert!(!has_moved(&volume));
        let place = Place {
            node: "b".into(),
            base: "tank".into(),
        };
        volume.spec.move_to = Some(place.clone());
        assert!(has_moved(&volume));
        volume.relocate(&place, ArrivalKind::Move);
        assert!(has_moved(&volume));
    }
}
