//! Chooses the range of NVMe controller IDs that this storage host assigns. Hosts need different ranges: after a pool has moved, a node may
//! reject a controller of the new host if it still has one with the same ID from the old host.

use crate::agent::reconcile::listing::list_when_reachable;
use crate::model::names;
use crate::model::storage_node::{CONTROLLER_RANGES, StorageNode};
use crate::store::{self, Objects};

/// Returns this host's range. A range that is already recorded is kept, since nodes use controllers from it. Otherwise we record a free
/// range, and then read all ranges again. If two hosts start together and pick the same range, they choose again.
pub(crate) async fn choose(
    nodes: &impl Objects<StorageNode>,
    own: &str,
) -> Result<u16, store::Error> {
    let mut attempt = 0;
    loop {
        let all = list_when_reachable(nodes).await?.objects;
        let (mine, others): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|n| n.spec.node_name == own);
        let mine = mine.into_iter().next();
        let is_taken = |range: u16| {
            let mut ranges = others.iter().map(|n| n.status.controller_range);
            ranges.any(|other| other == Some(range))
        };
        let recorded = mine.as_ref().and_then(|n| n.status.controller_range);
        let is_in_use = attempt == 0 && mine.as_ref().is_some_and(StorageNode::has_reported);
        if let Some(range) = recorded
            && (is_in_use || !is_taken(range))
        {
            return Ok(range);
        }
        // Hash the attempt into the starting point, so that hosts that have collided search from different places next time.
        let first = u16::from(names::tag(&format!("{own}{attempt}"))[0]);
        let mut ranges = (0..CONTROLLER_RANGES).map(|n| (first + n) % CONTROLLER_RANGES);
        let Some(range) = ranges.find(|range| !is_taken(*range)) else {
            tracing::warn!(
                "there are more than {CONTROLLER_RANGES} storage hosts: some use the same NVMe controller IDs, so a pool that \
                 moves between them may have to wait until nodes have forgotten its old host"
            );
            return Ok(recorded.unwrap_or(first % CONTROLLER_RANGES));
        };
        match record(nodes, mine, own, range).await {
            Ok(()) | Err(store::Error::Conflict(..) | store::Error::Exists(..)) => attempt += 1,
            Err(error) => {
                // Continue anyway, because the exports must be restored. The first report will record the range.
                tracing::warn!(%error, "the range of NVMe controller IDs was not recorded: another host may choose it too");
                return Ok(range);
            }
        }
    }
}

async fn record(
    nodes: &impl Objects<StorageNode>,
    mine: Option<StorageNode>,
    own: &str,
    range: u16,
) -> Result<(), store::Error> {
    let mut node = match mine {
        Some(node) => node,
        None => nodes.create(StorageNode::new(own)).await?,
    };
    node.status.controller_range = Some(range);
    nodes.update_status(node).await.map(drop)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::agent::tests::sim::SimHost;
    use crate::agent::tests::sim::store::MemoryStore;

    fn storage_node(name: &str, range: u16) -> StorageNode {
        let mut node = StorageNode::new(name);
        node.status.controller_range = Some(range);
        node
    }

    #[tokio::test]
    async fn a_host_records_its_range_and_keeps_it() {
        let store = MemoryStore::on(SimHost::with_pool());
        let range = choose(&store.nodes, "storage0").await.unwrap();
        let recorded = store.nodes.find("storage0").unwrap();
        assert_eq!(recorded.status.controller_range, Some(range));
        assert_eq!(choose(&store.nodes, "storage0").await.unwrap(), range);
        assert_ne!(choose(&store.nodes, "storage1").await.unwrap(), range);
    }

    #[tokio::test]
    async fn a_host_chooses_again_when_another_one_has_chosen_the_same_at_the_same_time() {
        let alone = MemoryStore::on(SimHost::with_pool());
        let range = choose(&alone.nodes, "storage0").await.unwrap();
        let host = SimHost::with_pool();
        let store = Arc::new(MemoryStore::on(host.clone()));
        let others = store.clone();
        // This hook runs before the host's first write, which is after it has read the other hosts' ranges.
        *host.check.lock().unwrap() = Some(Box::new(move || {
            others.nodes.put(storage_node("storage1", range));
        }));
        let chosen = choose(&store.nodes, "storage0").await.unwrap();
        assert_ne!(chosen, range);
        let recorded = store.nodes.find("storage0").unwrap();
        assert_eq!(recorded.status.controller_range, Some(chosen));
    }

    #[tokio::test]
    async fn a_seventeenth_host_gets_a_range_too() {
        let store = MemoryStore::on(SimHost::with_pool());
        for range in 0..CONTROLLER_RANGES {
            store
                .nodes
                .put(storage_node(&format!("other{range}"), range));
        }
        assert!(choose(&store.nodes, "storage0").await.unwrap() < CONTROLLER_RANGES);
    }
}
