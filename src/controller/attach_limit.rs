//! Enforces the volume limit of the node that this process serves. CSI requires that a publish above the limit is
//! refused, because not every orchestrator counts the volumes of a node.
//!
//! The limits of other nodes are unknown here: they depend on the options of each node, which reports its limit only to
//! the orchestrator (NodeGetInfo). The volumes are counted by a watch of the store, because a publish must not list all
//! volumes.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};

use crate::model::error::{Error, ErrorKind};
use crate::model::names;
use crate::model::volume::Volume;
use crate::ops::Locked as _;
use crate::store::{Change, Objects, Store};

#[derive(Debug)]
pub struct AttachLimit {
    node: String,
    host_nqn: String,
    max_volumes: usize,
    handles: Mutex<HashSet<String>>,
}

impl AttachLimit {
    pub fn new(node: &str, max_volumes: u32) -> Self {
        Self {
            node: node.to_owned(),
            host_nqn: names::host_nqn(node),
            max_volumes: usize::try_from(max_volumes).unwrap_or(usize::MAX),
            handles: Mutex::default(),
        }
    }

    /// Counts the volumes of the node until the store is closed.
    pub async fn follow<S: Store>(self: Arc<Self>, store: Arc<S>) {
        // The watch starts before the list, so that no change in between is missed.
        let mut changes = store.volumes().watch(None);
        match store.volumes().list().await {
            Ok(volumes) => volumes
                .objects
                .iter()
                .for_each(|volume| self.update(volume)),
            Err(error) => {
                tracing::warn!(%error, "this node's volumes cannot be listed: its limit counts only those that change from here on")
            }
        }
        drop(store);
        while let Some(change) = changes.next().await {
            match change {
                Change::Stored(volume) => self.update(&volume),
                Change::Removed(handle) => {
                    self.handles.locked().remove(&handle);
                }
            }
        }
    }

    fn update(&self, volume: &Volume) {
        let handle = &volume.metadata.name;
        match self.is_attached(volume) {
            true => self.handles.locked().insert(handle.clone()),
            false => self.handles.locked().remove(handle),
        };
    }

    /// Whether the volume is attached to the node. That includes the time until the node's fence is complete.
    fn is_attached(&self, volume: &Volume) -> bool {
        volume.is_mapped(&self.host_nqn) || volume.is_published(&self.host_nqn)
    }

    /// Refuses the publish if it would put this node above its limit. `host` is the NQN of the node to publish to.
    pub fn check(&self, volume: &Volume, host: &str) -> Result<(), Error> {
        if host != self.host_nqn || self.is_attached(volume) {
            return Ok(());
        }
        let count = self.handles.locked().len();
        if count < self.max_volumes {
            return Ok(());
        }
        Err(Error::new(
            ErrorKind::ResourceExhausted,
            format!(
                "node {} has {count} volumes, and may have {}: detach one first, or raise --max-volumes there",
                self.node, self.max_volumes
            ),
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;
    use crate::store::conformance::{initiator, volume};
    use crate::store::dir::DirStore;

    fn attached_to(node: &str, handle: &str) -> Volume {
        let mut volume = volume(handle);
        volume.status.mapped_initiators.push(initiator(node));
        volume
    }

    #[test]
    fn a_node_at_its_limit_gets_no_other_volume() {
        let limit = AttachLimit::new("node0", 2);
        let host = names::host_nqn("node0");
        let other = names::host_nqn("node1");
        for handle in ["a", "b"] {
            limit.check(&volume(handle), &host).unwrap();
            limit.update(&attached_to("node0", handle));
        }
        limit.update(&attached_to("node1", "c"));
        let refusal = limit.check(&volume("d"), &host).unwrap_err();
        assert_eq!(refusal.kind, ErrorKind::ResourceExhausted);
        assert!(refusal.message.contains("node0 has 2"), "{refusal}");
        limit.check(&volume("d"), &other).unwrap();
        limit.check(&attached_to("node0", "a"), &host).unwrap();

        // The volume counts until its fence is complete.
        let mut fenced = volume("a");
        fenced.status.published_initiators.push(host.clone());
        limit.update(&fenced);
        limit.check(&volume("d"), &host).unwrap_err();
        limit.update(&volume("a"));
        limit.check(&volume("d"), &host).unwrap();
    }

    #[tokio::test]
    async fn volumes_from_before_and_after_the_start_are_counted() {
        let dir = tempfile::tempdir().unwrap();
        let store = Arc::new(DirStore::open(dir.path()).unwrap());
        let map = async |handle: &str| {
            let mut made = store.volumes().create(volume(handle)).await.unwrap();
            made.status.mapped_initiators.push(initiator("node0"));
            store.volumes().update_status(made).await.unwrap()
        };
        map("a").await;
        let limit = Arc::new(AttachLimit::new("node0", 2));
        tokio::spawn(limit.clone().follow(store.clone()));
        let wait_for_count = async |count: usize| {
            let counted = async {
                while limit.handles.locked().len() != count {
                    tokio::task::yield_now().await;
                }
            };
            timeout(Duration::from_secs(5), counted).await.unwrap();
        };
        wait_for_count(1).await;
        let mut second = map("b").await;
        wait_for_count(2).await;
        second.status.mapped_initiators.clear();
        store.volumes().update_status(second).await.unwrap();
        wait_for_count(1).await;
    }
}
