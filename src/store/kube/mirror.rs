//! Keeps copies of the small lists that decide who gets keys: the Nodes, the storage hosts and the pools. Unlike a watch of the store,
//! a mirror never shows a part of a list, in which a node would seem to be removed, or a pool to have no owner.

use std::collections::BTreeMap;

use kube::Client;
use serde::Deserialize as _;
use serde_json::Value;
use tokio::sync::watch::Sender;

use super::api::{self, Detail, Events, metadata_of, name_of};
use super::watch::{Follower, WatchTask};
use super::{KubeStore, VERSION, channel};
use crate::model::DRIVER_NAME;
use crate::model::pool::Pool;
use crate::model::storage_node::StorageNode;
use crate::model::volume::Volume;
use crate::store::{Error, Mirrored, send_if_changed};

/// Number of objects in one page of a list. A whole page is in memory at once.
const PAGE: usize = 200;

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
        let namespace = &self.namespace;
        let [of_hosts, of_pools] = ["storagenodes", "pools"].map(|plural| {
            format!("/apis/{DRIVER_NAME}/{VERSION}/namespaces/{namespace}/{plural}?")
        });
        let host_of = |item: &Value| StorageNode::deserialize(item).ok();
        let pool_of = |item: &Value| Pool::deserialize(item).ok();
        tokio::join!(
            self.mirror(&of_hosts, Detail::Whole, host_of, hosts),
            self.mirror(&of_pools, Detail::Whole, pool_of, pools),
        );
    }

    /// Mirrors what `extract` takes from each Volume, for as long as the future runs. Most volumes have never moved, and are not even parsed.
    pub async fn mirror_moved_volumes<T: Default + PartialEq + Send + Sync>(
        &self,
        extract: fn(&Volume) -> T,
        copy: &Sender<Mirrored<T>>,
    ) {
        let namespace = &self.namespace;
        let target = format!("/apis/{DRIVER_NAME}/{VERSION}/namespaces/{namespace}/volumes?");
        let of_item = |item: &Value| moved_volume(item).as_ref().map(extract).unwrap_or_default();
        self.mirror(&target, Detail::Whole, of_item, copy).await;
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

fn moved_volume(item: &Value) -> Option<Volume> {
    let forgotten = &item["metadata"]["annotations"]["zfs.csi.randomvariable.co.uk/forgotten"];
    if forgotten.is_null() && item["spec"]["moveTo"].is_null() && item["spec"]["arrival"].is_null()
    {
        return None;
    }
    Volume::deserialize(item).ok()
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
        let (name, now) = (name_of(&item), (self.extract)(&item));
        self.copy.send_if_modified(|all| {
            all.as_mut()
                .is_some_and(|all| all.insert(name.to_owned(), now).as_ref() != all.get(name))
        });
    }

    fn removed(&mut self, item: Value) {
        self.copy.send_if_modified(|all| {
            all.as_mut()
                .is_some_and(|all| all.remove(name_of(&item)).is_some())
        });
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::model::volume::copies::{ArrivalKind, Place};
    use crate::store::conformance;

    #[test]
    fn a_volume_is_parsed_from_its_first_move_on() {
        let mut volume = conformance::volume("v");
        assert_eq!(moved_volume(&json!(volume)), None);
        let place = Place {
            node: "b".into(),
            base: "tank".into(),
        };
        volume.spec.move_to = Some(place.clone());
        assert!(moved_volume(&json!(volume)).is_some());
        volume.relocate(&place, ArrivalKind::Move);
        assert_eq!(moved_volume(&json!(volume)), Some(volume));
    }
}
