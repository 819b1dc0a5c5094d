//! Reports this host's pools to the controller, in a StorageNode object.
//!
//! No reconcile waits for a report, and the object is only written when something relevant has changed.

use std::sync::Arc;

use crate::agent::host::Host;
use crate::agent::host::failure::Failure;
use crate::agent::host::port_group::PortKind;
use crate::agent::reconcile::error::ReconcileError;
use crate::agent::reconcile::{Reconciler, progress};
use crate::model::event;
use crate::model::storage_node::{
    DatasetSpace, FOREIGN, LOST, PoolStatus, StorageNode, StorageNodeStatus,
};
use crate::model::volume::reason;
use crate::ops::Locked as _;
use crate::store::{self, Objects, Store, time};

/// How many times a report is written before a conflict is returned as an error.
const MAX_TRIES: usize = 8;
/// Space is reported when it has changed by more than 1/`REPORTED_FRACTION`.
const REPORTED_FRACTION: u64 = 100;

/// Whether the pools differ: in their space by more than 1/`fraction`, or in anything else at all.
pub(crate) fn has_changed(old: &[PoolStatus], new: &[PoolStatus], fraction: u64) -> bool {
    let differs = |old: u64, new: u64| old.abs_diff(new) > old.max(new) / fraction;
    let datasets_differ = |old: &[DatasetSpace], new: &[DatasetSpace]| {
        old.len() != new.len()
            || old.iter().zip(new).any(|(old, new)| {
                old.name != new.name
                    || differs(old.available, new.available)
                    || differs(old.used, new.used)
            })
    };
    old.len() != new.len()
        || old.iter().zip(new).any(|(old, new)| {
            let without_space = |pool: &PoolStatus| PoolStatus {
                available: 0,
                used: 0,
                size: 0,
                commit_limit: None,
                datasets: pool.datasets.as_ref().map(|_| Vec::new()),
                ..pool.clone()
            };
            without_space(old) != without_space(new)
                || differs(old.available, new.available)
                || differs(old.used, new.used)
                || differs(old.size, new.size)
                || differs(old.commit_limit.unwrap_or(0), new.commit_limit.unwrap_or(0))
                || datasets_differ(
                    old.datasets.as_deref().unwrap_or_default(),
                    new.datasets.as_deref().unwrap_or_default(),
                )
        })
}

impl<S: Store, H: Host> Reconciler<S, H> {
    /// Observes the pools, reports relevant changes, and returns the pools.
    pub(crate) async fn report(self: Arc<Self>) -> Result<Vec<PoolStatus>, ReconcileError> {
        let observed_at = time::now();
        let shared = self.clone();
        let observe = move |this: &Self| {
            let (pools, standby) = this.observe_pools()?;
            Ok((shared.observe_progress(&pools), pools, standby))
        };
        let (progress, pools, standby) = self.blocking(observe).await?;
        self.access_status.send_modify(|status| {
            if let Some((status, access)) = status.as_mut().zip(self.access.as_ref()) {
                status.gaps = access.gaps(&pools);
            }
        });
        let status = StorageNodeStatus {
            access: self.access_status.borrow().clone(),
            copies: self.copy_endpoint.clone(),
            changed_blocks: self.changed_blocks_endpoint.clone(),
            failovers: None,
            pools,
            network_domain: self.site.network_domain.clone(),
            controller_range: Some(self.site.controller_range),
            // Nodes run NVMe discovery on these portals. TLS portals are left out, because nothing on them can be connected in advance.
            portals: self
                .site
                .portals
                .iter()
                .filter(|(group, _)| [PortKind::Plain, PortKind::Encrypted].contains(&group.kind))
                .flat_map(|(_, portals)| portals.clone())
                .collect(),
            standby,
            progress,
            observed_at,
        };
        for _ in 0..MAX_TRIES {
            match self.write_report(status.clone()).await {
                Err(ReconcileError::Conflict | ReconcileError::Vanished) => {}
                written => return written.map(|()| status.pools),
            }
        }
        Err(ReconcileError::Conflict)
    }

    /// Returns the imported pools with their claims, and the GUIDs of the pools that this host could take over.
    fn observe_pools(&self) -> Result<(Vec<PoolStatus>, Vec<String>), Failure> {
        let mut pools = self.host.pools()?;
        pools.sort_by(|one, other| one.name.cmp(&other.name));
        for pool in &mut pools {
            if self.pool_gates.is_lost(&pool.name) {
                pool.health = LOST.into();
            }
            if pool.is_usable()
                && let Err(error) = self.add_claim(pool)
            {
                tracing::warn!(%error, pool = pool.name, "whose pool this is cannot be read or written");
            }
            if pool.is_usable() {
                self.complete_space(pool);
            }
        }
        let mut standby = Vec::new();
        for pool in self.site.port_groups().filter_map(|g| g.pool.as_ref()) {
            if pools.iter().all(|here| here.name != *pool) {
                // Only log an error. A host whose disks hang must still be able to report the state of its own pools.
                match self.host.pools_on_disks(pool) {
                    Ok(found) => standby.extend(found.iter().map(ToString::to_string)),
                    Err(error) => {
                        tracing::warn!(%error, pool, "this host cannot take over the pool")
                    }
                }
            }
        }
        standby.sort();
        standby.dedup();
        Ok((pools, standby))
    }

    /// Claims the pool for this host if it contains volumes, and adds the pool's address and claim to the report.
    fn add_claim(&self, pool: &mut PoolStatus) -> Result<(), Failure> {
        if let Some(addresses) = self.site.pool_addresses.get(&pool.name) {
            pool.address = addresses.join(", ");
        }
        let (Some(store), Ok(guid)) = (self.store_identity.get(), pool.guid.parse()) else {
            return Ok(());
        };
        // While the gate is closed, report the known claim and write none. A newly imported pool is claimed only once its volumes are
        // served, and a pool that is about to leave still belongs to this host.
        if self.pool_gates.is_closed(&pool.name) {
            if let Some(claim) = self.claims.known(guid) {
                (pool.tenure, pool.since) = (claim.tenure, claim.since);
            }
            return Ok(());
        }
        let found = (pool.name.as_str(), guid);
        if let Err(failure) = self.claims.check(&self.host, store, found) {
            // A pool that hangs cannot say whose it is.
            let is_foreign = failure.reason == reason::POOL_FOREIGN;
            pool.health = if is_foreign { FOREIGN } else { "UNAVAIL" }.into();
            return Err(failure);
        }
        let claim = self
            .claims
            .claim(&self.host, (store, &self.site.node), found)?;
        if let Some(claim) = claim {
            (pool.tenure, pool.since) = (claim.tenure, claim.since);
        }
        Ok(())
    }

    /// Returns whether a new report is needed, because the store may no longer have the last one. A restored store has the keys of an
    /// earlier agent, with which nobody can reach this one.
    pub(crate) fn forget_report_if_lost(&self, change: &store::Change<StorageNode>) -> bool {
        let mut last = self.last_report.locked();
        match change {
            store::Change::Stored(host) => last
                .take_if(|last| {
                    last.metadata.name == host.metadata.name && last.status != host.status
                })
                .is_some(),
            store::Change::Removed(name) if *name == self.storage_node_name() => {
                tracing::warn!(
                    name,
                    "the StorageNode of this host was deleted: it is created again"
                );
                *last = None;
                true
            }
            store::Change::Removed(_) => false,
        }
    }

    /// Writes the status, if the last report differs from it in something relevant.
    async fn write_report(&self, mut status: StorageNodeStatus) -> Result<(), ReconcileError> {
        let nodes = self.store.storage_nodes();
        let last = self.last_report.locked().clone();
        let node = match last {
            Some(node) => node,
            None => {
                let node = self.get_or_create_storage_node(nodes).await?;
                *self.last_report.locked() = Some(node.clone());
                node
            }
        };
        status.progress = progress::merge(&node.status.progress, status.progress);
        // `agent::copies` writes this field.
        status.failovers = status.copies.as_ref().and(node.status.failovers.clone());
        let is_first = !node.has_reported();
        let has_new_settings = node.status.network_domain != status.network_domain
            || node.status.controller_range != status.controller_range
            || node.status.portals != status.portals
            || node.status.access != status.access
            || node.status.copies != status.copies
            || node.status.changed_blocks != status.changed_blocks
            || node.status.progress != status.progress
            || node.status.standby != status.standby;
        let have_pools_changed = has_changed(&node.status.pools, &status.pools, REPORTED_FRACTION);
        if is_first || has_new_settings || have_pools_changed {
            // Clear the cached object first. If the write fails, we do not know whether the store has applied it.
            *self.last_report.locked() = None;
            let before = (!is_first).then(|| node.status.pools.clone());
            let mut wanted = StorageNode { status, ..node };
            let mut written = nodes.update_status(wanted.clone()).await;
            if written.as_ref().is_err_and(store::Error::needs_newer_chart) {
                for pool in &mut wanted.status.pools {
                    pool.size = 0;
                    pool.commit_limit = None;
                }
                written = nodes.update_status(wanted.clone()).await;
            }
            if written.as_ref().is_err_and(store::Error::needs_newer_chart)
                && !wanted.status.progress.is_empty()
            {
                tracing::warn!("a rewind of a pool would go unnoticed: upgrade the chart");
                wanted.status.progress.clear();
                written = nodes.update_status(wanted.clone()).await;
            }
            let written = match written {
                // The definitions of an older chart reject the datasets. The pools must be reported all the same.
                Err(
                    error @ store::Error::Refused {
                        code: 400 | 422, ..
                    },
                ) => {
                    tracing::warn!(%error, "the pools are reported without their datasets: upgrade the chart");
                    wanted
                        .status
                        .pools
                        .iter_mut()
                        .for_each(|pool| pool.datasets = None);
                    nodes.update_status(wanted).await?
                }
                written => written?,
            };
            for event in event::of_pools(before.as_deref(), &written) {
                self.store.publish_event(event);
            }
            *self.last_report.locked() = Some(written);
        }
        Ok(())
    }

    async fn get_or_create_storage_node(
        &self,
        nodes: &impl Objects<StorageNode>,
    ) -> Result<StorageNode, ReconcileError> {
        let name = self.storage_node_name();
        if let Some(node) = nodes.get(&name).await? {
            return Ok(node);
        }
        match nodes.create(StorageNode::new(&self.site.node)).await {
            Err(store::Error::Exists(..)) => Err(ReconcileError::Conflict),
            created => Ok(created?),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool(available: u64, health: &str) -> PoolStatus {
        PoolStatus {
            name: "tank".into(),
            guid: "77".into(),
            health: health.into(),
            available,
            ..PoolStatus::default()
        }
    }

    #[test]
    fn only_relevant_changes_are_reported() {
        let is_reported =
            |old: &[PoolStatus], new: &[PoolStatus]| has_changed(old, new, REPORTED_FRACTION);
        let old = [pool(100_000, "ONLINE")];
        assert!(!is_reported(&old, &old));
        assert!(!is_reported(&old, &[pool(99_500, "ONLINE")]));
        assert!(!is_reported(&[pool(0, "ONLINE")], &[pool(0, "ONLINE")]));
        for new in [
            pool(98_000, "ONLINE"),
            pool(102_000, "ONLINE"),
            pool(0, "ONLINE"),
            pool(100_000, "DEGRADED"),
            PoolStatus {
                guid: "78".into(),
                ..pool(100_000, "ONLINE")
            },
            PoolStatus {
                used: 1,
                ..pool(100_000, "ONLINE")
            },
            PoolStatus {
                cost_of_gib: [(4096, 1 << 30)].into(),
                ..pool(100_000, "ONLINE")
            },
        ] {
            assert!(is_reported(&old, std::slice::from_ref(&new)), "{new:?}");
        }
        let with_dataset = |name: &str, available| {
            let name = name.to_owned();
            let datasets = Some(vec![DatasetSpace {
                name,
                available,
                used: 0,
            }]);
            [PoolStatus {
                datasets,
                ..pool(100_000, "ONLINE")
            }]
        };
        let below = with_dataset("tank/a", 1000);
        assert!(!is_reported(&below, &with_dataset("tank/a", 995)));
        assert!(is_reported(&below, &with_dataset("tank/a", 900)));
        assert!(is_reported(&below, &with_dataset("tank/b", 1000)));
        assert!(is_reported(&old, &[]) && is_reported(&[], &old));
    }
}
