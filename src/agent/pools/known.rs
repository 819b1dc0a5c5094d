//! A cache of the Pool and StorageNode objects, with the queries that pool moves need. Pure.

use std::collections::HashMap;
use std::sync::Arc;

use tokio::time::Instant;

use super::importer::IMPORTER_LIMIT;
use crate::model::pool::Pool;
use crate::model::storage_node::{PoolStatus, StorageNode};
use crate::store::Change;

/// The objects of all pools and storage hosts.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClusterObjects {
    /// By the object's name, each with the time at which its importer was first seen.
    pools: HashMap<String, (Arc<Pool>, Instant)>,
    /// By the object's name.
    hosts: HashMap<String, Arc<StorageNode>>,
}

/// The highest tenures that other hosts claim for a pool; 0 if there is no such claim. The tenure is the counter in a pool's claim, and
/// rises with each move.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct OtherClaims {
    /// The tenure that the controller has accepted.
    pub(super) accepted: u64,
    /// The highest tenure that another agent reports.
    pub(super) reported: u64,
}

impl ClusterObjects {
    pub(crate) fn on_pool(&mut self, change: Change<Pool>, now: Instant) {
        match change {
            Change::Stored(pool) => {
                let name = pool.metadata.name.clone();
                let before = self.pools.get(&name);
                let same = before.filter(|(old, _)| old.status.importer == pool.status.importer);
                let since = same.map_or(now, |(_, since)| *since);
                self.pools.insert(name, (pool, since));
            }
            Change::Removed(name) => drop(self.pools.remove(&name)),
        }
    }

    pub(crate) fn on_host(&mut self, change: &Change<StorageNode>) {
        match change {
            Change::Stored(host) => {
                drop(self.hosts.insert(host.metadata.name.clone(), host.clone()));
            }
            Change::Removed(name) => drop(self.hosts.remove(name)),
        }
    }

    /// Finds the Pool object of a pool. Other hosts may have different pools with the same name. So we match by `guid` if the pool is
    /// imported here, and otherwise prefer the pool whose disks `node` can see.
    pub(super) fn pool(&self, name: &str, guid: Option<u64>, node: &str) -> Option<&Pool> {
        let mut all = self.pools.values().map(|(pool, _)| &**pool);
        if let Some(guid) = guid {
            return all.find(|pool| pool.spec.pool_guid == guid.to_string());
        }
        all.filter(|pool| pool.status.name == name)
            .max_by_key(|pool| (self.stands_by(node, pool), !pool.status.address.is_empty()))
    }

    /// Whether `node` reports that it could take over the pool.
    pub(super) fn stands_by(&self, node: &str, pool: &Pool) -> bool {
        let mut hosts = self.hosts.values();
        hosts.any(|h| h.spec.node_name == node && h.status.standby.contains(&pool.spec.pool_guid))
    }

    /// Whether a host other than `node` reports the pool as imported.
    pub(super) fn is_reported(&self, pool: &Pool, node: &str) -> bool {
        self.other_reports(pool, node).next().is_some()
    }

    /// Whether a host other than `node` may be importing the pool.
    pub(super) fn has_other_importer(&self, pool: &Pool, node: &str, now: Instant) -> bool {
        let importer = pool.status.importer.as_ref();
        importer.is_some_and(|importer| importer.node != node) && !self.is_import_over(pool, now)
    }

    /// Whether the pool has had the same importer for longer than an import can take.
    pub(super) fn is_import_over(&self, pool: &Pool, now: Instant) -> bool {
        let seen = self.pools.get(&pool.metadata.name);
        seen.is_some_and(|(_, since)| now >= *since + IMPORTER_LIMIT)
    }

    /// The claims of hosts other than `node` that may be at least as new as the claim of `node`.
    pub(super) fn rivals(&self, pool: &Pool, node: &str) -> OtherClaims {
        let status = &pool.status;
        // Ignore old tenures: the StorageNode of a host that is down still lists the pools that it once served.
        let reported = self.other_reports(pool, node).map(|report| report.tenure);
        let reported = reported.filter(|tenure| *tenure > status.tenure);
        OtherClaims {
            accepted: match status.node.as_str() {
                last if last == node => 0,
                // The last host is no longer recorded. It may have been this one, so only earlier tenures are surely those of others.
                "" => status.tenure.saturating_sub(1),
                _ => status.tenure,
            },
            reported: reported.max().unwrap_or(0),
        }
    }

    fn other_reports(&self, pool: &Pool, node: &str) -> impl Iterator<Item = &PoolStatus> {
        let others = self.hosts.values();
        let others = others.filter(move |host| host.spec.node_name != node);
        let reports = others.flat_map(|host| &host.status.pools);
        reports.filter(move |report| report.guid == pool.spec.pool_guid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::pool::Importer;

    fn tank(guid: &str) -> Pool {
        let mut pool = Pool::new(guid, "a");
        pool.status.name = "tank".into();
        pool
    }

    #[test]
    fn a_pool_is_not_mixed_up_with_another_of_its_name() {
        let mut known = ClusterObjects::default();
        for guid in ["7", "8", "9"] {
            known.on_pool(Change::Stored(Arc::new(tank(guid))), Instant::now());
        }
        let mut own = StorageNode::new("a");
        own.status.standby = vec!["9".into()];
        known.on_host(&Change::Stored(Arc::new(own)));
        assert_eq!(known.pool("tank", Some(8), "a"), Some(&tank("8")));
        assert_eq!(known.pool("tank", Some(1), "a"), None);
        assert_eq!(known.pool("tank", None, "a"), Some(&tank("9")));
    }

    #[test]
    fn an_import_lock_expires_once_its_import_can_no_longer_start() {
        let (mut known, begin) = (ClusterObjects::default(), Instant::now());
        let mut see = |since: &str, now: Instant| {
            let mut pool = tank("7");
            pool.status.importer = Some(Importer {
                node: "b".into(),
                since: since.into(),
            });
            known.on_pool(Change::Stored(Arc::new(pool.clone())), now);
            assert!(!known.has_other_importer(&pool, "b", now));
            known.has_other_importer(&pool, "a", now)
        };
        assert!(see("first", begin));
        assert!(see("first", begin + IMPORTER_LIMIT / 2));
        assert!(!see("first", begin + IMPORTER_LIMIT));
        assert!(
            see("second", begin + IMPORTER_LIMIT),
            "a new import attempt restarts the timeout"
        );
    }
}
